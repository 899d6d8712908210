"""Process startup and exit for the `quiesce` command, which can also be run as `python -m quiesce_cli`."""

import atexit
import os
import signal
import sys


def _exit_without_finalization(code: int) -> None:
    """Flush the output and exit immediately, skipping Python's interpreter finalization.

    Finalization frees the state of all threads, and a daemon thread that wakes up at that moment can access freed
    memory (python/cpython#110052 and #124878). A successful command would then crash with SIGSEGV. The client library
    stops its own threads, but commands and daemons run threads that cannot be joined, for example because they are
    blocked on a request to a bucket.
    """
    try:
        for stream in (sys.stdout, sys.stderr):
            if stream is not None and not stream.closed:
                stream.flush()
    except OSError:
        # Fall back to normal finalization, which flushes again, reports the lost output, and exits with 120.
        return
    os._exit(code)


def _detach_from_terminal() -> None:
    """Let a daemon outlive its terminal and its log."""
    from quiesce_core.daemon.log_stream import detach_standard_streams

    # A closed terminal and logrotate both send SIGHUP. Child processes inherit an ignored signal, but not a handler.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    detach_standard_streams()


def main() -> None:
    """Run the command with the arguments of this process, and exit with its exit code."""
    # The daemons fork only to exec. Without this setting gRPC waits at each fork until its own threads are idle. This
    # can block the whole daemon for a minute (grpc/grpc#31885; doc/fork_support.md).
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # Otherwise gRPC prints informational messages, such as "Got goaway", between our output.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    code: int | None = None

    # atexit handlers run in reverse order, so this one runs last, after Python has joined the other threads and
    # removed temporary directories.
    @atexit.register
    def exit_process() -> None:
        # Skip interpreter finalization, during which a daemon thread can crash the process. `code` is still None
        # after an uncaught exception, and Python then exits in the usual way.
        if code is not None:
            _exit_without_finalization(code)

    try:
        # Imported here: the import takes a third of a second, and Ctrl-C during it must not print a traceback.
        from quiesce.interrupts import repeat_ignored_interrupts
        from quiesce_cli.terminal.encodings import configure_terminal, restart_in_utf8_mode

        restart_in_utf8_mode()
        repeat_ignored_interrupts()
        from quiesce_cli.terminal.main import is_daemon_command, run

        if is_daemon_command(sys.argv[1:]):
            _detach_from_terminal()
        configure_terminal()
        code = run()
    except KeyboardInterrupt:
        code = 130  # 128 + SIGINT, as in a shell.
    sys.exit(code)


if __name__ == "__main__":
    main()
