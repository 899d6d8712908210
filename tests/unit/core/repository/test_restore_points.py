"""Restore points in summaries, copies and pruned archives, and in the histories of several clusters."""

from collections.abc import Mapping
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from dev.harness.archives import START_MS, make_change, publish_empty_snapshot
from quiesce.errors import (
    AmbiguousLabel,
    AmbiguousRestorePoint,
    InvalidRequest,
    OutsideRecoveryWindow,
    SeveralClusters,
    UnknownTarget,
)
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import parse_target
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_coordinator.upkeep.pruner import SnapshotOwner, prune_change_files
from quiesce_core.repository import Repository, name_uses, open_repository
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import (
    RESTORE_POINT_PLACEHOLDER,
    ArchivedRestorePoint,
    SummaryHeader,
)
from quiesce_core.repository.archive.coverage import summarize_full_groups
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive, prune_archive
from quiesce_core.repository.snapshots.choice import PointRequest, choose_point_in
from quiesce_core.repository.snapshots.names import list_restore_points
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor, Takeover

pytestmark = pytest.mark.usefixtures("no_power_is_lost", "small_groups")


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return open_repository(tmp_path / "repository", create=True)


def write_points(repository: Repository, cluster_id: str, names_by_index: Mapping[int, str]) -> Archive:
    """Archive the log entries 1 to 13, each in the file with that number. A group has four files."""
    archive = Archive(repository, cluster_id, lambda: START_MS + 13_000)
    end = archive.start(ChangePosition(0), START_MS)
    for index in range(1, 14):
        change = make_change(index)
        position = ChangePosition(index)
        name = names_by_index.get(index)
        points = [ArchivedRestorePoint(name, position, change.time_ms, "ada", str(index))] if name else []
        end = archive.append(end, [change], position, change.time_ms, points)
    summarize_full_groups(archive)
    return archive


def find(
    repository: Repository, name: str, source_cluster: str = "", lineage: Lineage | None = None
) -> tuple[str, int]:
    """Return the base snapshot and the log index of a restore point, which must not depend on how it is specified."""
    point = choose_point_in(
        repository, PointRequest("latest", parse_target(name), source_cluster, lineage=lineage)
    ).point
    assert point is not None
    assert choose_point_in(repository, PointRequest(name, None, source_cluster, lineage=lineage)).point == point
    return point.snapshot_id, point.position.index


def summarize_like_version_0_6(archive: Archive, group: int) -> None:
    """Write the summary that 0.6.0 makes of change files of 0.7.0, which have a placeholder for each restore point."""
    name = archive_format.format_summary_name(archive.timeline_id, group)
    header, data = archive.read_object(name, group, SummaryHeader)
    spans = msgspec.to_builtins(header.spans)
    for span in spans:
        placeholders = [msgspec.to_builtins(RESTORE_POINT_PLACEHOLDER) for _ in span.pop("restore_points")]
        span["checkpoints"] = [*span["checkpoints"], *placeholders]
    fields = {key: getattr(header, key) for key in ("timeline_id", "number", "previous", "last", "group_bytes")}
    content = archive_format.decode_frame(header, data, list)
    _, data = archive_format.encode_object(SummaryHeader, content, spans=spans, changes_by_minute={}, **fields)
    archive.repository.objects.replace(name, data)


def test_name_survives_the_summaries_of_version_0_6(repository: Repository) -> None:
    publish_empty_snapshot(repository, "a", 1)
    archive = write_points(repository, "a", {5: "marked"})
    for group in range(3):
        summarize_like_version_0_6(archive, group)
    assert find(repository, "marked") == ("a-1", 5)
    # Only the group with the restore point needs a new summary.
    assert [summarize_full_groups(archive) for _ in range(2)] == [1, 0]
    assert find(repository, "marked") == ("a-1", 5)


def test_name_is_copied_and_lasts_as_long_as_the_window(repository: Repository, tmp_path: Path) -> None:
    archive = write_points(repository, "a", {2: "pruned", 5: "reused", 6: "expired", 9: "reused"})
    prune_archive(archive, 1, clock_ms())
    copy = open_repository(tmp_path / "copy", create=True)
    copy_archive(archive, Archive(copy, "a"))
    publish_empty_snapshot(copy, "a", 7)
    assert [point.name for point in list_restore_points(copy)] == ["reused"]
    assert find(copy, "reused") == ("a-7", 9)
    with pytest.raises(OutsideRecoveryWindow, match="its log position, 6"):
        find(copy, "expired")
    with pytest.raises(UnknownTarget):
        find(copy, "pruned")

    # A repair brings an older snapshot back.
    publish_empty_snapshot(copy, "a", 4)
    with pytest.raises(AmbiguousRestorePoint, match=r"position 5 .* position 9 "):
        find(copy, "reused")


