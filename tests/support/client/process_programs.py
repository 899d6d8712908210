"""Applications that fork, start subprocesses or exit. Each public function is one program, run by its name.

The arguments are that name, and the addresses of the nodes and of the coordinator. A program that succeeds prints
nothing. This file imports only the client, so that any interpreter with the client's dependencies can run it.
"""

import asyncio
import atexit
import gc
import multiprocessing
import os
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

ENVIRONMENT = dict(os.environ)
# Registered before the import, so that it runs after any handler of the client.
at_exit = ExitStack()
atexit.register(at_exit.close)

import quiesce  # noqa: E402
from quiesce import errors  # noqa: E402

PROGRAM, NODES, COORDINATOR = sys.argv[1:]
client = quiesce.Client(NODES, timeout=60)
people = client.database("people")
async_client = quiesce.AsyncClient(NODES, timeout=60)
async_people = async_client.database("people")
coordinator = quiesce.Coordinator(COORDINATOR)
# Objects that stay alive until Python's finalization.
kept: list[object] = []


@contextmanager
def _raises(kind: type[Exception]) -> Iterator[None]:
    try:
        yield
    except kind as error:
        kept.append(error)
    else:
        raise AssertionError(f"{kind.__name__} was not raised")


def _write_and_read(_: object = None) -> None:
    """A write in another process' session would be acknowledged with the record of that process."""
    text = uuid.uuid4().hex
    [written] = people.write([quiesce.create({"text": text}, class_name="Note")])
    assert [row["text"] for row in people.query(f"SELECT text FROM {written.rid}")] == [text]


async def _write_and_read_async() -> None:
    text = uuid.uuid4().hex
    [written] = await async_people.write([quiesce.create({"text": text}, class_name="Note")])
    assert [row["text"] async for row in async_people.query(f"SELECT text FROM {written.rid}")] == [text]


def _use_new_client() -> None:
    with quiesce.Client(NODES, timeout=60) as own_client:
        assert own_client.list_databases()


def _run_in_child(*steps: Callable[[], object]) -> None:
    """Fork like gunicorn: the child ends with Python's normal finalization."""
    if pid := os.fork():
        assert os.waitpid(pid, 0)[1] == 0
        return
    for step in steps:
        step()
    sys.exit()


def _expect_unsafe_fork() -> None:
    for call in (_write_and_read, _use_new_client, coordinator.backups.list):
        with _raises(errors.UnsafeFork):
            call()
    with _raises(errors.UnsafeFork):
        asyncio.run(_write_and_read_async())
    client.close()
    asyncio.run(async_client.close())


def _repeat_in_daemon_thread(call: Callable[[], object]) -> None:
    def repeat() -> None:
        while True:
            call()

    threading.Thread(target=repeat, daemon=True).start()


def fork_before_first_call() -> None:
    assert len(os.listdir("/proc/self/task")) == 1  # noqa: PTH208
    _run_in_child(_write_and_read, coordinator.backups.list, lambda: asyncio.run(_write_and_read_async()))


def fork_after_calls() -> None:
    with _raises(errors.DatabaseExists):
        client.create_database("people")
    with _raises(errors.UnknownDatabase):
        list(client.database("missing").scan())
    with _raises(errors.DuplicateKey):
        people.command("INSERT INTO Person SET number = 1")
    for _ in range(3):
        coordinator.backups.list()
        _write_and_read()
        gc.freeze()
        _run_in_child(_write_and_read, _use_new_client, coordinator.backups.list)
    assert os.environ == ENVIRONMENT
    assert b"GRPC_" not in subprocess.check_output(["env"])


def fork_during_slow_shutdown() -> None:
    """gRPC's shutdown thread outlives the others only once in hundreds of forks, so a thread here takes its name."""
    is_named = threading.Event()
    is_finished = threading.Event()

    def shut_down_slowly() -> None:
        Path("/proc/thread-self/comm").write_text("grpc_shutdown")
        is_named.set()
        time.sleep(1)
        is_finished.set()

    def check_shutdown_finished() -> None:
        assert is_finished.is_set(), "the process forked while gRPC was shutting down"

    _write_and_read()
    threading.Thread(target=shut_down_slowly).start()
    is_named.wait()
    _run_in_child(check_shutdown_finished, _write_and_read)


def fork_after_close() -> None:
    with client:
        _write_and_read()
        kept.append(rows := people.query("SELECT FROM Person"))
        next(rows)
    _run_in_child(_use_new_client)


def fork_after_asyncio_run() -> None:
    for _ in range(2):
        asyncio.run(_write_and_read_async())
        _run_in_child(lambda: asyncio.run(_write_and_read_async()))


def end_loops_during_calls() -> None:
    async def leave_calls_running(iterations: int) -> None:
        kept.extend(asyncio.create_task(_write_and_read_async()) for _ in range(4))
        for _ in range(iterations):
            await asyncio.sleep(0)

    asyncio.run(_write_and_read_async())
    for iterations in (*range(10), 100, 1_000):
        asyncio.run(leave_calls_running(iterations))
    asyncio.run(_write_and_read_async())


