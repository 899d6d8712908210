"""Markers of earlier versions, invalid markers and copies. tests/robustness/backup_histories covers the rest."""

import re
import shlex
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from dev.harness.archives import START_MS, make_change, publish_empty_snapshot, write_archive
from quiesce.errors import OutsideRecoveryWindow, SeveralClusters
from quiesce.records.changes import END_OF_ENTRY, ChangePosition
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.terminal.main import run
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.repository.snapshots.choice import PointRequest, choose_point_in
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_core.snapshot.containers import seal_json
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Ancestor, Takeover

pytestmark = pytest.mark.promise("P17")
END = RecoveryTarget(end=True)
EARLY = RecoveryTarget(time_ms=START_MS + 3_000)
LATE = RecoveryTarget(time_ms=START_MS + 8_000)
TAKEOVER = Takeover("old", "old", 4, END_OF_ENTRY, START_MS + 5_000)
MARKER = PromotionMarker("new", "signature", TAKEOVER)
MARKER_NAME = "promotions/old/new.json"
EARLIER_MARKER = seal_json({"successor_id": "new", "signature": "signature"})


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    """Cluster `old` writes up to the takeover, and is then idle until second 10."""
    repository = open_repository(tmp_path / "repository", create=True)
    publish_empty_snapshot(repository, "old", 1, cluster_name="shop", authority_fingerprints=["a" * 64])
    end = write_archive(repository, "old", [make_change(index) for index in (2, 3, 4)]).read_end()
    assert end is not None
    Archive(repository, "old", lambda: START_MS + 10_000).append(end, [], ChangePosition(10), START_MS + 10_000)
    return repository


def add_descendant(repository: Repository, takeover: Takeover | None) -> Lineage:
    ancestors = [Ancestor("old", 4, 4, takeover)]
    return Lineage.from_manifest(
        publish_empty_snapshot(repository, "new", 20, cluster_name="shop", ancestors=ancestors)
    )


def choose(repository: Repository, target: RecoveryTarget, **options: Any) -> str:
    return resolve_target(repository, target, **options).cluster_id


def check_history_ends_at_takeover(repository: Repository) -> None:
    assert choose(repository, EARLY) == "old"
    assert choose(repository, END) == find_snapshot(repository, "latest").cluster_id == "new"
    for options in ({}, {"source_cluster": "shop"}, {"snapshot_id": "old-1"}):
        with pytest.raises(OutsideRecoveryWindow, match=r"new took over.*source_cluster=.id:old"):
            choose(repository, LATE, **options)
    assert choose(repository, LATE, source_cluster="old") == "old"


def test_history_ends_at_the_takeover_also_in_a_copy(repository: Repository, tmp_path: Path) -> None:
    add_descendant(repository, TAKEOVER)
    PromotionMarkers(repository, "old").put(MARKER)
    write_archive(repository, "old", [make_change(30)])
    publish_empty_snapshot(repository, "old", 30, cluster_name="shop")
    check_history_ends_at_takeover(repository)
    assert choose(repository, END, snapshot_id="old-30") == "old"
    with pytest.raises(SeveralClusters, match="replaced by new"):
        find_snapshot(repository, "latest", lineage=Lineage("old", "shop"))
    assert run(["repository", "copy", repository.location, str(tmp_path / "copy")]) == 0
    check_history_ends_at_takeover(open_repository(tmp_path / "copy"))


def test_id_of_the_successor_includes_its_history_before_the_takeover(repository: Repository) -> None:
    add_descendant(repository, TAKEOVER)
    PromotionMarkers(repository, "old").put(MARKER)
    assert choose(repository, EARLY, source_cluster="new") == "old"
    assert choose(repository, END, source_cluster="new") == "new"
    with pytest.raises(OutsideRecoveryWindow, match="new took over"):
        choose(repository, LATE, source_cluster="new")


def test_id_of_a_restored_cluster_excludes_the_original(repository: Repository) -> None:
    add_descendant(repository, None)
    with pytest.raises(OutsideRecoveryWindow):
        choose(repository, EARLY, source_cluster="new")


