"""`python -m nodes.scrub`: started, watched and ended by the node daemon."""

import os

from quiesce_core.daemon import speed_up_imports

if __name__ == "__main__":
    with speed_up_imports():
        from nodes.scrub.worker import main
    os._exit(main())