def test_later_label_does_not_hide_a_restore_point(repository: Repository) -> None:
    publish_empty_snapshot(repository, "a", 3)
    write_points(repository, "a", {2: "expired", 5: "marked"})
    publish_empty_snapshot(repository, "a", 8, label="marked")
    publish_empty_snapshot(repository, "a", 9, label="expired")
    assert find(repository, "marked") == ("a-3", 5)
    with pytest.raises(AmbiguousLabel, match="a-9, and a restore point that has expired"):
        choose_point_in(repository, PointRequest("expired"))


def test_label_does_not_take_the_name_of_a_pruned_restore_point(repository: Repository) -> None:
    archive = write_points(repository, "a", {2: "pruned"})
    publish_empty_snapshot(repository, "a", 9)
    owner = SnapshotOwner("a", PolicySpec(continuous_ms=1000))
    assert prune_change_files(repository, owner, clock_ms())
    assert archive.read_first_group() > 0

    publish_empty_snapshot(repository, "a", 12, label="pruned")
    with pytest.raises(AmbiguousLabel, match=r"a-12 .*, a restore point \(taken .* by ada\)"):
        choose_point_in(repository, PointRequest("pruned"))


def test_retention_records_only_the_names_that_it_prunes(repository: Repository) -> None:
    write_points(repository, "a", {2: "pruned", 8: "before-the-base", 11: "kept"})
    publish_empty_snapshot(repository, "a", 9)
    owner = SnapshotOwner("a", PolicySpec(continuous_ms=1000))
    objects = repository.objects
    with mock.patch.object(objects, "list_objects", wraps=objects.list_objects) as list_objects:
        assert prune_change_files(repository, owner, clock_ms())
    assert mock.call(storage.NAMES) not in list_objects.mock_calls
    with mock.patch.object(objects, "put_if_absent", side_effect=AssertionError("there is nothing to record")):
        assert not prune_change_files(repository, owner, clock_ms())
    assert name_uses.list_name_uses(repository, "pruned")
    assert not name_uses.list_name_uses(repository, "kept")


def test_names_outlive_an_orphaned_archive(repository: Repository) -> None:
    write_points(repository, "a", {13: "last"})
    assert prune_change_files(repository, SnapshotOwner("a", PolicySpec()), START_MS + 8 * DAY_MS)
    assert [use.cluster_id for use in name_uses.list_name_uses(repository, "last")] == ["a"]


@pytest.mark.parametrize("name", ["2027-01-08_10-15-1234", "2026-12-18 PROD", "2027_13_01", "2027-02-31", "18-Dec-23"])
def test_invalid_time_is_a_valid_name(repository, name):
    publish_empty_snapshot(repository, "a", 1)
    with pytest.raises(InvalidRequest, match=f"`{name}` .*, because .* no restore point"):
        find(repository, name)
    write_points(repository, "a", {5: name})
    assert find(repository, name) == ("a-1", 5)


def test_time_applies_only_if_nothing_has_ever_had_the_name(repository):
    def choose(name, **fields):
        target = RecoveryTarget(name=name, fallback_time_ms=START_MS + 7_000)
        chosen = choose_point_in(repository, PointRequest(target=target, **fields))
        return chosen.point.position.index, chosen.target

    publish_empty_snapshot(repository, "a", 1)
    write_points(repository, "a", {5: "point"})
    publish_empty_snapshot(repository, "a", 2, label="label")
    publish_empty_snapshot(repository, "a", 3, label="deleted")
    name_uses.record_name_uses(
        repository, "deleted", [name_uses.NameUse.from_manifest(repository.read_manifest("a-3"))]
    )
    repository.objects.delete(storage.format_manifest_name("a-3"))

    at_time = (7, RecoveryTarget(time_ms=START_MS + 7_000))
    assert choose("point") == (5, RecoveryTarget(name="point"))
    assert choose("unused") == choose("label", is_visible=lambda manifest: not manifest.label) == at_time
    for name in ("label", "deleted"):
        with pytest.raises(UnknownTarget, match="specify it as the snapshot"):
            choose(name)


def test_name_is_searched_in_one_history(repository: Repository) -> None:
    publish_empty_snapshot(repository, "old", 1, cluster_name="shop")
    write_points(repository, "old", {3: "inherited", 9: "lost"})
    takeover = Takeover("old", "old", 4, 0, START_MS + 4_500)
    publish_empty_snapshot(repository, "new", 20, cluster_name="shop", ancestors=[Ancestor("old", 4, 4, takeover)])
    PromotionMarkers(repository, "old").put(PromotionMarker("new", "signature", takeover))
    assert find(repository, "inherited") == find(repository, "inherited", "new") == ("old-1", 3)
    with pytest.raises(OutsideRecoveryWindow):
        find(repository, "lost")
    assert find(repository, "lost", "old") == ("old-1", 9)

    publish_empty_snapshot(repository, "other", 1)
    write_points(repository, "other", {7: "inherited"})
    with pytest.raises(SeveralClusters):
        find(repository, "inherited")
    assert find(repository, "inherited", lineage=Lineage("other", "other")) == ("other-1", 7)
