"""The fork server: a single-threaded process that forks a daemon's children, so that they need not import anything.

A daemon cannot fork them itself, because gRPC and RocksDB run threads, and because copying a large heap's page tables
would stall its event loop. A new interpreter would spend longer on imports than a small backup takes.

The daemon forks its server before it has any threads, so the two share the memory of their modules. If the server dies
or hangs, its children are killed, and the next request starts a replacement as a new program. `multiprocessing` has a
fork server too, but it always starts as a new program, blocks its caller, and lets children outlive a killed parent.

A request is a `ChildLaunch` with four sockets: the child's three standard streams, and a status socket. The server
writes two lines to the status socket: the child's pid (or a negated errno), and later its exit code.
"""

import asyncio
import contextlib
import gc
import importlib
import os
import selectors
import signal
import socket
import sys
import threading
import traceback
from pathlib import Path
from typing import NamedTuple, NoReturn

import msgspec
from setproctitle import setproctitle

from quiesce_core.base import event_log
from quiesce_core.base.parent_death import set_parent_death_signal
from quiesce_core.daemon import child_main, speed_up_imports
from quiesce_core.daemon.child_protocol import ChildLaunch

_TITLE = "quiesce: fork server"
# A request contains the child's environment.
_MAX_REQUEST_BYTES = 1 << 20
_SOCKETS_PER_REQUEST = 4
_EXIT_WAIT_S = 0.1
# A terminal or a service manager may send these to all processes, but the daemon decides when its children stop.
_STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM}


class _SocketStream(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class _ChildStreams(NamedTuple):
    """The daemon's ends of a child's sockets. On `status`, the server sends the pid, and later the exit code."""

    stdin: _SocketStream
    stdout: _SocketStream
    stderr: _SocketStream
    status: _SocketStream


class ForkedChild:
    """The daemon's handle for a child of the fork server. It resembles `asyncio.subprocess.Process`."""

    def __init__(self, pid: int, streams: _ChildStreams) -> None:
        self.pid = pid
        self.stdin = streams.stdin.writer
        self.stdout = streams.stdout.reader
        self.stderr = streams.stderr.reader
        self.returncode: int | None = None
        self._streams = streams
        self._exit = asyncio.create_task(self._read_exit_code(streams.status.reader))

    async def wait(self) -> None:
        """Wait until the child has exited."""
        await asyncio.wait([self._exit])

    def send_signal(self, signal_number: signal.Signals) -> None:
        """Send a signal, unless the child has exited."""
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal_number)

    def close(self) -> None:
        """Close the daemon's ends of all sockets."""
        self._exit.cancel()
        for stream in self._streams:
            stream.writer.transport.abort()

    async def _read_exit_code(self, status: asyncio.StreamReader) -> None:
        code = await status.readline()
        if not code:
            # The server has died. A worker only gets SIGTERM from the kernel then, and it may hang.
            self.send_signal(signal.SIGKILL)
        self.returncode = int(code or -signal.SIGKILL)


class _ServerProcess(NamedTuple):
    pid: int
    requests: socket.socket


class ForkServer:
    """The daemon's side: starts the server, sends it requests, and replaces it. Use the instance `fork_server`."""

    def __init__(self) -> None:
        self._process: _ServerProcess | None = None

    def start(self) -> None:
        """Fork the server from this process, before it has cached a token: children may have fewer rights."""
        has_threads = len(list(Path("/proc/self/task").iterdir())) > 1
        if has_threads:
            # A fork could inherit a lock that is held. The first request will start the server as a new program.
            return
        requests, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if (pid := os.fork()) == 0:
            requests.close()
            _run_server(server_end)
        server_end.close()
        self._process = _ServerProcess(pid, requests)

    def stop(self) -> None:
        """Kill the server and its children."""
        if (process := self._process) is not None:
            self._process = None
            process.requests.close()
            os.kill(process.pid, signal.SIGKILL)
            # A server that waits for a hung disk does not exit, and must not block the daemon.
            reaper = threading.Thread(target=os.waitpid, args=(process.pid, 0), name="reaper", daemon=True)
            reaper.start()
            reaper.join(_EXIT_WAIT_S)

    async def fork_child(self, launch: ChildLaunch, *, line_bytes: int, timeout_s: float) -> ForkedChild:
        """Start a child. If the server is dead or silent for `timeout_s`, replace it and try once more.

        `line_bytes` is the length of the longest line that the child may write. Raises OSError.
        """
        if (process := self._process) is not None:
            # If only the daemon was resumed after a suspension, waiting for the timeout would waste a whole drain.
            os.kill(process.pid, signal.SIGCONT)
            try:
                return await _request_fork(process.requests, launch, line_bytes, timeout_s)
            except (ConnectionError, BlockingIOError, TimeoutError) as error:
                # A concurrent request may have replaced the server already.
                if self._process is process:
                    event_log.warning("replacing the fork server", pid=process.pid, error=repr(error))
                    self.stop()
        self._process = self._process or _spawn_server()
        return await _request_fork(self._process.requests, launch, line_bytes, timeout_s)


def _spawn_server() -> _ServerProcess:
    requests, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with server_end:
        # Unlike a fork, this copies no page tables and runs no fork hooks.
        pid = os.posix_spawn(
            sys.executable,
            # Without -P, a user's module in the current directory could shadow one of our packages.
            [sys.executable, "-P", "-m", __name__],
            os.environ | {"GRPC_ENABLE_FORK_SUPPORT": "0"},
            file_actions=[(os.POSIX_SPAWN_DUP2, server_end.fileno(), 0)],
            setsigmask=_STOP_SIGNALS,
        )
    return _ServerProcess(pid, requests)


