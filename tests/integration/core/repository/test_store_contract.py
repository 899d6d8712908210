"""The contract that every object store must satisfy: a directory, MinIO, Azurite and fake-gcs-server."""

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import obstore
import pytest

from dev.harness.s3_proxy import Fault, Proxy, running_proxy
from dev.harness.s3_server import BucketServer
from quiesce.errors import DamagedObject, RepositoryUnusable
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.repository import ObjectStore, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.markers import add_member_addresses, read_member_addresses
from quiesce_core.repository.storage.format_file import open_store
from tests.support.repository.fixtures import PROVIDERS
from tests.support.repository.timeouts import set_store_timeouts

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("fast_retries")]

# Valid Base64, as Azure needs it.
WRONG_KEY = "hunter22"
OPERATIONS: list[Callable[[ObjectStore], object]] = [
    lambda store: store.get("packs/a"),
    lambda store: store.get_range("packs/a", 0, 1),
    lambda store: store.get_size("packs/a"),
    lambda store: list(store.list_objects("packs")),
    lambda store: store.list_folders("packs"),
    lambda store: store.put_if_absent("packs/a", b"x"),
    lambda store: store.replace("packs/a", b"x"),
    lambda store: store.delete("packs/a"),
    lambda store: store.check_writable(),
    lambda store: store.check_initializable(),
]


def connect(address: str) -> ObjectStore:
    return open_store(parse_repository_address(address))


@pytest.fixture(params=["directory", *PROVIDERS])
def any_address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "directory":
        return str(tmp_path / "repository")
    return str(request.getfixturevalue(request.param).address(os.urandom(8).hex()))


@pytest.fixture(params=["plain", "encrypted"])
def any_store(request: pytest.FixtureRequest, any_address: str) -> ObjectStore:
    key = generate_key() if request.param == "encrypted" else ""
    create_repository(any_address, {"cluster": key} if key else {}, 1)
    return open_repository(any_address, key=key).objects


@pytest.fixture
def proxy(bucket_server: BucketServer) -> Iterator[Proxy]:
    with running_proxy(bucket_server.endpoint) as running:
        yield running


@pytest.fixture
def store(bucket_server: BucketServer, proxy: Proxy) -> ObjectStore:
    return connect(bucket_server.address(os.urandom(8).hex(), proxy.endpoint))


def test_an_object_can_be_read_in_whole_and_in_part(any_store: ObjectStore) -> None:
    assert any_store.put_if_absent("a/b/c", b"hello")
    assert any_store.get("a/b/c") == b"hello"
    assert any_store.get_range("a/b/c", 1, 3) == b"ell"
    assert any_store.get_range("a/b/c", 3, 30) == b"lo"
    assert any_store.get_range("a/b/c", 9, 3) == b""
    assert any_store.get_range("a/b/c", 5, 3) == b""
    assert any_store.get_size("a/b/c") == 5
    assert [(found.name, found.size) for found in any_store.list_objects("a")] == [("a/b/c", 5)]
    assert list(any_store.list_objects("x")) == []
    with pytest.raises(DamagedObject, match="bytes long, but the limit is"):
        any_store.get("a/b/c", 4)


def test_no_object_is_overwritten(any_store: ObjectStore) -> None:
    assert any_store.put_if_absent("a", b"first")
    assert not any_store.put_if_absent("a", b"second")
    assert any_store.get("a") == b"first"


def test_one_of_many_writers_creates_an_object(any_store: ObjectStore) -> None:
    with ThreadPoolExecutor(8) as pool:
        created = list(pool.map(lambda n: any_store.put_if_absent("a/b", b"%d" % n), range(40)))
    assert created.count(True) == 1
    assert any_store.get("a/b") == b"%d" % created.index(True)


def test_deleted_object_is_not_found_and_can_be_recreated(any_store: ObjectStore) -> None:
    any_store.put_if_absent("a", b"x")
    any_store.delete("a")
    any_store.delete("a")
    for read in (any_store.get, any_store.get_size, lambda name: any_store.get_range(name, 0, 1)):
        with pytest.raises(FileNotFoundError):
            read("a")
    assert any_store.put_if_absent("a", b"again")


def test_replace_overwrites_an_object(any_store: ObjectStore) -> None:
    for data in (b"", os.urandom(1 << 20), b"short"):
        any_store.replace("a/b", data)
        assert any_store.get("a/b", 1 << 20) == data


def test_listing_has_only_its_folder(any_store: ObjectStore) -> None:
    for name in ("a/1", "a/b/2", "a/c/d/3", "ab/4"):
        any_store.put_if_absent(name, b"x")
    infos = sorted(any_store.list_objects("a"))
    assert [info.name for info in infos] == ["a/1", "a/b/2", "a/c/d/3"]
    assert all(info.modified_ms > 0 for info in infos)
    assert sorted(any_store.list_folders("a")) == ["b", "c"]
    assert any_store.list_folders("missing") == []


@pytest.mark.long
def test_long_listing_is_complete(any_address: str) -> None:
    store = connect(any_address)
    names = [f"a/{number:04}" for number in range(1_010)]
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(lambda name: store.put_if_absent(name, b"x"), names))
    assert sorted(info.name for info in store.list_objects("a")) == names


