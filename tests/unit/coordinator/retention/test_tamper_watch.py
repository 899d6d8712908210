"""A coordinator reports the losses that its own retention rules do not explain, whatever is stored to excuse them."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from quiesce.errors import RepositoryChanged
from quiesce.text import DAY_MS
from quiesce.v1.policies_pb2 import RetentionRules
from quiesce_coordinator.policies.policies import BackupPolicy
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.upkeep.pruner import Pruner
from quiesce_coordinator.upkeep.tamper_watch import TamperWatch
from quiesce_core.repository import open_repository
from quiesce_core.repository.removal import pin_snapshot, remove_for_operator, unpin_snapshot
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.format_file import FormatFile, encode_format_file
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.manifest import ManifestPosition, decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import make_context, make_draft
from tests.support.coordinator.specs import make_spec

# Noon, in UTC.
START_MS = 20_000 * DAY_MS + DAY_MS // 2


class Site:
    """A watch and the real retention of the policy `nightly`, which keeps three daily snapshots."""

    def __init__(self, directory: Path) -> None:
        self.now_ms = START_MS
        self.main = open_repository(directory / "main", create=True)
        self.copy = open_repository(directory / "copy", create=True)
        cluster = InProcessCluster()
        locations = {"default": self.main.location, "offsite": self.copy.location}
        repositories = Repositories(cluster.async_client, locations, list_authority_fingerprints=list)
        self.context = make_context(cluster, repositories, lambda: self.now_ms)
        self.watch = TamperWatch(self.context, interval_s=1)
        self.pruner = Pruner(self.context, self._read_clock_ms, DAY_MS, lambda: None)
        self._reported_count = 0

    async def _read_clock_ms(self) -> int:
        return self.now_ms

    def publish(self, snapshot_id: str, day: float, location: str = "", **fields: str) -> None:
        """Publish a snapshot that was taken `day` days after the start, and move the clock there if that is later."""
        location = location or self.main.location
        time_ms = START_MS + int(day * DAY_MS)
        self.now_ms = max(self.now_ms, time_ms)
        manifest = msgspec.structs.replace(
            decode_manifest(make_draft(location, snapshot_id, 2, 5)),
            log_position=ManifestPosition(1, 1 + int(day * 100), time_ms, 5),
            **{"policy": "nightly", "cluster_id": self.context.client.cluster_id} | fields,
        )
        open_repository(location).publish_manifest(manifest)

    async def list_new_incidents(self) -> list[str]:
        """Let the watch read both repositories, and return what it has reported since the last call."""
        for repository in (self.main, self.copy):
            await self.watch.read_and_compare(repository.location)
        incidents = self.context.incidents.list_shown()[self._reported_count :]
        self._reported_count += len(incidents)
        return [f"{incident.summary} {incident.detail}" for incident in incidents]


@pytest.fixture
async def site(tmp_path: Path) -> Site:
    """A site with the snapshots `day0` to `day2`, which the watch has seen."""
    site = Site(tmp_path)
    spec = make_spec("nightly", every_ms=DAY_MS)
    spec.retention.CopyFrom(RetentionRules(daily=3, minimum=1))
    await site.context.policies.put(None, BackupPolicy.from_spec(spec, START_MS))
    for day in range(3):
        site.publish(f"day{day}", day)
    assert await site.list_new_incidents() == []
    return site


@pytest.mark.parametrize("backups_between_readings", [1, 2, 9])
async def test_retention_is_not_reported(site: Site, backups_between_readings: int) -> None:
    for number in range(1, 19):
        site.publish(f"later{number}", 2 + number / 3)
        await site.pruner.apply_retention("nightly")
        if number % backups_between_readings == 0:
            assert await site.list_new_incidents() == []
    assert len(site.main.list_snapshot_ids()) == 3


async def test_deletion_with_a_tombstone_is_reported_once(site: Site) -> None:
    site.publish("manual", 2.1, policy="")
    site.publish("foreign", 2.2, cluster_id="another")
    await site.list_new_incidents()
    for snapshot_id in ("day1", "manual", "foreign"):
        remove_for_operator(site.main, snapshot_id, force=True, now_ms=site.now_ms)
    [incident] = await site.list_new_incidents()
    assert incident.startswith("Repository default has lost 2 snapshots")
    assert incident.endswith(": day1, manual")
    assert await site.list_new_incidents() == []


async def test_overwritten_manifest_is_reported(site: Site) -> None:
    site.main.objects.delete(storage.format_manifest_name("day1"))
    site.publish("day1", 1, cluster_name="forged")
    [incident] = await site.list_new_incidents()
    assert incident.endswith(": day1")


async def test_backdated_snapshots_do_not_excuse_the_loss_of_those_that_they_push_out(site: Site) -> None:
    site.publish("forged0", 0.1)
    site.publish("forged1", 1.1)
    assert await site.list_new_incidents() == []
    assert (await site.pruner.apply_retention("nightly")).removed == ["day0", "day1"]
    [incident] = await site.list_new_incidents()
    assert incident.endswith(": day0, day1")


async def test_copy_that_arrives_late_may_replace_an_older_copy(site: Site) -> None:
    site.publish("evening", 2.2)
    site.publish("day3", 3)
    for snapshot_id, day in (("day2", 2), ("day3", 3), ("evening", 2.2)):
        site.publish(snapshot_id, day, site.copy.location)
        await site.list_new_incidents()
    remove_for_operator(site.copy, "day2", force=True, now_ms=site.now_ms)
    assert await site.list_new_incidents() == []


async def test_removed_pin_is_reported_but_the_pin_of_a_reader_is_not(site: Site) -> None:
    pin_snapshot(site.main, "day0", "audit", owner="ada", now_ms=site.now_ms)
    pin_snapshot(site.main, "day1", "restore", owner="reader", now_ms=site.now_ms, until_ms=site.now_ms + 1)
    await site.list_new_incidents()
    site.now_ms += 2
    unpin_snapshot(site.main, "day0")
    assert await site.list_new_incidents() == ["Repository default has lost the pins of 1 snapshot. day0"]


@pytest.mark.parametrize("is_seen_before_it_is_accepted", [False, True])
async def test_changed_repository_is_reported_once(site: Site, is_seen_before_it_is_accepted: bool) -> None:
    handle = site.context.get_repository("default")
    await handle.check_writable()
    site.main.objects.replace(storage.FORMAT, encode_format_file(FormatFile(Protection("replaced"))))
    for _ in range(2 if is_seen_before_it_is_accepted else 0):
        with pytest.raises(RepositoryChanged):
            await site.list_new_incidents()
    await handle.accept(Protection("replaced"))
    [incident] = await site.list_new_incidents()
    assert incident.startswith("Repository default has changed its protection.")
