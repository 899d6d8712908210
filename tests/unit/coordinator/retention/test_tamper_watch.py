"""A coordinator reports the losses that its own retention rules do not explain, whatever is stored to excuse them."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from quiesce.errors import RepositoryChanged
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY
from quiesce.v1.policies_pb2 import RetentionRules
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from quiesce_coordinator.health.hidden_faults import HiddenFaultWatch
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.scheduling.policies import BackupPolicy, CopyState
from quiesce_coordinator.upkeep.pruner import Pruner
from quiesce_coordinator.upkeep.tamper_watch import TamperWatch
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.removal import pin_snapshot, remove_for_operator, unpin_snapshot
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.format_file import FormatFile, encode_format_file
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.manifest import Ancestor, DatabaseSummary, ManifestPosition, decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import make_context, make_draft
from tests.support.coordinator.specs import make_spec

# Noon, in UTC.
START_MS = 20_000 * DAY_MS + DAY_MS // 2


class WatchedRetention:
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
        self.conditions: list[Condition] = []
        hidden_faults = HiddenFaultWatch(self.context, interval_s=1, list_conditions=lambda: self.conditions)
        self.watch.listeners.append(hidden_faults.inspect_repository)
        self.pruner = Pruner(self.context, self._read_clock_ms, DAY_MS, lambda: None)
        self._reported_count = 0

    async def _read_clock_ms(self) -> int:
        return self.now_ms

    def publish(self, snapshot_id: str, day: float, location: str = "", **fields: Any) -> None:
        """Publish a snapshot that was taken `day` days after the start, and move the clock there if that is later."""
        location = location or self.main.location
        time_ms = START_MS + int(day * DAY_MS)
        self.now_ms = max(self.now_ms, time_ms)
        manifest = msgspec.structs.replace(
            decode_manifest(make_draft(location, snapshot_id, 2, 5)),
            log_position=ManifestPosition(1, 1 + int(day * 100), time_ms, 5),
            **{"ended_ms": time_ms, "policy": "nightly", "cluster_id": self.context.client.cluster_id} | fields,
        )
        open_repository(location).publish_manifest(manifest)

    async def change_policy(self, **fields: Any) -> None:
        """Replace these settings of the policy, and ignore the incident about a weaker policy."""
        spec = make_spec("nightly", every_ms=DAY_MS, **{"retention": RetentionRules(daily=3, minimum=1)} | fields)
        copies = tuple(CopyState(name, "copied", index=10**9) for name in spec.copy_to)
        await self.context.policies.update_policy("nightly", lambda policy: replace(policy, spec=spec, copies=copies))
        await self.context.policies.load_policies()
        self._reported_count = len(self.context.incidents.list_shown())

    def archive_until(self, day: float, gap: str = "") -> None:
        """Extend the archives of both repositories to `day` days after the start, and move the clock there."""
        self.now_ms = START_MS + int(day * DAY_MS)
        position = ChangePosition(1 + int(day * 100))
        for repository in (self.main, self.copy):
            archive = Archive(repository, self.context.client.cluster_id or "", lambda: self.now_ms)
            end = archive.read_end() or archive.start(position, self.now_ms)
            if gap:
                archive.append_gap(end, position, self.now_ms, gap)
            else:
                archive.append(end, [], position, self.now_ms)

    async def list_incidents_until(self, day: int) -> list[str]:
        """Let the watch read the repositories twice a day, while no backup is taken."""
        incidents = []
        while self.now_ms < START_MS + day * DAY_MS:
            self.now_ms += DAY_MS // 2
            incidents += await self.list_new_incidents()
        return incidents

    async def list_new_incidents(self) -> list[str]:
        """Let the watch read both repositories, and return what it has reported since the last call."""
        for repository in (self.main, self.copy):
            await self.watch.read_and_compare(repository.location)
        incidents = self.context.incidents.list_shown()[self._reported_count :]
        self._reported_count += len(incidents)
        return [f"{incident.summary} {incident.detail}" for incident in incidents]


@pytest.fixture
async def site(tmp_path: Path) -> WatchedRetention:
    """A site with the snapshots `day0` to `day2`, which the watch has seen."""
    site = WatchedRetention(tmp_path)
    spec = make_spec("nightly", every_ms=DAY_MS)
    spec.retention.CopyFrom(RetentionRules(daily=3, minimum=1))
    await site.context.policies.put(None, BackupPolicy.from_spec(spec, START_MS))
    for day in range(3):
        site.publish(f"day{day}", day)
    assert await site.list_new_incidents() == []
    return site


@pytest.mark.long
@pytest.mark.parametrize("backups_between_readings", [1, 2, 9])
async def test_retention_is_not_reported(site: WatchedRetention, backups_between_readings: int) -> None:
    for number in range(1, 19):
        site.publish(f"later{number}", 2 + number / 3)
        await site.pruner.apply_retention("nightly")
        if number % backups_between_readings == 0:
            assert await site.list_new_incidents() == []
    assert len(site.main.list_snapshot_ids()) == 3


async def test_deletion_with_a_tombstone_is_reported_once(site: WatchedRetention) -> None:
    site.publish("manual", 2.1, policy="")
    site.publish("foreign", 2.2, cluster_id="another")
    await site.list_new_incidents()
    for snapshot_id in ("day1", "manual", "foreign"):
        remove_for_operator(site.main, snapshot_id, force=True, now_ms=site.now_ms)
    [incident] = await site.list_new_incidents()
    assert incident.startswith("Repository default has lost 2 snapshots")
    assert incident.endswith(": day1, manual")
    assert await site.list_new_incidents() == []


async def test_overwritten_manifest_is_reported(site: WatchedRetention) -> None:
    site.main.objects.delete(storage.format_manifest_name("day1"))
    site.publish("day1", 1, cluster_name="forged")
    [incident] = await site.list_new_incidents()
    assert incident.endswith(": day1")


async def test_backdated_snapshots_do_not_excuse_the_loss_of_those_that_they_push_out(site: WatchedRetention) -> None:
    site.publish("forged0", 0.1)
    site.publish("forged1", 1.1)
    assert await site.list_new_incidents() == []
    assert (await site.pruner.apply_retention("nightly")).removed == ["day0", "day1"]
    [incident] = await site.list_new_incidents()
    assert incident.endswith(": day0, day1")


async def test_copy_that_arrives_late_may_replace_an_older_copy(site: WatchedRetention) -> None:
    site.publish("evening", 2.2)
    site.publish("day3", 3)
    for snapshot_id, day in (("day2", 2), ("day3", 3), ("evening", 2.2)):
        site.publish(snapshot_id, day, site.copy.location)
        await site.list_new_incidents()
    remove_for_operator(site.copy, "day2", force=True, now_ms=site.now_ms)
    assert await site.list_new_incidents() == []


async def test_removed_pin_is_reported_but_the_pin_of_a_reader_is_not(site: WatchedRetention) -> None:
    pin_snapshot(site.main, "day0", "audit", owner="ada", now_ms=site.now_ms)
    pin_snapshot(site.main, "day1", "restore", owner="reader", now_ms=site.now_ms, until_ms=site.now_ms + 1)
    await site.list_new_incidents()
    site.now_ms += 2
    unpin_snapshot(site.main, "day0")
    assert await site.list_new_incidents() == ["Repository default has lost the pins of 1 snapshot. day0"]


@pytest.mark.parametrize("is_seen_before_it_is_accepted", [False, True])
async def test_changed_repository_is_reported_once(site: WatchedRetention, is_seen_before_it_is_accepted: bool) -> None:
    handle = site.context.repositories.get("default")
    await handle.check_writable()
    site.main.objects.replace(storage.FORMAT, encode_format_file(FormatFile(Protection("replaced"))))
    for _ in range(2 if is_seen_before_it_is_accepted else 0):
        with pytest.raises(RepositoryChanged):
            await site.list_new_incidents()
    await handle.accept(Protection("replaced"))
    [incident] = await site.list_new_incidents()
    event = "does not have the expected protection" if is_seen_before_it_is_accepted else "has changed its protection"
    assert incident.startswith(f"Repository default {event}.")


async def test_forged_snapshot_that_is_the_newest_replaces_the_one_of_its_own_day_in_silence(
    site: WatchedRetention,
) -> None:
    """The security guide states this limit."""
    site.publish("forged", 2.1)
    assert (await site.pruner.apply_retention("nightly")).removed == ["day2"]
    assert await site.list_new_incidents() == []


@pytest.mark.long
async def test_production_policy_that_simply_runs_is_not_reported(site: WatchedRetention) -> None:
    retention = RetentionRules(daily=14, monthly=12)
    await site.change_policy(retention=retention, continuous_ms=7 * DAY_MS, copy_to=["offsite"])
    for day in range(3, 40):
        site.archive_until(day)
        site.publish(f"day{day}", day)
        assert await site.list_new_incidents() == []
        site.publish(f"day{day}", day, site.copy.location)
        site.archive_until(day + 0.5)
        await site.pruner.apply_retention("nightly")
        assert await site.list_new_incidents() == []
    for repository in (site.main, site.copy):
        assert len(repository.list_snapshot_ids()) == 14


@pytest.mark.extended
@pytest.mark.parametrize("daily", [1, 14])
async def test_retention_around_a_change_of_its_rules_is_not_reported(site: WatchedRetention, daily: int) -> None:
    site.publish("day3", 3)
    assert (await site.pruner.apply_retention("nightly")).removed == ["day0"]
    await site.change_policy(retention=RetentionRules(daily=daily, minimum=1))
    await site.pruner.apply_retention("nightly")
    assert await site.list_new_incidents() == []


@pytest.mark.extended
async def test_pin_that_a_second_loss_of_records_replaces_is_not_reported(site: WatchedRetention) -> None:
    await site.change_policy(copy_to=["offsite"])
    for day, records in enumerate([9000, 10, 9000, 9000, 10, 10, 10, 10], start=3):
        for repository in (site.main, site.copy):
            site.publish(f"day{day}", day, repository.location, databases=[DatabaseSummary("shop", 1, records, 0, 0)])
        await site.pruner.apply_retention("nightly")
        assert await site.list_new_incidents() == []
    assert site.copy.list_snapshot_ids() == {"day6", "day8", "day9", "day10"}

    unpin_snapshot(site.main, "day6")
    assert await site.list_new_incidents() == ["Repository default has lost the pins of 1 snapshot. day6"]


async def test_restored_cluster_reports_only_real_losses(
    site: WatchedRetention, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = site.context.client
    ancestors = [Ancestor(client.cluster_id or "", 201)]
    monkeypatch.setattr(type(client), "cluster_id", "restored", raising=False)
    monkeypatch.setitem(vars(client), "cluster_id", "restored")
    assert await site.list_new_incidents() == []

    site.publish("day3", 3, ancestors=ancestors)
    # Retention deletes the first snapshot if the ancestor has handed it over.
    for snapshot_id in ("day0", "day1"):
        remove_for_operator(site.main, snapshot_id, force=True, now_ms=site.now_ms)
    [incident] = await site.list_new_incidents()
    assert incident.endswith(": day1")


async def test_backups_that_stop_without_a_condition_are_reported_once(site: WatchedRetention) -> None:
    [incident] = await site.list_incidents_until(9)
    assert incident.startswith("Repository default no longer receives the snapshots of policy nightly.")


async def test_copies_that_stop_without_a_condition_are_reported_once(site: WatchedRetention) -> None:
    await site.change_policy(copy_to=["offsite"])
    incidents = []
    for day in range(3, 9):
        incidents += await site.list_incidents_until(day)
        site.publish(f"day{day}", day)
    [incident] = incidents
    assert incident.startswith("Repository offsite no longer receives the snapshots of policy nightly.")


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["condition", "pause", "standby"])
async def test_missing_backups_with_a_known_cause_are_not_reported(
    site: WatchedRetention, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if cause == "condition":
        site.conditions.append(Condition(ConditionKind.SNAPSHOT_TOO_OLD, "nightly", Severity.ERROR, "", ""))
    elif cause == "pause":
        await site.context.policies.update_policy("nightly", lambda policy: policy.pause(site.now_ms))
    else:
        state = Mock(role=CLUSTER_ROLE_STANDBY)
        monkeypatch.setattr(site.context.client.system, "read_state", AsyncMock(return_value=state))
    await site.change_policy(copy_to=["offsite"])
    assert await site.list_incidents_until(9) == []


async def test_gap_in_the_recovery_window_is_reported_once_if_no_condition_shows_it(site: WatchedRetention) -> None:
    await site.change_policy(continuous_ms=7 * DAY_MS)
    site.archive_until(2)
    site.archive_until(2.1)
    assert await site.list_new_incidents() == []

    site.archive_until(2.2, gap="the change log was trimmed")
    site.publish("day3", 3)
    site.conditions.append(Condition(ConditionKind.ARCHIVE_GAP, "nightly", Severity.ERROR, "", ""))
    incidents = []
    for tenth in range(1, 7):
        site.archive_until(3 + tenth / 10)
        incidents += await site.list_new_incidents()
        if tenth == 3:
            assert not incidents
            site.conditions.clear()
    [incident] = incidents
    assert "in the recovery window of policy nightly" in incident
