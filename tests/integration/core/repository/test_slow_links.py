"""Requests to a real bucket over a slow, throttled or interrupted link. The timeouts are scaled down."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from unittest.mock import Mock

import pytest

from dev.harness.s3_proxy import Fault, Outage, Proxy, running_proxy
from dev.harness.s3_server import BucketServer, S3Server
from dev.harness.waiting import until
from quiesce.errors import DeadlineExceeded, RepositoryMissing, RepositoryUnreachable
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.repository import ObjectStore, open_repository
from quiesce_core.repository.storage import gateway
from quiesce_core.repository.storage.format_file import open_store
from quiesce_core.repository.storage.gateway import limit_retries
from quiesce_core.repository.storage.link import MAX_PARALLEL_UPLOADS, get_link
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.server.calls import CallScope
from quiesce_node.worker.repository_check import RepositoryWriteChecks
from tests.support.repository.timeouts import set_store_timeouts

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("s3"), pytest.mark.timeout(120)]

SILENCE_S = 1.0
DATA = os.urandom(400_000)
# The kernel can buffer `DATA`, and then delivers it even after the upload has timed out.
LARGE_DATA = DATA * 10
NAME = "packs/a"

OUTAGES: dict[str, Callable[[Proxy], AbstractContextManager[None]]] = {
    **{outage.name: partial(Proxy.interrupted, outage=outage) for outage in Outage},
    **{fault.name: partial(Proxy.failing, fault=fault) for fault in (Fault.SLOW_DOWN, Fault.HANG)},
}
OPERATIONS: list[Callable[[ObjectStore], bool]] = [
    lambda store: store.get(NAME, len(DATA)) == DATA,
    lambda store: store.get_range(NAME, 5, 300_000) == DATA[5:300_005],
    lambda store: store.get_size(NAME) == len(DATA),
    lambda store: [info.name for info in store.list_objects("packs")] == [NAME],
    lambda store: store.list_folders("packs") == [],
    lambda store: store.list_archived_objects("packs") == set(),
    lambda store: store.put_if_absent("tables/a", DATA),
    lambda store: not store.put_if_absent(NAME, b"another"),
    lambda store: store.replace("tables/b", b"x") is None,
    lambda store: store.delete("tables/c") is None,
    lambda store: store.check_writable() is None,
]


@pytest.fixture(autouse=True)
def scaled_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    set_store_timeouts(
        monkeypatch,
        outage_s=100,
        short_outage_s=0.2,
        silence_s=SILENCE_S,
        max_pause_s=0.2,
        min_bytes_per_s=100_000,
    )


@pytest.fixture
def proxy(s3: S3Server) -> Iterator[Proxy]:
    with running_proxy(s3.endpoint) as running:
        yield running


@pytest.fixture
def address(s3: S3Server, proxy: Proxy) -> str:
    return s3.address(os.urandom(8).hex(), proxy.endpoint)


@pytest.fixture
def store(address: str) -> ObjectStore:
    return open_store(parse_repository_address(address))


def find_problem(store: ObjectStore) -> str:
    wait = get_link(store.location).find_wait()
    return wait.problem if wait else ""


@pytest.mark.long
def test_active_transfer_may_exceed_the_idle_timeout(bucket_server: BucketServer) -> None:
    with running_proxy(bucket_server.endpoint) as proxy:
        store = open_store(parse_repository_address(bucket_server.address(os.urandom(8).hex(), proxy.endpoint)))
        proxy.bytes_per_s = len(LARGE_DATA) / (2 * SILENCE_S)
        assert store.put_if_absent(NAME, LARGE_DATA)
        assert store.get(NAME, len(LARGE_DATA)) == LARGE_DATA
        assert max(proxy.uploaded_bytes, proxy.downloaded_bytes) < 1.5 * len(LARGE_DATA)


def test_deadline_grows_after_the_link_has_become_slow(store: ObjectStore, proxy: Proxy) -> None:
    store.put_if_absent("packs/fast", LARGE_DATA)
    proxy.bytes_per_s = len(LARGE_DATA) / (3 * SILENCE_S)
    assert store.put_if_absent(NAME, LARGE_DATA)


@pytest.mark.parametrize("fault", [Fault.REQUEST_TIMEOUT, Fault.UNAVAILABLE, Fault.HANG])
def test_upload_is_repeated(store: ObjectStore, proxy: Proxy, fault: Fault) -> None:
    proxy.inject(fault)
    assert store.put_if_absent(NAME, b"x")


def test_upload_whose_answer_is_lost_is_sent_once(store: ObjectStore, proxy: Proxy) -> None:
    proxy.inject(Fault.ANSWER_LOST)
    assert store.put_if_absent(NAME, DATA)
    assert proxy.uploaded_bytes < 1.5 * len(DATA)


@pytest.mark.parametrize("is_range", [False, True])
def test_interrupted_download_resumes(bucket_server: BucketServer, is_range: bool) -> None:
    with running_proxy(bucket_server.endpoint) as proxy:
        store = open_store(parse_repository_address(bucket_server.address(os.urandom(8).hex(), proxy.endpoint)))
        store.put_if_absent(NAME, DATA)
        proxy.inject(*[Fault.DOWNLOAD_CUT] * 3, method="GET")
        if is_range:
            assert store.get_range(NAME, 7, 2 * len(DATA)) == DATA[7:]
        else:
            assert store.get(NAME, 2 * len(DATA)) == DATA
        # From the start, the four attempts would have transferred 2.5 times the object.
        assert proxy.downloaded_bytes < 2 * len(DATA)


def test_download_never_joins_two_versions_of_an_object(
    s3: S3Server, address: str, store: ObjectStore, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    direct = open_store(parse_repository_address(address.replace(proxy.endpoint, s3.endpoint)))
    # Shorter than the part that has arrived, and longer.
    for replacement in (b"short", os.urandom(len(DATA))):
        direct.replace(NAME, DATA)
        proxy.inject(Fault.DOWNLOAD_CUT, method="GET")
        monkeypatch.setattr(gateway, "sleep", lambda _, data=replacement: direct.replace(NAME, data))
        assert store.get(NAME, len(DATA)) == replacement


@pytest.mark.long
def test_interrupted_listing_resumes(store: ObjectStore, proxy: Proxy, s3: S3Server, address: str) -> None:
    direct = open_store(parse_repository_address(address.replace(proxy.endpoint, s3.endpoint)))
    names = [f"pins/{number:04}" for number in range(1_010)]
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(lambda name: direct.put_if_absent(name, b""), names))
    with ThreadPoolExecutor(1) as pool, proxy.failing(Fault.DOWNLOAD_CUT, "GET", "continuation-token"):
        listing = pool.submit(lambda: [info.name for info in store.list_objects("pins")])
        assert listing.result(60) == names


@pytest.mark.long
@pytest.mark.parametrize("outage", OUTAGES)
def test_every_operation_outlasts_an_outage(
    store: ObjectStore, proxy: Proxy, outage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.put_if_absent(NAME, DATA)
    waiting_threads: set[int] = set()

    def record_pause(pause_s: float) -> None:
        waiting_threads.add(threading.get_ident())
        time.sleep(pause_s)

    monkeypatch.setattr(gateway, "sleep", record_pause)
    with ThreadPoolExecutor(len(OPERATIONS)) as pool:
        with OUTAGES[outage](proxy):
            results = [pool.submit(operation, store) for operation in OPERATIONS]
            until(lambda: len(waiting_threads) == len(OPERATIONS), 60, "each operation has failed")
            until(lambda: (wait := get_link(store.location).find_wait()) and wait.elapsed_s > 1, 60, "the outage lasts")
            assert not any(result.done() for result in results)
        assert all(result.result() for result in results)
    assert not find_problem(store)


@pytest.mark.parametrize("outage", OUTAGES)
def test_long_outage_names_the_bucket(
    store: ObjectStore, proxy: Proxy, outage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.put_if_absent(NAME, DATA)
    set_store_timeouts(monkeypatch, outage_s=0.3, silence_s=0.3, min_bytes_per_s=1e9)

    def assert_fails(operation: Callable[[ObjectStore], bool]) -> None:
        with pytest.raises(RepositoryUnreachable) as caught:
            operation(store)
        assert store.location in caught.value.message()
        assert "credentials" not in caught.value.message()

    with ThreadPoolExecutor(len(OPERATIONS)) as pool, OUTAGES[outage](proxy):
        list(pool.map(assert_fails, OPERATIONS))


def test_cleanup_in_another_repository_does_not_wait_for_a_second_outage(
    store: ObjectStore, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A copy removes its writer registration from the target after giving up on the source. Both may share a link."""
    store.put_if_absent(NAME, b"x")
    pauses_s: list[float] = []
    monkeypatch.setattr(gateway, "sleep", pauses_s.append)
    try:
        raise RepositoryUnreachable(repository="s3://source", detail="no answer")  # noqa: TRY301 - as in a copy
    except RepositoryUnreachable:
        with proxy.interrupted(Outage.RESET), pytest.raises(RepositoryUnreachable):
            store.delete(NAME)
    assert sum(pauses_s) < 1


