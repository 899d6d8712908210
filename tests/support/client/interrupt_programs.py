"""Applications that are interrupted during calls. They are run like those in process_programs.py."""

import asyncio
import gc
import itertools
import random
import signal
import sys
import threading
import time
import uuid
import warnings
from collections.abc import Callable

import quiesce
from quiesce.locks import InterruptSafeLock

PROGRAM, NODES, _ = sys.argv[1:]
client = quiesce.Client(NODES, timeout=60)
people = client.database("people")
PERSON_COUNT = 2_000
BATCH_RECORDS = 500
# An interrupt can fall between the creation of a coroutine and its start.
warnings.filterwarnings("ignore", "coroutine .* was never awaited")


def _read_first_row() -> None:
    """The rest of the query is dropped, so a finalizer releases its view."""
    next(people.query("SELECT FROM Person"))


def _look_up() -> None:
    people.lookup("Person.number", [[1]])


def _write() -> None:
    people.write([quiesce.create({}, class_name="Note")])


def _commit_pair() -> None:
    with people.transaction() as transaction:
        pair = uuid.uuid4().hex
        for _ in range(2):
            transaction.command("INSERT INTO Note SET pair = ?", [pair])


def _scan() -> None:
    next(iter(people.scan(class_name="Person")))


def _wait_for_repeated_interrupt() -> None:
    time.sleep(10)
    raise AssertionError("the interrupt was swallowed")


def interrupt_at_random_times(count: int = 200) -> None:
    calls = (_read_first_row, _look_up, _write, _commit_pair, _scan)
    for call in calls:
        call()
    chance = random.Random(1)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    for call in itertools.islice(itertools.cycle(calls), count):
        try:
            signal.setitimer(signal.ITIMER_REAL, chance.uniform(0.0001, 0.015))
            while signal.getitimer(signal.ITIMER_REAL)[0]:
                call()
            _wait_for_repeated_interrupt()
        except KeyboardInterrupt:
            pass
    pairs = people.query("SELECT count(*) AS size FROM Note WHERE pair IS NOT NULL GROUP BY pair")
    assert {row["size"] for row in pairs} <= {2}


def interrupt_at_random_times_for_long() -> None:
    interrupt_at_random_times(2_000)


def interrupt_while_locking() -> None:
    """On Python 3.14, about half of these interrupts leave an ordinary lock locked."""
    lock = InterruptSafeLock()

    def lock_for_ever() -> None:
        while True:
            with lock:
                pass

    chance = random.Random(1)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    for _ in range(1_000):
        try:
            signal.setitimer(signal.ITIMER_REAL, chance.uniform(0.0001, 0.0003))
            lock_for_ever()
        except KeyboardInterrupt:
            assert not lock.locked()


def _interrupt_at_step(call: Callable[[], None], step: int) -> bool:
    """Interrupt a call at one of the places where Python checks for signals. Return False if it has fewer."""
    steps = itertools.count()
    was_interrupted = False

    def count_step(_frame: object, event: str, _argument: object) -> None:
        nonlocal was_interrupted
        if event in ("call", "c_return") and next(steps) == step:
            was_interrupted = True
            raise KeyboardInterrupt

    try:
        sys.setprofile(count_step)
        call()
        sys.setprofile(None)
        if was_interrupted:
            _wait_for_repeated_interrupt()
    except KeyboardInterrupt:
        pass
    return was_interrupted


def interrupt_at_each_step(stride: int = 1) -> None:
    for call in (_look_up, _write):
        call()
        step = 0
        while _interrupt_at_step(call, step):
            call()
            step += stride
        assert step > 10

    # Dropping a query runs a finalizer, from which Python cannot raise an exception.
    for step in itertools.count(step=stride):
        queries = [people.query("SELECT FROM Person LIMIT 2")]
        next(queries[0])
        if not _interrupt_at_step(queries.clear, step):
            break


def interrupt_at_some_steps() -> None:
    interrupt_at_each_step(stride=9)


def interrupt_garbage_collection() -> None:
    """The collector can run a finalizer of the client's garbage while no function of the client is on the stack."""

    class Cycle:
        def __init__(self) -> None:
            self.itself = self

        def __del__(self) -> None:
            signal.default_int_handler(signal.SIGINT, None)

    _look_up()
    try:
        Cycle()
        gc.collect()
        _wait_for_repeated_interrupt()
    except KeyboardInterrupt:
        pass


def _count_marked(mark: str) -> int:
    return int(next(people.query("SELECT count(*) AS marked FROM Person WHERE mark = ?", [mark]))["marked"])


def _check_note(interrupt: BaseException, mark: str) -> None:
    """The note must give the number of changed records, apart from one batch that was on its way."""
    note = " ".join(interrupt.__notes__)
    marked = _count_marked(mark)
    if "The database was changed." in note:
        # The signal was late, and hit a later statement of the script.
        assert marked == PERSON_COUNT
        return
    assert any(f"records changed: {count})" in note for count in (marked, marked - BATCH_RECORDS)), (note, marked)


def _call_after_first_batch(mark: str, callback: Callable[[], object]) -> None:
    def wait_and_call() -> None:
        while people.get_one(first_rid).get("mark") != mark:
            time.sleep(0.001)
        callback()

    first_rid = next(people.query("SELECT FROM Person LIMIT 1")).rid
    threading.Thread(target=wait_and_call, daemon=True).start()


# Each statement takes a few batches, and the script is long enough to be still running when it is interrupted.
_UPDATES = "LET x = SELECT 1; UPDATE Person SET mark = :mark; " + "UPDATE Person SET visited = true; " * 200


def interrupt_large_update() -> None:
    main_thread = threading.get_ident()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    for signal_number, expected in ((signal.SIGINT, KeyboardInterrupt), (signal.SIGTERM, SystemExit)):
        mark = uuid.uuid4().hex
        _call_after_first_batch(mark, lambda number=signal_number: signal.pthread_kill(main_thread, number))
        try:
            people.command(_UPDATES, {"mark": mark})
        except expected as interrupt:
            _check_note(interrupt, mark)
        else:
            raise AssertionError("the script was not interrupted")


def cancel_large_update() -> None:
    async def cancel_update() -> None:
        mark = uuid.uuid4().hex
        async with quiesce.AsyncClient(NODES, timeout=60) as async_client:
            async_people = async_client.database("people")
            update = asyncio.create_task(async_people.command(_UPDATES, {"mark": mark}))
            _call_after_first_batch(mark, lambda: update.get_loop().call_soon_threadsafe(update.cancel))
            try:
                await update
            except asyncio.CancelledError as cancellation:
                # A read by the same client waits until the outcome of the last batch is known.
                await async_people.lookup("Person.number", [[1]])
                _check_note(cancellation, mark)
            else:
                raise AssertionError("the script was not cancelled")

    asyncio.run(cancel_update())


globals()[PROGRAM]()
