"""A lock that Ctrl-C cannot leave locked.

Python 3.14 checks for signals after it has called an `__enter__` that is written in C, but before it has entered the
`with` block (python/cpython#148874). An interrupt at that point skips `__exit__`, and the next thread that needs the
lock waits for ever. Python 3.15 fixes this, so delete this module when it becomes the oldest supported version.
"""

import _thread


class InterruptSafeLock(_thread.RLock):  # type: ignore[misc]  # The stubs wrongly declare the base class as final.
    """A reentrant lock that is released if an exception is raised asynchronously at the start of a `with` block.

    The interpreter checks for signals when a Python function starts, but not when it returns. That is why `__enter__`
    is written in Python, and `__exit__` is inherited from the class in C.
    """

    def __enter__(self) -> bool:  # type: ignore[override]
        try:
            return self.acquire()
        except BaseException:
            # A thread that was still waiting does not own the lock.
            try:  # noqa: SIM105 - `suppress` could be interrupted before the release
                self.release()
            except RuntimeError:
                pass
            raise