def test_repository_is_created_beside_an_earlier_marker_of_members(any_address: str) -> None:
    add_member_addresses(connect(any_address), "shop", {"db2:7101"}, now_ms=1)
    assert read_member_addresses(open_repository(any_address, create=True).objects, "shop") == {"db2:7101"}


def test_racing_creators_get_one_repository_and_leave_no_probe(any_address: str) -> None:
    with ThreadPoolExecutor(4) as pool:
        repositories = list(pool.map(lambda _: open_repository(any_address, create=True), range(4)))
        list(pool.map(lambda repository: repository.objects.check_writable(), repositories))
    assert len({repository.protection.id for repository in repositories}) == 1
    assert [info.name for info in connect(any_address).list_objects("")] == ["format.json"]


@pytest.mark.parametrize(
    "fault",
    [
        Fault.ANSWER_LOST,
        Fault.ANSWER_REPLACED,
        Fault.CONNECTION_RESET,
        Fault.UPLOAD_CUT,
        Fault.CONFLICT,
        Fault.SLOW_DOWN,
    ],
)
def test_writer_recognises_own_object_after_fault(store: ObjectStore, proxy: Proxy, fault: Fault) -> None:
    data = os.urandom(100_000)
    proxy.inject(fault, fault)
    assert store.put_if_absent("packs/a", data)
    assert store.get("packs/a", len(data)) == data
    proxy.inject(fault)
    assert not store.put_if_absent("packs/a", b"of another writer")


@pytest.mark.parametrize("fault", [Fault.ANSWER_LOST, Fault.CONNECTION_RESET, Fault.DOWNLOAD_CUT, Fault.SLOW_DOWN])
def test_every_operation_survives_a_transient_fault(store: ObjectStore, proxy: Proxy, fault: Fault) -> None:
    store.put_if_absent("packs/a", b"x")
    for operation in OPERATIONS:
        proxy.inject(fault, method="*")
        operation(store)
    assert list(store.list_objects("")) == []


def test_an_interrupted_download_is_repeated(store: ObjectStore, proxy: Proxy) -> None:
    data = os.urandom(100_000)
    store.put_if_absent("packs/a", data)
    proxy.inject(Fault.DOWNLOAD_CUT, Fault.SLOW_DOWN, Fault.ANSWER_LOST, method="GET")
    assert store.get("packs/a", len(data)) == data


def test_an_interrupted_listing_is_repeated(store: ObjectStore, proxy: Proxy) -> None:
    store.put_if_absent("changes/a/b", b"x")
    proxy.inject(Fault.DOWNLOAD_CUT, method="GET")
    assert [info.name for info in store.list_objects("changes")] == ["changes/a/b"]
    proxy.inject(Fault.DOWNLOAD_CUT, method="GET")
    assert store.list_folders("changes") == ["a"]


def test_conflict_without_an_object_is_a_typed_error(store: ObjectStore, proxy: Proxy) -> None:
    proxy.inject(*[Fault.CONFLICT] * 100)
    for write in (store.put_if_absent, store.replace):
        with pytest.raises(RepositoryUnusable, match="409"):
            write("packs/a", b"x")


def assert_all_operations_fail(address: str, pattern: str) -> None:
    """No operation may succeed, or report a missing object: both would look like an empty repository."""

    def assert_fails(operation: Callable[[ObjectStore], object]) -> None:
        with pytest.raises(RepositoryUnusable, match=pattern) as caught:
            operation(connect(address))
        assert WRONG_KEY not in caught.value.message()

    with ThreadPoolExecutor(len(OPERATIONS)) as pool:
        list(pool.map(assert_fails, OPERATIONS))


def test_missing_bucket_is_not_an_empty_repository(bucket_server: BucketServer) -> None:
    assert_all_operations_fail(bucket_server.address("x", bucket="missing"), "no such bucket")


def test_authentication_error_names_the_credential_source(
    bucket_server: BucketServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables = ("AWS_SECRET_ACCESS_KEY", "AZURE_STORAGE_KEY", "GOOGLE_BEARER_TOKEN")
    for variable in variables:
        monkeypatch.setenv(variable, WRONG_KEY)
    assert_all_operations_fail(bucket_server.address("x"), "|".join(variables))


def test_unreachable_server_is_reported(bucket_server: BucketServer) -> None:
    assert_all_operations_fail(bucket_server.address("x", "http://127.0.0.1:1"), r"not respond \(Connection refused\)")


def test_hanging_server_times_out(bucket_server: BucketServer, monkeypatch: pytest.MonkeyPatch) -> None:
    set_store_timeouts(monkeypatch, silence_s=0.2)
    bucket_server.send_signal(signal.SIGSTOP)
    try:
        assert_all_operations_fail(bucket_server.address("hanging"), "TimedOut")
    finally:
        bucket_server.send_signal(signal.SIGCONT)


def test_server_without_conditional_writes_is_refused(store: ObjectStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the refusal left a format file, the next backup would use the server."""
    # A proxy cannot drop the condition, because it is signed.
    put = obstore.put
    monkeypatch.setattr(
        obstore, "put", lambda *arguments, **options: put(*arguments, **options | {"mode": "overwrite"})
    )
    with pytest.raises(RepositoryUnusable, match="ignores create-only writes"):
        create_repository(store.location, {"cluster": generate_key()}, 1)
    with pytest.raises(RepositoryUnusable, match="ignores create-only writes"):
        open_repository(store.location, create=True)
    assert list(store.list_objects("")) == []
