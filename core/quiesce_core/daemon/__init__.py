"""The common parts of the daemons: configuration, command line, logs, metrics, memory and child processes.

`configuration.py` defines a daemon's keys once for the file, the flags and the environment. Nothing here may depend on
one of the daemons.
"""

import contextlib
import sys
from collections.abc import Iterator

from quiesce_core.base.imports import freeze_imports


@contextlib.contextmanager
def speed_up_imports() -> Iterator[None]:
    """Make the first imports of a daemon or a worker faster.

    structlog imports `rich` if it is installed, for tracebacks in colour. Daemons do not print them.
    """
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]
    with freeze_imports():
        yield