async def _request_fork(requests: socket.socket, launch: ChildLaunch, line_bytes: int, timeout_s: float) -> ForkedChild:
    """Send one request. After a failure, the sockets are closed, so a late child exits for lack of a task."""
    own_streams: list[_SocketStream] = []
    try:
        # The child's ends are closed here once they are sent, so that the death of the server ends their streams.
        with contextlib.ExitStack() as child_ends:
            descriptors = []
            for _ in range(_SOCKETS_PER_REQUEST):
                own_socket, child_socket = socket.socketpair()
                descriptors.append(child_ends.enter_context(child_socket).fileno())
                own_streams.append(
                    _SocketStream(*await asyncio.open_unix_connection(sock=own_socket, limit=line_bytes))
                )
            _send_request(requests, launch, descriptors)
        streams = _ChildStreams(*own_streams)
        return ForkedChild(await _read_pid(streams.status.reader, timeout_s), streams)
    except BaseException:
        for stream in own_streams:
            stream.writer.close()
        raise


def _send_request(requests: socket.socket, launch: ChildLaunch, descriptors: list[int]) -> None:
    if requests.fileno() < 0:
        raise ConnectionResetError("the fork server was stopped")
    requests.setblocking(False)
    socket.send_fds(requests, [msgspec.json.encode(launch)], descriptors)


async def _read_pid(status: asyncio.StreamReader, timeout_s: float) -> int:
    try:
        async with asyncio.timeout(timeout_s):
            reply = await status.readline()
    except TimeoutError:
        raise TimeoutError("the fork server does not respond") from None
    if not reply:
        raise ConnectionResetError("the fork server has exited")
    pid = int(reply)
    if pid < 0:
        raise OSError(f"fork failed: {os.strerror(-pid)}")
    return pid


# --- the server's side


def _run_server(requests: socket.socket) -> NoReturn:
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
        set_parent_death_signal(signal.SIGKILL)
        # Without this, the title would overwrite what /proc shows as the environment.
        os.environ["SPT_NOENV"] = "1"
        setproctitle(_TITLE)
        # A garbage collection writes to every object, so each child would copy the memory that it shares.
        gc.freeze()
        launch = _serve_requests(requests)
        if launch is not None:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
            child_main.run_forked_child(launch)
    except BaseException:  # noqa: BLE001 - the process exits below
        traceback.print_exc()
    finally:
        # Never return into the daemon's code.
        os._exit(1)


def _serve_requests(requests: socket.socket) -> ChildLaunch | None:
    """Fork children and report their exits. Return the request in each child, and None when the daemon has exited."""
    server_pid = os.getpid()
    # The status socket of each running child, by pid.
    statuses: dict[int, socket.socket] = {}
    wakeups, wakeup_sender = socket.socketpair()
    wakeup_sender.setblocking(False)
    signal.set_wakeup_fd(wakeup_sender.fileno())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    selector = selectors.PollSelector()
    selector.register(requests, selectors.EVENT_READ)
    selector.register(wakeups, selectors.EVENT_READ)

    while True:
        if any(key.fileobj is wakeups for key, _ in selector.select()):
            wakeups.recv(1)
            _report_exits(statuses)
            continue
        message, descriptors, _, _ = socket.recv_fds(requests, _MAX_REQUEST_BYTES, _SOCKETS_PER_REQUEST)
        if not message:
            return None
        launch = msgspec.json.decode(message, type=ChildLaunch)
        *standard_streams, status = (socket.socket(fileno=descriptor) for descriptor in descriptors)
        pid = _import_and_fork(launch)
        if pid == 0:
            break
        for stream in standard_streams:
            stream.close()
        _send_number(status, pid)
        if pid > 0:
            statuses[pid] = status
        else:
            status.close()

    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, stream in enumerate(standard_streams):
        os.dup2(stream.fileno(), number)
    for inherited in (requests, wakeups, wakeup_sender, status, *standard_streams, *statuses.values()):
        inherited.close()
    set_parent_death_signal(signal.SIGKILL)
    # The kernel sends no signal if the server exited before the call above.
    return launch if os.getppid() == server_pid else None


def _import_and_fork(launch: ChildLaunch) -> int:
    """Import the child's modules here, so that later children have them too. Return the pid, 0, or a negated errno."""
    # If an import fails, the child repeats it, and reports the error.
    with contextlib.suppress(Exception), speed_up_imports():
        for module in (launch.module, *launch.preloaded_modules):
            importlib.import_module(module)
    try:
        return os.fork()
    except OSError as error:
        return -(error.errno or 1)


def _report_exits(statuses: dict[int, socket.socket]) -> None:
    for pid in list(statuses):
        exited_pid, wait_status = os.waitpid(pid, os.WNOHANG)
        if exited_pid:
            with statuses.pop(pid) as status:
                _send_number(status, os.waitstatus_to_exitcode(wait_status))


def _send_number(status: socket.socket, number: int) -> None:
    # The daemon may have lost interest in this child.
    with contextlib.suppress(ConnectionError):
        status.sendall(b"%d\n" % number)


fork_server = ForkServer()

if __name__ == "__main__":
    _run_server(socket.socket(fileno=os.dup(0)))
