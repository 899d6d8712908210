"""Sees each fsync of the processes that have loaded `sync_hook.c`, before the kernel does."""

import contextlib
import fnmatch
import socket
import socketserver
import struct
import subprocess
import threading
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

# The fields of `Sync`, with a file descriptor in place of the path.
_MESSAGE = struct.Struct("iiii")


class Sync(NamedTuple):
    """An fsync that is about to begin."""

    pid: int
    path: Path
    # Whether the calling thread holds Python's interpreter lock.
    holds_gil: bool
    # What that thread has last passed to `set_thread_marks` in the library.
    thread_marks: int


class SyncMonitor(socketserver.ThreadingUnixStreamServer):
    """Compiles the hook into `library`, for LD_PRELOAD, and answers it until `close`."""

    socket_type = socket.SOCK_SEQPACKET
    request_queue_size = 128
    daemon_threads = True

    def __init__(self, library: Path) -> None:
        name = f"quiesce-syncs-{uuid.uuid4().hex}"
        source = Path(__file__).with_name("sync_hook.c")
        command = ["cc", "-std=c23", "-shared", "-fPIC", f'-DMONITOR_NAME="{name}"', "-o", str(library), str(source)]
        subprocess.run(command, check=True, timeout=120)
        super().__init__(f"\0{name}", socketserver.BaseRequestHandler)
        self.library = library
        self._observer: Callable[[Sync], None] | None = None
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request, client_address) -> None:
        # The process may have been killed meanwhile.
        with contextlib.suppress(OSError, struct.error):
            pid, descriptor, holds_gil, thread_marks = _MESSAGE.unpack(request.recv(_MESSAGE.size))
            if observer := self._observer:
                observer(Sync(pid, Path(f"/proc/{pid}/fd/{descriptor}").readlink(), bool(holds_gil), thread_marks))

    @contextlib.contextmanager
    def observe(self, observer: Callable[[Sync], None]) -> Iterator[None]:
        """Call `observer` for each fsync during the block. The fsync waits until the call returns."""
        self._observer = observer
        try:
            yield
        finally:
            self._observer = None

    @contextlib.contextmanager
    def hold(self, pattern: str, number: int) -> Iterator[list[Path]]:
        """Hold the nth fsync whose path matches, until the block ends. The yielded list gets its path."""
        held: list[Path] = []
        lock = threading.Lock()
        ended = threading.Event()
        count = 0

        def count_sync(sync: Sync) -> None:
            nonlocal count
            if not fnmatch.fnmatch(str(sync.path), pattern):
                return
            with lock:
                count += 1
                if count == number:
                    held.append(sync.path)
                    ended.wait()

        try:
            with self.observe(count_sync):
                yield held
        finally:
            ended.set()

    def close(self) -> None:
        self.shutdown()
        self.server_close()
