"""The `quiesce` command, also as `python -m quiesce_tools`."""

import os
import sys


def main() -> None:
    """Run the command with the arguments of this process, and exit with its exit code."""
    # The daemons fork only to exec. Without this setting gRPC waits at each fork until its own threads are idle. This
    # can block the whole daemon for a minute (grpc/grpc#31885; doc/fork_support.md).
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    try:
        # Imported here: the import takes a third of a second, and Ctrl-C during it must not print a traceback.
        from quiesce_tools.cli.main import run

        code = run()
    except KeyboardInterrupt:
        code = 130
    sys.exit(code)


if __name__ == "__main__":
    main()