def test_legacy_marker_is_honored_unless_it_hides_a_write(repository: Repository) -> None:
    add_descendant(repository, None)
    repository.objects.put_if_absent(MARKER_NAME, EARLIER_MARKER)
    check_history_ends_at_takeover(repository)
    write_archive(repository, "old", [make_change(30)])
    with pytest.raises(SeveralClusters):
        choose(repository, END)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("data", "has_trial"),
    [
        pytest.param(b"?", False, id="damaged"),
        pytest.param(EARLIER_MARKER, False, id="no position"),
        pytest.param(seal_json(replace(MARKER, takeover=replace(TAKEOVER, cluster_id="other"))), False, id="misplaced"),
        pytest.param(seal_json(MARKER), True, id="names a trial"),
        pytest.param(seal_json(PromotionMarker("new")), True, id="unsigned"),
    ],
)
def test_invalid_marker_requires_an_explicit_source_cluster(
    repository: Repository, data: bytes, has_trial: bool
) -> None:
    if has_trial:
        add_descendant(repository, None)
    repository.objects.put_if_absent(MARKER_NAME, data)
    for target in (LATE, END):
        with pytest.raises(SeveralClusters, match=f"source_cluster=.old.*{MARKER_NAME}"):
            choose(repository, target)
        assert choose(repository, target, source_cluster="old") == "old"
        assert choose(repository, target, lineage=Lineage("old", "shop")) == "old"


@pytest.mark.parametrize("takeover", [TAKEOVER, None])
def test_descendant_without_a_marker_is_another_history(repository: Repository, takeover: Takeover | None) -> None:
    lineage = add_descendant(repository, takeover)
    with pytest.raises(SeveralClusters, match=r"source_cluster=.old.*source_cluster=.new"):
        choose(repository, END)
    with pytest.raises(OutsideRecoveryWindow, match=r"source_cluster=.id:old"):
        choose(repository, LATE, lineage=lineage)
    assert choose(repository, EARLY, lineage=lineage) == "old"


def test_latest_is_refused_until_the_successor_has_a_snapshot(repository: Repository) -> None:
    PromotionMarkers(repository, "old").put(MARKER)
    with pytest.raises(SeveralClusters, match="replaced by new"):
        find_snapshot(repository, "latest")
    assert find_snapshot(repository, "latest", "old").snapshot_id == "old-1"


def add_restored_cluster(repository: Repository, *seconds: int, fork_index: int = 10, **fields: Any) -> None:
    """Add snapshots of a cluster that was restored from `old`, when the repository had all of its backups."""
    ancestors = [Ancestor("old", fork_index, end_index=10)]
    for second in seconds:
        publish_empty_snapshot(repository, "new", second, cluster_name="shop", ancestors=ancestors, **fields)


def check_restore_is_refused(repository: Repository) -> None:
    for target in (END, None):
        for selector in ("", "shop"):
            with pytest.raises(SeveralClusters, match=r"source_cluster=.old.*source_cluster=.new"):
                choose_point_in(repository, PointRequest("latest", target, selector))
        for cluster_id in ("old", "new"):
            assert (
                choose_point_in(repository, PointRequest("latest", target, cluster_id)).snapshot.cluster_id
                == cluster_id
            )


def test_restore_refuses_a_cluster_whose_original_may_have_been_idle(repository: Repository) -> None:
    add_restored_cluster(repository, 100, 10_000)
    check_restore_is_refused(repository)
    assert choose(repository, EARLY) == "old"


@pytest.mark.parametrize("selection", [[], ["--source-cluster", "shop"], ["--source-cluster=shop"]])
def test_refusal_prints_the_command_for_each_cluster(
    repository: Repository, tmp_path: Path, capsys: pytest.CaptureFixture[str], selection: list[str]
) -> None:
    add_restored_cluster(repository, 100)
    command = ["restore", "--at", "end", "--repository", repository.location, "--data", str(tmp_path / "my data")]
    assert run([*command, *selection]) == SeveralClusters.exit_code
    offered = map(shlex.split, re.findall(r"`quiesce ([^`]+)`", capsys.readouterr().err))
    assert list(offered) == [[*command, "--source-cluster", cluster_id] for cluster_id in ("old", "new")]


@pytest.mark.parametrize(
    ("second", "fields"), [(200, {}), (200, {"fork_index": 4}), (100, {"fork_index": 3, "unrelated_clusters": ["old"]})]
)
def test_restore_follows_a_cluster_whose_original_was_silent_or_handed_over(
    repository: Repository, second: int, fields: dict[str, Any]
) -> None:
    add_restored_cluster(repository, second, **fields)
    assert choose(repository, END) == choose_point_in(repository, PointRequest()).snapshot.cluster_id == "new"


def test_restore_refuses_a_cluster_that_lacks_writes_of_its_original(repository: Repository) -> None:
    add_restored_cluster(repository, 200, fork_index=3)
    check_restore_is_refused(repository)


def test_original_without_an_archive_is_a_candidate_until_it_is_handed_over(tmp_path: Path) -> None:
    repository = open_repository(tmp_path, create=True)
    publish_empty_snapshot(repository, "old", 10, cluster_name="shop")
    add_restored_cluster(repository, 5_000, 500_000)
    check_restore_is_refused(repository)
    add_restored_cluster(repository, 600_000, unrelated_clusters=["old"])
    assert choose(repository, END) == "new"
