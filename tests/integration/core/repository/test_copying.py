"""Snapshot copies saturate the link, resume after interruptions, and continue past a rejected object."""

import os
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from dev.harness.s3_proxy import Fault, Proxy
from dev.harness.s3_server import S3Server
from quiesce.errors import RepositoryUnusable
from quiesce.text import DAY_MS, clock_ms
from quiesce_cli.terminal.main import run
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.garbage import WriterRegistration, collect_garbage
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.link import MAX_PARALLEL_UPLOADS
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.timeouts import set_store_timeouts
from tests.support.repository.verification import verify_snapshot

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_power_is_lost"), pytest.mark.xdist_group("s3")]


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Repository:
    """A directory with the snapshot `large`, whose packs measure the rate of a link, and the later snapshot `small`."""
    monkeypatch.setattr("quiesce_core.snapshot.containers.PACK_BYTES", 400_000)
    repository = open_repository(tmp_path / "source", create=True)
    store = build_sample_store(pages=1)
    for number in range(12):
        store.put(1, 9, 1_024 * number, b'{"text":"%s"}' % Random(number).randbytes(300_000).hex().encode())
    manifest, _ = take_snapshot(store, repository, "large")
    assert len(manifest.packs) >= 10
    take_snapshot(build_sample_store(pages=1, per_page=3), repository, "small", cluster_id="c2")
    return repository


@pytest.fixture
def target(s3: S3Server, proxy: Proxy) -> Repository:
    return open_repository(s3.address(os.urandom(8).hex(), proxy.endpoint), create=True)


def test_several_packs_are_uploaded_at_a_time(source: Repository, target: Repository, proxy: Proxy) -> None:
    proxy.connection_bytes_per_s = 1_000_000
    proxy.peak_requests = 0
    assert copy_snapshot(source, target, source.read_manifest("large"))
    assert 3 <= proxy.peak_requests <= MAX_PARALLEL_UPLOADS + 1
    proxy.connection_bytes_per_s = float("inf")
    verify_snapshot(target, "large")


def test_interrupted_copy_keeps_its_packs_although_a_collector_has_listed_them(
    source: Repository, target: Repository, proxy: Proxy
) -> None:
    manifest = source.read_manifest("large")
    with proxy.failing(Fault.UNAVAILABLE, "PUT", "/snapshots/"), pytest.raises(RepositoryUnusable):
        copy_snapshot(source, target, manifest)
    assert collect_garbage(target, clock_ms() - 2 * DAY_MS).waiting > len(manifest.packs)

    def collect_meanwhile(_done: int, _total: int) -> None:
        collect_garbage(target, clock_ms())

    assert copy_snapshot(source, target, manifest, collect_meanwhile)
    uploads = Counter(path for method, path in proxy.requests if method == "PUT" and "/packs/" in path)
    assert set(uploads.values()) == {1}
    verify_snapshot(target, "large")


@pytest.mark.parametrize("refused_id", ["large", "small"])
def test_refused_pack_stops_only_the_snapshots_that_need_it(
    source: Repository, target: Repository, proxy: Proxy, refused_id: str, capsys: pytest.CaptureFixture[str]
) -> None:
    name = storage.format_pack_name(source.read_manifest(refused_id).packs[-1].digest)
    with proxy.failing(Fault.DENIED, "PUT", name):
        assert run(["repository", "copy", source.location, target.location]) != 0
    assert name in capsys.readouterr().err
    assert target.list_snapshot_ids() == {"large", "small"} - {refused_id}


def test_failed_copy_leaves_the_lease_of_a_concurrent_copy(
    source: Repository, target: Repository, proxy: Proxy
) -> None:
    WriterRegistration(target, "small", clock_ms)
    concurrent_leases = list(target.objects.list_objects(storage.WRITERS))
    with proxy.failing(Fault.DENIED, "PUT", "/snapshots/"), pytest.raises(RepositoryUnusable):
        copy_snapshot(source, target, source.read_manifest("small"))
    assert list(target.objects.list_objects(storage.WRITERS)) == concurrent_leases


def test_slow_link_downloads_one_pack_at_a_time(
    source: Repository, target: Repository, proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = source.read_manifest("large")
    copy_snapshot(source, target, manifest)
    # At this rate, the link does not carry two packs within `in_flight_s`.
    set_store_timeouts(monkeypatch, in_flight_s=0.01)
    proxy.bytes_per_s = 3_000_000
    proxy.peak_requests = 0
    assert copy_snapshot(target, open_repository(tmp_path / "third", create=True), manifest)
    # Small objects wait for no pack, and the proxy may still count a request whose answer has just arrived.
    assert proxy.peak_requests < MAX_PARALLEL_UPLOADS - 1
