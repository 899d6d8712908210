"""Infrastructure shared by the daemons: configuration, logging, metrics, memory management and child processes.

`configuration.py` lets a daemon define each setting once for its file, flags and environment variables. Nothing in this
package may depend on a specific daemon.
"""

import contextlib
import sys
from collections.abc import Iterator

from quiesce_core.base.imports import freeze_imports


@contextlib.contextmanager
def speed_up_imports() -> Iterator[None]:
    """Speed up the initial imports of a daemon or worker.

    This also blocks `rich`, which structlog would import for colored tracebacks that daemons never print.
    """
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]
    with freeze_imports():
        yield
