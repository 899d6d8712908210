"""Repositories for tests: in a directory, and in a bucket of each provider."""

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cloud_servers import AzureServer, GoogleServer, running_azure, running_google
from dev.harness.s3_proxy import Proxy, running_proxy
from dev.harness.s3_server import BucketServer, S3Server, running_s3
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.keys.keys import create_repository, generate_key
from tests.support.repository.timeouts import set_store_timeouts


@pytest.fixture
def no_power_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.fixture
def fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    set_store_timeouts(monkeypatch, outage_s=1, max_pause_s=0.2)


@pytest.fixture
def proxy(s3: S3Server, fast_retries: None) -> Iterator[Proxy]:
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
    """Return a kind of repository in a bucket that only `make test-long` tries."""
    return pytest.param(kind, marks=[pytest.mark.xdist_group("s3"), pytest.mark.long])


# For a module whose tests do not depend on the storage: it overrides `storage_kind` with these parameters.
LOCAL_STORAGE_KINDS = [
    "directory",
    "encrypted directory",
    build_long_param("bucket"),
    build_long_param("encrypted bucket"),
]


@pytest.fixture(
    params=[
        "directory",
        build_long_param("bucket"),
        pytest.param("encrypted bucket", marks=[pytest.mark.xdist_group("s3"), pytest.mark.extended]),
    ]
)
def storage_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def make_address(
    storage_kind: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[], str]:
    """Returns the address of another repository each time, for `open_repository(address, create=True)`."""
    server: S3Server | None = request.getfixturevalue("s3") if "bucket" in storage_kind else None

    def plain() -> str:
        name = os.urandom(8).hex()
        return server.address(name) if server else f"{tmp_path}/{name}"

    if "encrypted" not in storage_kind:
        return plain
    # Tests copy snapshots to these plain directories.
    monkeypatch.setenv("QUIESCE_PLAIN_REPOSITORIES", f"{tmp_path}/copy,{tmp_path}/other")
    key = generate_key()
    (tmp_path / "key").write_text(key)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))

    def encrypted() -> str:
        address = plain()
        create_repository(address, {"cluster": key}, 1)
        return address

    return encrypted


@pytest.fixture
def address(make_address: Callable[[], str]) -> str:
    """The address of a repository for `open_repository(address, create=True)`."""
    return make_address()


@pytest.fixture
def immutable(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The ends of the names of files that nobody can delete, as after `chattr +i`. Permissions do not stop root."""
    endings: set[str] = set()
    unlink = os.unlink

    def unlink_unless_immutable(path: Any, **options: Any) -> None:
        if str(path).endswith(tuple(endings)):
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        unlink(path, **options)

    monkeypatch.setattr(os, "unlink", unlink_unless_immutable)
    return endings


@pytest.fixture
def small_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group of an archive has four change files."""
    monkeypatch.setattr(archive_format, "GROUP_FILES", 4)


@pytest.fixture(scope="session")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with running_s3(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture(scope="session")
def azure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AzureServer]:
    with running_azure(tmp_path_factory.mktemp("azure")) as server:
        yield server


@pytest.fixture(scope="session")
def google(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GoogleServer]:
    with running_google(tmp_path_factory.mktemp("google")) as server:
        yield server


# The names of the three fixtures above.
PROVIDERS = [
    pytest.param("s3", marks=pytest.mark.xdist_group("s3")),
    pytest.param("azure", marks=[pytest.mark.xdist_group("s3"), pytest.mark.extended]),
    pytest.param("google", marks=[pytest.mark.xdist_group("s3"), pytest.mark.extended]),
]


@pytest.fixture(params=PROVIDERS)
def bucket_server(request: pytest.FixtureRequest) -> BucketServer:
    server: BucketServer = request.getfixturevalue(request.param)
    return server
