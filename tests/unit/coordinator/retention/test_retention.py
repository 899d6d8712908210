"""Retention with its client: the cluster in one process, a real repository, a clock that the test moves."""

import asyncio
import contextlib
import errno
import os
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from unittest import mock
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.client import AsyncCoordinator
from quiesce.client.coordinator.policies import AsyncRetention
from quiesce.limits import COPY_WAIT_DAYS
from quiesce.rpc.conversion import to_protos
from quiesce.text import DAY_MS
from quiesce.v1 import retention_pb2_grpc, snapshots_pb2_grpc
from quiesce_coordinator.api.snapshots import RetentionService
from quiesce_coordinator.scheduling.policies import BackupPolicy, CopyState, PolicyRuns, RunKind
from quiesce_coordinator.scheduling.retention import RetentionCandidate, plan_retention
from quiesce_coordinator.scheduling.timetable import Timetable
from quiesce_coordinator.upkeep.pruner import CopyConstraints, SnapshotOwner, StillRetained, remove_expired_snapshot
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.removal import pin_snapshot, pin_while_reading
from quiesce_core.snapshot.manifest import decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.cluster.network import MemoryServer
from tests.support.coordinator.parts import make_snapshots_service, new_repository
from tests.support.coordinator.retention import HOUR, START, Coordinator, add_second_site
from tests.support.coordinator.specs import make_rules, make_spec


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[tuple[Coordinator, AsyncRetention]]:
    coordinator = Coordinator(InProcessCluster(), new_repository(tmp_path))
    server = MemoryServer()
    retention_pb2_grpc.add_RetentionServicer_to_server(
        RetentionService(pruner=coordinator.keeper, policies=coordinator.policies), server.grpc
    )
    service = make_snapshots_service(coordinator.keeper, coordinator.repository, lambda: coordinator.time_ms)
    snapshots_pb2_grpc.add_SnapshotsServicer_to_server(service, server.grpc)
    async with AsyncCoordinator(server.address) as client:
        coordinator.snapshots = client.snapshots
        yield coordinator, client.retention
    server.close()


