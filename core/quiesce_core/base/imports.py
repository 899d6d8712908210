"""Speeds up the start of commands, daemons and workers by excluding imported modules from garbage collection."""

import contextlib
import gc
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def freeze_imports() -> Iterator[None]:
    """Disable the garbage collector during a process's initial imports, then freeze the objects that they created.

    Modules are never garbage, yet scanning them during imports and at exit takes a quarter of a short command's time.
    """
    module_count = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        # Frozen objects are never collected, so a process that runs many commands must only freeze after new imports.
        if len(sys.modules) > module_count:
            gc.freeze()
        gc.enable()