def test_hanging_upload_is_reported(store: ObjectStore, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    set_store_timeouts(monkeypatch, outage_s=1)
    with ThreadPoolExecutor(1) as pool, proxy.failing(Fault.HANG, "PUT"):
        upload = pool.submit(store.put_if_absent, NAME, b"x")
        until(lambda: "the upload did not finish" in find_problem(store), 60, "the problem is visible")
        with pytest.raises(RepositoryUnreachable):
            upload.result()


def test_caller_with_a_deadline_waits_for_only_one_hanging_attempt(store: ObjectStore, proxy: Proxy) -> None:
    """A second attempt would outlast the client's timeout, which would then hide the cause."""
    store.put_if_absent(NAME, b"x")
    proxy.requests.clear()
    with proxy.failing(Fault.HANG, "GET"), limit_retries(60), pytest.raises(RepositoryUnreachable):
        store.get(NAME)
    assert len(proxy.requests) == 1


async def test_node_names_the_cause_of_slow_failures_before_its_caller_gives_up(
    address: str, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each attempt takes a second to fail, and the retries would end after the deadline."""
    set_store_timeouts(monkeypatch, short_outage_s=100)
    open_repository(address, create=True)
    call = CallScope(Mock(time_remaining=lambda: 5.0), is_read_only=False)
    with call, proxy.failing(Fault.HANG), pytest.raises(RepositoryUnreachable):
        await RepositoryWriteChecks().run(1, address)


async def test_node_does_not_report_a_slow_link_as_an_outage(
    address: str, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_store_timeouts(monkeypatch, silence_s=30)
    open_repository(address, create=True)
    call = CallScope(Mock(time_remaining=lambda: 0.5), is_read_only=False)
    with call, proxy.failing(Fault.HANG), pytest.raises(DeadlineExceeded):
        await RepositoryWriteChecks().run(1, address)


def test_upload_that_hangs_is_repeated_before_later_ones_begin(
    store: ObjectStore, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the time until a job gives up would grow with the number of its uploads."""
    set_store_timeouts(monkeypatch, outage_s=1, min_bytes_per_s=1e9)
    with ThreadPoolExecutor(2) as pool:
        with proxy.failing(Fault.HANG, "PUT", NAME):
            hanging = pool.submit(store.put_if_absent, NAME, DATA)
            until(lambda: proxy.requests, 60, "the first upload has begun")
            later = pool.submit(store.put_if_absent, "packs/b", DATA)
            assert isinstance(hanging.exception(), RepositoryUnreachable)
        later.exception()
    names = [path[-1] for method, path in proxy.requests if method == "PUT"]
    assert names == sorted(names)
    assert names.count("a") > 1


def test_only_jobs_wait_for_a_server_that_was_never_reached(address: str, proxy: Proxy) -> None:
    with ThreadPoolExecutor(1) as pool:
        with proxy.interrupted(Outage.REFUSED):
            with pytest.raises(RepositoryUnreachable, match="Check the endpoint"):
                open_repository(address)
            # A job knows the id of its repository, so the address has worked before.
            job = pool.submit(open_repository, address, expected=Protection("known"))
            until(lambda: (wait := get_link(address).find_wait()) and wait.elapsed_s > 1, 60, "the job waits")
            with limit_retries(60), pytest.raises(RepositoryUnreachable, match="Check the endpoint"):
                open_repository(address)
        assert isinstance(job.exception(), RepositoryMissing)


def test_retry_after_is_respected(store: ObjectStore, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(gateway, "sleep", pauses.append)
    proxy.retry_after_s = 20
    proxy.inject(Fault.SLOW_DOWN, method="GET")
    store.list_archived_objects("packs")
    assert max(pauses) == 20


@pytest.mark.parametrize(("in_flight_s", "parallel"), [(0.001, 1), (1_000, MAX_PARALLEL_UPLOADS)])
def test_slow_link_gets_fewer_uploads_at_a_time(
    store: ObjectStore, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, in_flight_s: float, parallel: int
) -> None:
    set_store_timeouts(monkeypatch, in_flight_s=in_flight_s, silence_s=30)
    proxy.connection_bytes_per_s = len(DATA) * (10 if parallel == 1 else 1)
    with ThreadPoolExecutor(MAX_PARALLEL_UPLOADS) as pool:
        names = [f"packs/{number}" for number in range(1 + MAX_PARALLEL_UPLOADS)]
        assert all(pool.map(lambda name: store.put_if_absent(name, DATA), names))
    # The proxy may still count a request whose answer has just arrived.
    assert parallel - 1 <= proxy.peak_requests <= parallel + 1


def test_command_reports_the_outage_and_exits_on_ctrl_c(address: str, proxy: Proxy) -> None:
    open_repository(address, create=True)
    command = [sys.executable, "-m", "quiesce_cli", "snapshots", "--repository", address]
    with (
        proxy.failing(Fault.UNAVAILABLE, "GET", "snapshots"),
        subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process,
    ):
        assert process.stderr is not None
        message = process.stderr.readline()
        process.send_signal(signal.SIGINT)
        try:
            _, later_messages = process.communicate(timeout=60)
        except subprocess.TimeoutExpired:
            # The assertion below then shows what the command has printed.
            process.kill()
            _, later_messages = process.communicate()
    assert process.returncode == 128 + signal.SIGINT, message + later_messages
    assert message.startswith(f"Waiting for repository {address}")
    assert "503 SlowDown" in message