async def test_retention_deletes_only_expired_snapshots_of_policy(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, client = running
    await coordinator.add(keep_last=2)
    for number in range(5):
        coordinator.snapshot(f"s{number}", START + number * HOUR)
    coordinator.snapshot("by-hand", START, policy="")
    coordinator.snapshot("elsewhere", START, cluster_id="other")
    await coordinator.snapshots.pin("s1", "the auditors look at it", by="ann")

    snapshots = coordinator.snapshots
    planned = to_protos(await client.plan("nightly"))
    assert [(one.snapshot_id, one.keep) for one in planned] == [
        ("s4", True), ("s3", True), ("s2", False), ("s1", True), ("s0", False),
    ]  # fmt: skip
    # The next backup takes the place of s3.
    coordinator.time_ms += DAY_MS
    planned = to_protos(await client.plan("nightly", after_next_run=True))
    assert [one.snapshot_id for one in planned if not one.keep] == ["s3", "s2", "s0"]
    assert len(coordinator.snapshot_ids()) == 7, "a plan removes nothing"
    assert list((await snapshots.explain("s3")).proto.decision.reasons) == ["last 2 of 2"]
    assert list((await snapshots.explain("s1")).proto.decision.reasons) == ["pinned: the auditors look at it (ann)"]
    assert not (await snapshots.explain("s0")).proto.decision.keep
    assert "only be deleted manually" in (await snapshots.explain("by-hand")).proto.decision.reasons[0]
    assert "another cluster" in (await snapshots.explain("elsewhere")).proto.decision.reasons[0]

    applied = await client.apply("nightly")
    assert list(applied.removed) == ["s0", "s2"]
    assert sorted(coordinator.snapshot_ids()) == ["by-hand", "elsewhere", "s1", "s3", "s4"]
    assert [text for text in await coordinator.events() if "deleted" in text] == [
        "snapshot s0 deleted: no rule keeps it",
        "snapshot s2 deleted: no rule keeps it",
    ]
    assert not (await client.apply("nightly")).removed
    assert (await coordinator.snapshots.unpin("s1")).pins == 1
    assert list((await client.apply("nightly")).removed) == ["s1"]


async def test_failing_repository_does_not_block_retention_in_others(
    running: tuple[Coordinator, AsyncRetention], tmp_path: Path
) -> None:
    coordinator, client = running
    (tmp_path / "off-site").mkdir()
    second = new_repository(tmp_path / "off-site")
    spec = make_spec("nightly", every_ms=HOUR, retention={"keep_last": 1}, copy_to=["/nowhere", second, "/new"])
    # Nothing was copied to the last one yet, so nothing is missing there.
    states = (CopyState("/nowhere", "far2", START), CopyState(second, "far2", START), CopyState("/new", "", START))
    await coordinator.policies.put(None, replace(BackupPolicy.from_spec(spec, START), copies=states))
    for number in range(3):
        coordinator.snapshot(f"near{number}", START + number * HOUR)
        coordinator.snapshot(f"far{number}", START + number * HOUR, repository=second)
    with pytest.raises(errors.QuiesceError, match="/nowhere"):
        await client.apply("nightly")
    assert coordinator.snapshot_ids() == ["near2"]
    assert [one.snapshot_id for one in open_repository(second).list_snapshots()] == ["far2"]
    await coordinator.policies.update_policy("nightly", lambda old: old.with_runs(RunKind.BACKUP, last_success_ms=1))
    for failures in (1, 2):
        await coordinator.run_due_retention()
        [(key, result)] = (await coordinator.queue.load_results()).failed
        assert (key.repository, result.failures) == ("/nowhere", failures), "it is tried again"
        coordinator.time_ms += 60_000


async def test_a_manual_run_deletes_no_scheduled_snapshot(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, client = running
    await coordinator.add(keep_last=1, daily=14)
    coordinator.snapshot("good", START + HOUR)
    coordinator.snapshot("after-the-mistake", START + 2 * HOUR, manual_run=True)
    assert not (await client.apply("nightly")).removed


async def test_retention_waits_for_a_copy(running: tuple[Coordinator, AsyncRetention], tmp_path: Path) -> None:
    coordinator, client = running
    offsite = await add_second_site(coordinator, tmp_path)
    assert (await client.apply("nightly")).removed == ["s0"]
    assert "until it is copied" in (await coordinator.snapshots.explain("s1")).proto.decision.reasons[0]
    await coordinator.run_due_retention()
    done = CopyState(offsite, "s2", (START + 2 * HOUR) // 1_000)
    await coordinator.policies.update_policy("nightly", lambda policy: policy.with_copy_state(done))
    await coordinator.run_due_retention()
    assert coordinator.snapshot_ids() == ["s2"]


async def test_retention_stops_waiting_for_an_overdue_copy(
    running: tuple[Coordinator, AsyncRetention], tmp_path: Path
) -> None:
    coordinator, client = running
    await add_second_site(coordinator, tmp_path)
    coordinator.time_ms = START + HOUR + COPY_WAIT_DAYS * DAY_MS - 1
    assert (await client.apply("nightly")).removed == ["s0"]
    coordinator.time_ms += 1
    assert (await client.apply("nightly")).removed == ["s1"]
    assert "was not complete after 7 days" in (await coordinator.events())[-1]


async def test_a_pin_keeps_the_copy_too(running: tuple[Coordinator, AsyncRetention], tmp_path: Path) -> None:
    coordinator, client = running
    offsite = await add_second_site(coordinator, tmp_path)
    coordinator.snapshot("s2", START + 2 * HOUR, repository=offsite)
    await coordinator.snapshots.pin("s0", "before the mistake")
    assert not (await client.apply("nightly")).removed
    await coordinator.snapshots.unpin("s0")
    await client.apply("nightly")
    assert open_repository(offsite).list_snapshot_ids() == {"s2"}


@pytest.mark.parametrize("is_pinned_directly", [False, True])
async def test_a_copy_stays_pinned_after_the_first_repository_is_lost(
    running: tuple[Coordinator, AsyncRetention], tmp_path: Path, is_pinned_directly: bool
) -> None:
    coordinator, client = running
    offsite = await add_second_site(coordinator, tmp_path)
    coordinator.snapshot("s2", START + 2 * HOUR, repository=offsite)
    if is_pinned_directly:
        pin_snapshot(open_repository(coordinator.repository), "s0", "legal hold", owner="ann", now_ms=START)
        await client.apply("nightly")
    else:
        await coordinator.snapshots.pin("s0", "legal hold")
    shutil.rmtree(coordinator.repository)
    open_repository(coordinator.repository, create=True)
    await client.apply("nightly")
    assert open_repository(offsite).list_snapshot_ids() == {"s0", "s2"}
    with pytest.raises(errors.SnapshotPinned, match="legal hold"):
        await coordinator.snapshots.delete("s0", repository=offsite)
    assert (await coordinator.snapshots.unpin("s0", repository=offsite)).pins == 1
    assert (await client.apply("nightly")).removed == ["s0"]


async def test_a_coordinator_clock_that_is_ahead_ages_no_snapshot(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, client = running
    await coordinator.add(within_ms=2 * HOUR)
    for number in range(3):
        coordinator.snapshot(f"s{number}", START + number * HOUR)
    coordinator.cluster_time_ms = START + 2 * HOUR
    coordinator.time_ms = START + 400 * DAY_MS
    assert (await client.apply("nightly")).removed == ["s0"]


@pytest.mark.extended
async def test_a_long_plan_reads_each_manifest_a_few_times(
    running: tuple[Coordinator, AsyncRetention], monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator, client = running
    await coordinator.add(keep_last=1)
    for number in range(30):
        coordinator.snapshot(f"s{number}", START + number * HOUR)
    # A file that has just been written has no version yet, and is not cached.
    objects = open_repository(coordinator.repository).objects
    await async_until(lambda: all(info.version for info in objects.list_objects("snapshots")))
    read_manifest = Repository.read_manifest
    reads = []
    monkeypatch.setattr(Repository, "read_manifest", lambda *given: reads.append(given) or read_manifest(*given))
    assert len((await client.apply("nightly")).removed) == 29
    assert len(reads) < 5 * 30


async def test_prune_fails_if_the_repository_has_no_space_for_its_notes(
    running: tuple[Coordinator, AsyncRetention], monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator, client = running
    await coordinator.add(keep_last=1)
    for number in range(2):
        coordinator.snapshot(f"s{number}", START + number * HOUR)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", mock.Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        with pytest.raises(errors.RepositoryFull):
            await client.apply("nightly")
    assert list((await client.apply("nightly")).removed) == ["s0"]


async def test_manual_snapshot_deletion(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, _ = running
    await coordinator.add(keep_last=2)
    for number in range(3):
        coordinator.snapshot(f"s{number}", START + number)
    with pytest.raises(errors.UnknownSnapshot):
        await coordinator.snapshots.delete("s9")
    await coordinator.snapshots.pin("s0", "kept")
    with pytest.raises(errors.SnapshotPinned, match="kept"):
        await coordinator.snapshots.delete("s0", force=True)
    await coordinator.snapshots.unpin("s0")
    await coordinator.snapshots.delete("s0")
    await coordinator.snapshots.delete("s1")
    with pytest.raises(errors.LastSnapshot, match="nightly"):
        await coordinator.snapshots.delete("s2")
    assert coordinator.snapshot_ids() == ["s2"]
    await coordinator.snapshots.delete("s2", force=True)
    assert coordinator.snapshot_ids() == []


async def test_the_last_snapshot_of_all_databases_stays(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, client = running
    await coordinator.add(keep_last=1)
    coordinator.snapshot("all", START)
    for number in range(2):
        coordinator.snapshot(f"some{number}", START + 1 + number, complete=False)
    with pytest.raises(errors.LastSnapshot, match="nightly"):
        await coordinator.snapshots.delete("all")
    assert (await client.apply("nightly")).removed == ["some0"]
    with pytest.raises(errors.UnknownSnapshot):
        await coordinator.snapshots.unpin("latest")


async def test_pin_of_latest_means_the_own_cluster(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, _ = running
    coordinator.snapshot("own", START)
    coordinator.snapshot("other", START + HOUR, cluster_id="c2")
    assert await coordinator.snapshots.pin("latest", "before the migration") == "own"
    assert await coordinator.snapshots.find_id("latest") == "own"


async def test_a_snapshot_that_is_being_read_stays(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, _ = running
    coordinator.snapshot("s0", START, policy="")
    repository = open_repository(coordinator.repository)
    with pin_while_reading(
        repository, "s0", "a restore", on_pin_failure=pytest.fail, clock=lambda: coordinator.time_ms
    ):
        with pytest.raises(errors.SnapshotPinned, match="a restore"):
            await coordinator.snapshots.delete("s0", force=True)
        # Unpinning does not remove a reader's pin.
        assert (await coordinator.snapshots.unpin("s0")).pins == 0
        with pytest.raises(errors.SnapshotPinned):
            await coordinator.snapshots.delete("s0", force=True)
    await coordinator.snapshots.delete("s0", force=True)


async def test_damaged_snapshot_counts_for_no_rule(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, client = running
    await coordinator.add(keep_last=1)
    coordinator.snapshot("good", START)
    coordinator.snapshot("bad", START + HOUR)
    path = Path(coordinator.repository) / "snapshots" / "bad.manifest"
    manifest = decode_manifest(path.read_bytes())
    path.unlink()
    gone = msgspec.structs.replace(manifest, table=msgspec.structs.replace(manifest.table, digest="ab" * 32))
    with pytest.raises(errors.SnapshotObjectGone):
        open_repository(coordinator.repository).publish_manifest(gone)
    from quiesce_core.snapshot.manifest import encode_manifest

    path.write_bytes(encode_manifest(gone))
    assert not (await client.apply("nightly")).removed
    assert sorted(coordinator.snapshot_ids()) == ["bad", "good"]
    with pytest.raises(errors.LastSnapshot):
        await coordinator.snapshots.delete("good")
    await coordinator.snapshots.delete("bad")


async def test_snapshot_retained_since_plan_is_not_deleted(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, client = running
    await coordinator.add(keep_last=1)
    coordinator.snapshot("old", START)
    coordinator.snapshot("new", START + HOUR)
    assert not (await client.plan("nightly"))[-1].keep
    await coordinator.snapshots.delete("new")
    owner = SnapshotOwner("c1", make_rules(keep_last=1))
    with pytest.raises(StillRetained, match="last 1 of 1"):
        remove_expired_snapshot(
            open_repository(coordinator.repository), owner, CopyConstraints(), "old", ["new"], START
        )
    assert coordinator.snapshot_ids() == ["old"]


async def test_retention_runs_after_each_success_and_daily(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, _ = running
    await coordinator.add(keep_last=1)
    await coordinator.add("all")
    task = asyncio.create_task(coordinator.queue.run([coordinator.keeper.plan]))
    try:
        coordinator.snapshot("s0", START)
        coordinator.snapshot("s1", START + 1)
        coordinator.snapshot("a0", START, policy="all")
        coordinator.snapshot("a1", START + 1, policy="all")
        coordinator.time_ms += DAY_MS
        coordinator.policies.changed.notify()
        await async_until(lambda: sorted(coordinator.snapshot_ids()) == ["a0", "a1", "s1"])
        coordinator.snapshot("s2", START + 2)
        coordinator.policies.changed.notify()
        await asyncio.sleep(0.2)
        assert "s1" in coordinator.snapshot_ids(), "nothing was due"
        await coordinator.policies.update_policy(
            "nightly", lambda one: one.with_runs(RunKind.BACKUP, last_success_ms=coordinator.time_ms + 1)
        )
        coordinator.policies.changed.notify()
        await async_until(lambda: "s1" not in coordinator.snapshot_ids())
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


def list_files(directory: str) -> set[Path]:
    return set(Path(directory).rglob("*"))


async def test_a_paused_policy_removes_nothing(running: tuple[Coordinator, AsyncRetention], tmp_path: Path) -> None:
    coordinator, _ = running
    elsewhere = new_repository(tmp_path / "elsewhere")
    spec = make_spec("nightly", every_ms=HOUR, retention={"keep_last": 1}, repository=elsewhere)
    paused = Timetable(decided_ms=START, paused=True)
    await coordinator.policies.put(None, BackupPolicy(spec, PolicyRuns(paused)))
    for number in range(3):
        coordinator.snapshot(f"s{number}", START + number, repository=elsewhere)
    before = list_files(elsewhere)
    coordinator.time_ms += 3 * DAY_MS
    await coordinator.run_due_retention()
    assert list_files(elsewhere) == before
    await coordinator.policies.update_policy(
        "nightly", lambda policy: policy.with_runs(RunKind.BACKUP, table=paused.resume(START))
    )
    await coordinator.run_due_retention()
    assert [one.snapshot_id for one in open_repository(elsewhere).list_snapshots()] == ["s2"]


async def test_garbage_is_kept_for_grace_period(running: tuple[Coordinator, AsyncRetention]) -> None:
    coordinator, client = running
    coordinator.snapshot("s0", START, policy="")
    await coordinator.snapshots.delete("s0", force=True)
    found = (await client.collect(dry_run=True)).proto
    assert (found.removed, found.waiting) == (0, 1)
    assert (await client.collect()).waiting == 1
    coordinator.time_ms += DAY_MS - 1
    assert (await client.collect()).removed == 0
    coordinator.time_ms += 1
    found = (await client.collect()).proto
    assert (found.removed, found.waiting) == (1, 0)
    assert not list((Path(coordinator.repository) / "tables").rglob("*.table"))


DAY = 24 * HOUR
NOW = int(datetime(2026, 11, 23, 12, tzinfo=ZoneInfo("UTC")).timestamp() * 1000)


def make_regular_snapshots(step_ms: int, count: int) -> list[RetentionCandidate]:
    """The newest is named 0."""
    return [RetentionCandidate(str(n), NOW - n * step_ms) for n in range(count)]


def plan_kept_ids(snapshots, rules, pins=None) -> set[str]:
    return {one.snapshot_id for one in plan_retention(snapshots, rules, pins or {}, NOW) if one.keep}


def test_keep_last_keeps_newest_snapshots():
    assert plan_kept_ids(make_regular_snapshots(HOUR, 10), make_rules(keep_last=3)) == {"0", "1", "2"}


def test_the_last_snapshot_of_each_day_stays():
    # It is noon, and the last snapshot of each earlier day is from 23:00: 13 and 37 hours ago.
    assert plan_kept_ids(make_regular_snapshots(HOUR, 100), make_rules(daily=3)) == {"0", "13", "37"}


def test_snapshots_of_one_database_do_not_replace_those_of_all() -> None:
    some = frozenset({"shop"})
    two = frozenset({"shop", "crm"})
    snapshots = [
        RetentionCandidate("4", NOW, databases=some),
        RetentionCandidate("3", NOW - HOUR, databases=some),
        RetentionCandidate("2", NOW - 2 * HOUR, databases=two),
        RetentionCandidate("1", NOW - 3 * HOUR),
        RetentionCandidate("0", NOW - 4 * HOUR),
    ]
    assert plan_kept_ids(snapshots, make_rules(keep_last=1)) == {"4", "2", "1"}
    # A snapshot of all databases supersedes partial snapshots.
    assert plan_kept_ids([RetentionCandidate("new", NOW + 1), *snapshots], make_rules(keep_last=1)) == {"new"}
    verified = [*snapshots[:4], RetentionCandidate("0", NOW - 4 * HOUR, verified_ms=1)]
    assert plan_kept_ids(verified, make_rules(keep_last=1)) == {"4", "2", "1", "0"}


def test_days_without_a_snapshot_do_not_count():
    snapshots = [
        RetentionCandidate("new", NOW),
        RetentionCandidate("old", NOW - 400 * DAY),
        RetentionCandidate("older", NOW - 800 * DAY),
    ]
    assert plan_kept_ids(snapshots, make_rules(daily=2)) == {"new", "old"}


def test_periods_use_policy_time_zone():
    at = [int(datetime(2026, 5, 1, hour, tzinfo=ZoneInfo("UTC")).timestamp() * 1000) for hour in (21, 23)]
    snapshots = [RetentionCandidate("evening", at[0]), RetentionCandidate("night", at[1])]
    assert plan_kept_ids(snapshots, make_rules(daily=5)) == {"night"}
    assert plan_kept_ids(snapshots, make_rules(daily=5, zone="Europe/Berlin")) == {"evening", "night"}


def test_weeks_are_those_of_the_iso_calendar():
    # A Sunday, and the Monday after it, around a new year.
    sunday = int(datetime(2021, 1, 3, 1, tzinfo=ZoneInfo("UTC")).timestamp() * 1000)
    snapshots = [
        RetentionCandidate("friday", sunday - 2 * DAY),
        RetentionCandidate("sunday", sunday),
        RetentionCandidate("monday", sunday + DAY),
    ]
    assert plan_kept_ids(snapshots, make_rules(weekly=5)) == {"sunday", "monday"}


def test_repeated_dst_hour_counts_as_two_periods():
    first = int(datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin")).timestamp() * 1000)
    snapshots = [RetentionCandidate("summer", first), RetentionCandidate("winter", first + HOUR)]
    assert plan_kept_ids(snapshots, make_rules(hourly=5, zone="Europe/Berlin")) == {"summer", "winter"}


def test_keep_within_keeps_recent_and_future_snapshots():
    snapshots = [RetentionCandidate("future", NOW + DAY), *make_regular_snapshots(HOUR, 10)]
    assert plan_kept_ids(snapshots, make_rules(within_ms=3 * HOUR)) == {"future", "0", "1", "2"}


def test_a_snapshot_from_the_future_stays_and_replaces_none():
    snapshots = [RetentionCandidate("future", NOW + 400 * DAY), *make_regular_snapshots(DAY, 3)]
    assert (
        plan_kept_ids(snapshots, make_rules(keep_last=1))
        == plan_kept_ids(snapshots, make_rules(daily=1))
        == {"future", "0"}
    )


def test_the_last_snapshot_of_the_log_stays_if_the_clocks_were_behind():
    snapshots = [
        RetentionCandidate("newest", NOW - 400 * DAY, log_index=9),
        RetentionCandidate("b", NOW, log_index=8),
        RetentionCandidate("a", NOW - DAY, log_index=7),
    ]
    assert (
        plan_kept_ids(snapshots, make_rules(keep_last=1))
        == plan_kept_ids(snapshots, make_rules(within_ms=HOUR))
        == {"newest", "b"}
    )


def test_manual_runs_stay_until_the_next_scheduled_backup():
    snapshots = [
        RetentionCandidate("good", NOW - 2 * HOUR, manual=True),
        RetentionCandidate("bad", NOW - HOUR, manual=True),
    ]
    assert plan_kept_ids(snapshots, make_rules(daily=14)) == {"good", "bad"}
    assert plan_kept_ids([*snapshots, RetentionCandidate("scheduled", NOW)], make_rules(daily=14)) == {"scheduled"}
    assert plan_kept_ids(snapshots, make_rules(keep_last=1)) == {"bad"}


def test_pin_keeps_snapshot_with_reason():
    decisions = plan_retention(
        make_regular_snapshots(HOUR, 5), make_rules(keep_last=1), {"4": "before the migration"}, NOW
    )
    assert decisions[4].keep
    assert decisions[4].reasons == ["pinned: before the migration"]
    assert decisions[3].reasons == ["no retention rule keeps it"]


def test_decision_lists_all_reasons():
    (first, *_) = plan_retention(make_regular_snapshots(DAY, 3), make_rules(keep_last=1, daily=2, monthly=1), {}, NOW)
    assert first.reasons == ["last 1 of 1", "daily 1 of 2", "monthly 1 of 1"]


def test_no_rules_keep_all_snapshots():
    assert len(plan_kept_ids(make_regular_snapshots(DAY, 50), make_rules())) == 50


def test_minimum_is_kept_even_if_all_are_old():
    old = [RetentionCandidate(str(n), NOW - 1000 * DAY - n) for n in range(5)]
    assert plan_kept_ids(old, make_rules(within_ms=DAY, minimum=2)) == {"0", "1"}


def test_the_newest_verified_snapshot_stays():
    snapshots = [
        RetentionCandidate("new", NOW),
        RetentionCandidate("proven", NOW - 9 * DAY, NOW),
        RetentionCandidate("long proven", NOW - 99 * DAY, NOW),
    ]
    assert plan_kept_ids(snapshots, make_rules(keep_last=1)) == {"new", "proven"}


def test_incomplete_snapshot_is_kept_and_displaces_none():
    snapshots = [RetentionCandidate("bad", NOW, intact=False), *make_regular_snapshots(HOUR, 3)]
    decisions = {one.snapshot_id: one for one in plan_retention(snapshots, make_rules(keep_last=1), {}, NOW + 1)}
    assert {name for name, one in decisions.items() if one.keep} == {"bad", "0"}
    assert decisions["bad"].reasons[0].startswith("it is damaged")


counts = st.integers(0, 5)
rules = st.builds(
    make_rules, keep_last=counts, hourly=counts, daily=counts, weekly=counts, monthly=counts, yearly=counts,
    within_ms=st.integers(0, 40 * DAY), minimum=st.integers(1, 4), zone=st.sampled_from(["UTC", "Europe/Berlin"]),
)  # fmt: skip
moments = st.lists(st.integers(NOW - 900 * DAY, NOW), max_size=60, unique=True)


@given(moments, moments, rules)
def test_manual_runs_change_no_decision_about_scheduled_snapshots(scheduled_at, manual_at, promised):
    scheduled = [RetentionCandidate(f"s{n}", moment, verified_ms=n % 3) for n, moment in enumerate(scheduled_at)]
    manual = [RetentionCandidate(f"m{n}", moment, verified_ms=n % 3, manual=True) for n, moment in enumerate(manual_at)]
    stay = plan_kept_ids([*scheduled, *manual], promised)
    assert {snapshot_id for snapshot_id in stay if snapshot_id.startswith("s")} == plan_kept_ids(scheduled, promised)


@given(moments, rules, st.data())
def test_removing_expired_snapshots_changes_no_other_decision(at, promised, data):
    """This makes a crash between two deletions safe, because a new plan keeps the same snapshots."""
    snapshots = [RetentionCandidate(str(n), moment, manual=n % 3 == 0) for n, moment in enumerate(at)]
    before = plan_kept_ids(snapshots, promised)
    gone = (
        data.draw(st.sets(st.sampled_from(sorted({one.snapshot_id for one in snapshots} - before))))
        if len(before) < len(at)
        else set()
    )
    assert plan_kept_ids([one for one in snapshots if one.snapshot_id not in gone], promised) == before


@given(moments, rules, st.integers(1, 30 * DAY))
def test_expired_snapshot_is_not_needed_by_later_plan(at, promised, later_ms):
    """Applying retention early never deletes a snapshot that a later plan would keep."""
    snapshots = [RetentionCandidate(str(n), moment) for n, moment in enumerate(at)]
    now_kept = {one.snapshot_id for one in plan_retention(snapshots, promised, {}, NOW) if one.keep}
    alone = {one.snapshot_id for one in plan_retention(snapshots, promised, {}, NOW + later_ms) if one.keep}
    assert alone <= now_kept
