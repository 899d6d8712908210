"""Keeps Ctrl-C from being lost in a finalizer, in the `quiesce` command and in programs that use the client.

A query that is not read to its end releases its view when its generator is garbage-collected. Python cannot raise an
exception from such a finalizer, so it would print "Exception ignored in" for a KeyboardInterrupt, and continue.

The hook repeats a Ctrl-C that hit any finalizer, because it cannot tell which ones run for the client. The garbage
collector can free one of the client's asyncio tasks at any time, and then only asyncio's finalizer is on the stack.
"""

from __future__ import annotations

import _thread
import signal
import sys
import threading
import time
from types import FrameType

from quiesce.caching import cache_once
from quiesce.durations import LOCAL_POLL_S


@cache_once()
def repeat_ignored_interrupts() -> None:
    """Install a hook that repeats a Ctrl-C that hit a finalizer. It passes on everything else."""
    previous_hook = sys.unraisablehook

    def handle_ignored_error(ignored: sys.UnraisableHookArgs) -> None:
        if _is_lost_interrupt(ignored):
            _repeat_interrupt()
        else:
            previous_hook(ignored)

    sys.unraisablehook = handle_ignored_error


def _is_lost_interrupt(ignored: sys.UnraisableHookArgs) -> bool:
    main_thread = threading.main_thread()
    if ignored.exc_type is not KeyboardInterrupt or threading.get_ident() != main_thread.ident:
        return False
    # If the main thread has ended, the program is exiting anyway.
    return main_thread.is_alive()


def _repeat_interrupt() -> None:
    """Raise KeyboardInterrupt once, when the main thread has left the hook. In another finalizer, the hook runs again.

    One signal is not enough. The thread that sends it often gets the GIL because the main thread is about to block, and
    a signal that arrives just before a system call does not end it. So signals are sent until one has been handled.
    """
    is_raised = False

    def raise_interrupt(_number: int, frame: FrameType | None) -> None:
        nonlocal is_raised
        if frame is None or frame.f_globals.get("__name__") != __name__:
            is_raised = True
            signal.signal(signal.SIGINT, previous_handler)
            raise KeyboardInterrupt

    def send_signals(main_thread_id: int) -> None:
        # The program may have installed a handler of its own meanwhile.
        while signal.getsignal(signal.SIGINT) is raise_interrupt and not is_raised:
            if sys.platform == "win32":
                _thread.interrupt_main()
            else:
                # Unlike `interrupt_main`, a real signal also ends a blocking system call.
                signal.pthread_kill(main_thread_id, signal.SIGINT)
            # This polls, because nothing announces that the main thread has begun to block.
            time.sleep(LOCAL_POLL_S)

    previous_handler = signal.signal(signal.SIGINT, raise_interrupt)
    # Not `threading.Thread`, whose `start` waits for the thread, and could be interrupted again.
    _thread.start_new_thread(send_signals, (threading.get_ident(),))