def fork_process_pool() -> None:
    _write_and_read()
    with multiprocessing.get_context("fork").Pool(2, maxtasksperchild=2) as pool:
        pool.map(_write_and_read, range(6), chunksize=1)
    _write_and_read()


def fork_beside_calling_thread() -> None:
    def write_or_refuse() -> None:
        # On a busy machine, the other thread's call may take too long.
        with suppress(errors.UnsafeFork):
            _write_and_read()

    _write_and_read()
    _repeat_in_daemon_thread(lambda: people.write([quiesce.create({}, class_name="Note")]))
    for _ in range(3):
        _run_in_child(write_or_refuse)


def start_subprocesses() -> None:
    for preexec_fn in (None, os.setsid):
        _write_and_read()
        subprocess.run(["true"], check=True, preexec_fn=preexec_fn)
    events = people.watch(progress=True)
    next(events)
    subprocess.run(["true"], check=True)
    _write_and_read()
    next(events)


def drop_clients() -> None:
    for _ in range(5):
        # The iterator outlives its client and its handle.
        assert list(quiesce.Client(NODES, timeout=60).database("people").scan(class_name="Person"))
    while threading.active_count() > 1:
        gc.collect()
        time.sleep(0.05)


def close_during_calls() -> None:
    events = people.watch(progress=True)
    next(events)
    unreachable = quiesce.Coordinator("127.0.0.1:1,127.0.0.1:2")
    with ThreadPoolExecutor() as pool:
        calls = (pool.submit(lambda: list(events)), pool.submit(unreachable.backups.list))
        _write_and_read()
        client.close()
        unreachable.close()
    for call in (calls[0].result, calls[1].result, _write_and_read):
        with _raises(errors.ClientClosed):
            call()


def close_while_waiting_for_job() -> None:
    job = coordinator.backups.create()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(job.wait)
        job.progress()
        coordinator.close()
    # The job may have ended first.
    with suppress(errors.ClientClosed):
        waiting.result()
    with _raises(errors.ClientClosed):
        job.wait()


def close_during_async_calls() -> None:
    async def watch() -> None:
        async for _ in async_people.watch():
            pass

    async def main() -> None:
        unreachable = quiesce.AsyncClient("127.0.0.1:1", timeout=60)
        tasks = (asyncio.create_task(watch()), asyncio.create_task(unreachable.list_databases()))
        await _write_and_read_async()
        await async_client.close()
        await unreachable.close()
        for call in (*tasks, _write_and_read_async()):
            with _raises(errors.ClientClosed):
                await call

    asyncio.run(main())


def unsafe_fork_in_transaction() -> None:
    # Unlike other calls, a transaction would not survive the loss of its connection.
    transaction = people.transaction().__enter__()
    kept.append(events := people.watch(progress=True))
    next(events)
    _run_in_child(_expect_unsafe_fork)
    subprocess.run(["true"], check=True, preexec_fn=os.setsid)
    assert list(transaction.query("SELECT FROM Person LIMIT 1"))
    _write_and_read()
    next(events)


def unsafe_fork_in_event_loop() -> None:
    async def main() -> None:
        await _write_and_read_async()
        child = multiprocessing.get_context("fork").Process(target=_expect_unsafe_fork)
        child.start()
        child.join()
        assert child.exitcode == 0
        await _write_and_read_async()

    asyncio.run(main())


def exit_after_calls() -> None:
    coordinator.backups.list()
    _write_and_read()


def exit_with_open_iterators() -> None:
    iterators: list[Iterator[object]] = [
        iter(people.scan()),
        people.watch(progress=True),
        people.query("SELECT FROM Person"),
    ]
    for iterator in iterators:
        next(iterator)
    kept.append(iterators)


def exit_with_daemon_threads() -> None:
    _repeat_in_daemon_thread(_write_and_read)
    _repeat_in_daemon_thread(client.list_databases)
    _repeat_in_daemon_thread(lambda: list(people.watch()))
    _write_and_read()


def exit_with_handler() -> None:
    _write_and_read()
    at_exit.callback(_write_and_read)


def exit_after_asyncio_run() -> None:
    async def main() -> None:
        await _write_and_read_async()
        for stream in (
            async_people.scan(),
            async_people.watch(progress=True),
            async_people.query("SELECT FROM Person"),
        ):
            kept.append(iterator := aiter(stream))
            await anext(iterator)

    asyncio.run(main())


def exit_with_paused_loop() -> None:
    asyncio.new_event_loop().run_until_complete(_write_and_read_async())


class _FinalizationCheck:
    """A crash needs rare timing. Its precondition, a thread of the client during the finalization, is easy to see."""

    def __init__(self) -> None:
        self.list_threads = threading.enumerate
        self.write = os.write

    def __del__(self) -> None:
        for thread in self.list_threads():
            if "quiesce" in thread.name or "poll" in thread.name:
                self.write(2, f"{thread.name} has outlived the program\n".encode())


# Python clears this attribute early in its finalization, even if daemon threads still refer to this module.
vars(sys)["ps1"] = _FinalizationCheck()
globals()[PROGRAM]()
