"""The recovery window raises an alarm for real losses only: not for other policies' snapshots, and not for stops."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from dev.harness.archives import START_MS, make_change, publish_empty_snapshot, read_timeline, write_archive
from quiesce.errors import OutsideRecoveryWindow
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import Change, LogEvent
from quiesce.v1.conditions_pb2 import ArchiveStatus
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_coordinator.upkeep.pruner import CopyConstraints, SnapshotOwner, plan_repository_retention
from quiesce_coordinator.upkeep.window import WindowRequirement, WindowState, assess_window, explain_needed_snapshot
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_core.snapshot.manifest import Ancestor, Takeover
from tests.support.coordinator.specs import make_rules

HOUR_MS = 3_600_000
OWNER = SnapshotOwner("c1", make_rules(keep_last=1, continuous_ms=HOUR_MS))
REQUIREMENT = WindowRequirement(window_ms=HOUR_MS, policy="nightly", is_owned=OWNER.owns_snapshot)
# Log index N is N seconds after START_MS. The cluster is down for more than an hour between these two entries.
BEFORE_STOP = 10
AFTER_STOP = 5_000
DURING_STOP = RecoveryTarget(time_ms=START_MS + 2_000_000)


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return open_repository(str(tmp_path / "backups"), create=True)


def archive_changes(repository: Repository, cluster_id: str, indexes: Sequence[int]) -> Archive:
    return write_archive(repository, cluster_id, [make_change(index) for index in indexes])


def assess(archive: Archive, previous: WindowState | None = None) -> WindowState:
    return assess_window(previous or WindowState("", 0), read_timeline(archive), REQUIREMENT)


def delete(repository: Repository, snapshot_id: str) -> None:
    assert remove_snapshot(repository, snapshot_id, lambda _: None, now_ms=START_MS)


@pytest.mark.parametrize("other_policy", ["hourly", ""])
def test_only_the_loss_of_the_policys_own_snapshot_raises_an_alarm(repository: Repository, other_policy: str) -> None:
    archive = archive_changes(repository, "c1", range(1, 31))
    for index, policy in ((2, other_policy), (10, "nightly"), (20, "nightly")):
        publish_empty_snapshot(repository, "c1", index, policy=policy)
    window = assess(archive)

    delete(repository, "c1-2")
    window = assess(archive, window)
    assert (window.gap, window.loss, window.needs_snapshot) == (None, None, False)

    delete(repository, "c1-10")
    loss = assess(archive, window).loss
    assert loss is not None
    assert (loss.start_ms, loss.end_ms) == (START_MS + 10_000, START_MS + 20_000)


def test_protection_begins_with_the_policys_own_snapshot(repository: Repository) -> None:
    archive = archive_changes(repository, "c1", range(1, 31))
    publish_empty_snapshot(repository, "c1", 2, policy="hourly")
    window = assess(archive)
    assert window.needs_snapshot
    assert not ArchiveStatus.FromString(window.status).protected_since_ms
    assert explain_needed_snapshot(read_timeline(archive), REQUIREMENT)

    publish_empty_snapshot(repository, "c1", 10, policy="nightly")
    assert ArchiveStatus.FromString(assess(archive, window).status).protected_since_ms == START_MS + 10_000
    assert not explain_needed_snapshot(read_timeline(archive), REQUIREMENT)


def test_previous_continuous_policy_may_expire_its_snapshots(repository: Repository) -> None:
    archive = archive_changes(repository, "c1", range(1, 31))
    publish_empty_snapshot(repository, "c1", 2, policy="previous")
    window = assess_window(WindowState("", 0), read_timeline(archive), WindowRequirement(0, HOUR_MS, policy="previous"))
    publish_empty_snapshot(repository, "c1", 10, policy="nightly")
    delete(repository, "c1-2")
    assert assess(archive, window).loss is None


def archive_stop(repository: Repository, *, is_measured: bool = False, were_nodes_behind: bool = False) -> Archive:
    """Archive a snapshot, a write, a stop and another write."""
    publish_empty_snapshot(repository, "c1", 2, policy="nightly")
    before = make_change(BEFORE_STOP)
    after = make_change(AFTER_STOP)
    event = LogEvent(clock_before_ms=before.time_ms, clock_after_ms=after.time_ms, clock_jumped=is_measured)
    restart = Change(position=after.position, time_ms=after.time_ms, hidden=True, event=event)

    archive = Archive(repository, "c1", lambda: after.time_ms + 30_000)
    end = archive.start(ChangePosition(0), START_MS)
    archive.are_nodes_behind = were_nodes_behind
    end = archive.append(end, [before], ChangePosition(BEFORE_STOP), before.time_ms - 1)
    archive.are_nodes_behind = False
    archive.append(end, [restart, after], ChangePosition(AFTER_STOP + 30), after.time_ms + 30_000)
    return archive


def list_gaps(archive: Archive) -> list[str]:
    return [period.gap for period in ArchiveStatus.FromString(assess(archive).status).periods if period.gap]


@pytest.mark.parametrize("snapshot_id", ["latest", "c1-2"])
def test_stop_restores_the_state_in_which_the_cluster_stopped(repository: Repository, snapshot_id: str) -> None:
    assert list_gaps(archive_stop(repository)) == []
    point = resolve_target(repository, DURING_STOP, snapshot_id=snapshot_id)
    assert ChangePosition(BEFORE_STOP) <= ChangePosition.from_message(point.position) < ChangePosition(AFTER_STOP, 0)


@pytest.mark.parametrize("clock_error", ["is_measured", "were_nodes_behind"])
def test_stop_with_a_clock_error_stays_a_gap(repository: Repository, clock_error: str) -> None:
    assert list_gaps(archive_stop(repository, **{clock_error: True}))
    with pytest.raises(OutsideRecoveryWindow, match="clocks jumped"):
        resolve_target(repository, DURING_STOP)


@pytest.mark.parametrize(
    ("manifest_fields", "is_gap"),
    [
        pytest.param({"ancestors": [Ancestor("c1", BEFORE_STOP)]}, True, id="restored"),
        pytest.param({"cluster_name": "c1"}, True, id="same name"),
        pytest.param(None, True, id="no snapshot"),
        pytest.param({}, False, id="unrelated"),
    ],
)
def test_stop_is_a_gap_if_another_history_covers_it(
    repository: Repository, manifest_fields: dict[str, Any] | None, is_gap: bool
) -> None:
    archive = archive_stop(repository)
    archive_changes(repository, "c2", [1_000, 3_000])
    if manifest_fields is not None:
        publish_empty_snapshot(repository, "c2", 1_000, **manifest_fields)

    assert bool(list_gaps(archive)) == is_gap
    for snapshot_id in ("latest", "c1-2"):
        if is_gap:
            with pytest.raises(OutsideRecoveryWindow, match="c2 has a different history"):
                resolve_target(repository, DURING_STOP, snapshot_id=snapshot_id, source_cluster="id:c1")
        else:
            assert resolve_target(repository, DURING_STOP, snapshot_id=snapshot_id, source_cluster="id:c1")


def test_replaced_primary_does_not_cover_a_stop_of_its_successor(repository: Repository) -> None:
    archive = archive_stop(repository)
    archive_changes(repository, "c0", [1, 3_000])
    publish_empty_snapshot(repository, "c0", 1)
    takeover = Takeover("c0", "c0", 1, 0, START_MS + 1_000)
    publish_empty_snapshot(repository, "c1", 3, ancestors=[Ancestor("c0", 1, takeover=takeover)])
    assert list_gaps(archive) == []


def test_stop_does_not_use_up_the_window(repository: Repository) -> None:
    archive_stop(repository)
    for index in (5, AFTER_STOP + 10):
        publish_empty_snapshot(repository, "c1", index, policy="nightly")
    decisions = plan_repository_retention(repository, OWNER, CopyConstraints(), START_MS + 2 * HOUR_MS)
    assert [decision.keep for decision in decisions] == [True, True, True]
