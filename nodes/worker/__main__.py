"""`python -m nodes.worker`: started, watched and ended by the node daemon."""

import os

from quiesce_core.daemon import speed_up_imports

if __name__ == "__main__":
    with speed_up_imports():
        from nodes.worker.command import main
    # Do not wait for a thread that may be in the middle of an upload, and do not take the interpreter apart.
    os._exit(main())
