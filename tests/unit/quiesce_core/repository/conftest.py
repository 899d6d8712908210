"""Repositories for tests: in a directory, and in a bucket of a real S3 server."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from quiesce_core.repository import Repository, archive_format, bucket, s3_connection
from quiesce_core.repository.keys import create_repository, generate_key
from quiesce_core.repository.recovery_point import RecoveryPoint
from tests.s3_proxy import Proxy, running_proxy
from tests.s3_server import S3Server, running_s3
from tests.unit.nodes.worker.snapshots import MemoryStore


@pytest.fixture
def no_power_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.fixture(scope="session")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with running_s3(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def proxy(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    monkeypatch.setattr(bucket, "_FIRST_PAUSE_S", 0.001)
    pauses = {"init_backoff": timedelta(milliseconds=1), "max_backoff": timedelta(milliseconds=5), "base": 2}
    for requests in ("_RETRY", "_PACK_RETRY"):
        monkeypatch.setattr(s3_connection, requests, {"max_retries": 3, "backoff": pauses})
    with running_proxy(s3.endpoint) as running:
        yield running


# One process of pytest-xdist runs all tests that need the server.
BUCKET = pytest.param("bucket", marks=pytest.mark.xdist_group("s3"))


@pytest.fixture(params=["directory", BUCKET])
def new_address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The address of a repository that does not exist yet."""
    if request.param == "directory":
        return f"{tmp_path}/repository"
    server: S3Server = request.getfixturevalue("s3")
    return server.address(os.urandom(8).hex())


def build_long_param(kind: str) -> object:
    """Return a kind of repository in a bucket that only `make long` tries."""
    return pytest.param(kind, marks=[pytest.mark.xdist_group("s3"), pytest.mark.long])


# The encrypted repository is in a bucket, too.
@pytest.fixture(
    params=["directory", build_long_param("bucket"), pytest.param("encrypted", marks=pytest.mark.xdist_group("s3"))]
)
def make_address(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], str]:
    """Returns the address of another repository each time, for `open_repository(address, create=True)`."""
    if request.param == "directory":
        return lambda: f"{tmp_path}/{os.urandom(8).hex()}"
    server: S3Server = request.getfixturevalue("s3")
    if request.param == "bucket":
        return lambda: server.address(os.urandom(8).hex())
    # Tests copy snapshots to these plain directories.
    monkeypatch.setenv("QUIESCE_PLAIN_REPOSITORIES", f"{tmp_path}/copy,{tmp_path}/other")
    key = generate_key()
    (tmp_path / "key").write_text(key)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))

    def encrypted() -> str:
        address = server.address(os.urandom(8).hex())
        create_repository(address, {"cluster": key}, 1)
        return address

    return encrypted


@pytest.fixture
def address(make_address: Callable[[], str]) -> str:
    """The address of a repository for `open_repository(address, create=True)`."""
    return make_address()


def overwrite_object(repository: Repository, name: str, data: bytes | None) -> None:
    """Put other bytes in the place of an object, or remove it."""
    repository.objects.delete(name)
    if data is not None:
        assert repository.objects.put_if_absent(name, data)


def list_object_names(repository: Repository) -> list[str]:
    """Return the names of all objects, except for the format file."""
    return sorted(
        found.name for prefix in ("packs", "snapshots", "tables") for found in repository.objects.list_objects(prefix)
    )


Bodies = dict[tuple[str, int, int], bytes]


def read_live_records(store: MemoryStore) -> Bodies:
    """Return the records of a store by database, record cluster and position."""
    names = {database.id: database.name for database in store.definitions}
    return {(names[database], *place): body for (database, *place), (_, _, body) in store.records.items()}  # type: ignore[misc]


def read_snapshot_records(repository: Repository, snapshot_id: str) -> Bodies:
    """Return the records of a snapshot in the same form."""
    point = RecoveryPoint(repository, repository.read_manifest(snapshot_id))
    return {
        (database.definition.name, record.cluster, record.position): record.body
        for database in point.open_databases(("world", "atlas"))
        for records in database.read_pages(database.list_pages())
        for record in records
    }


@pytest.fixture
def small_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group of an archive has four change files."""
    monkeypatch.setattr(archive_format, "GROUP_FILES", 4)
