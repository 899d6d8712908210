"""Keeps the garbage collector away from modules, for a faster start of commands, daemons and workers."""

import contextlib
import gc
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def freeze_imports() -> Iterator[None]:
    """Pause the garbage collector during the first imports of a process, and let it ignore their objects afterwards.

    Modules are never garbage. Scanning them, during the imports and at the exit, takes a quarter of a short command.
    """
    module_count = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        # Frozen garbage is never freed, so a process that runs many commands must not freeze for each of them.
        if len(sys.modules) > module_count:
            gc.freeze()
        gc.enable()
