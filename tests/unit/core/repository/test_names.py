"""Which snapshot a label stands for, and which labels are allowed."""

from pathlib import Path

import pytest

from dev.harness.archives import START_MS, publish_empty_snapshot
from quiesce.errors import AmbiguousLabel, InvalidRequest, LabelUncertain, UnknownSnapshot
from quiesce.text import format_time
from quiesce.v1.node_pb2 import RestoreNodeRequest
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.snapshots.names import check_name, find_snapshot, find_snapshot_id
from quiesce_core.repository.snapshots.restore_plan import plan_restore
from quiesce_core.repository.storage.storage import format_manifest_name

RESERVED_LABELS = [
    *("20261218T183000Z-3fa9c1", "20261218T18", "3fa9c1", "cafe", "2026"),
    *("2026-12-18", "2026-12-18 10:15:30", "10:15", "10:15 CET", "now", "10 minutes ago", "@1700000000"),
    *("2h", "7", "1234.5", "latest", "Latest", "end", "./shop", "/backups/shop", "shop.snapshot"),
]


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    """A repository in which snapshot `shop-1` has the label `before`, and `shop-2` has none."""
    repository = open_repository(tmp_path / "repository", create=True)
    publish_empty_snapshot(repository, "shop", 1, label="before", requested_by="ada")
    publish_empty_snapshot(repository, "shop", 2)
    return repository


@pytest.mark.parametrize("label", ["v1.2", "release/1.2", "2026-12-18-release", "ada@shop", "vor der Änderung", "abc"])
def test_label_names_its_snapshot(repository: Repository, label: str) -> None:
    check_name(label, "label")
    publish_empty_snapshot(repository, "shop", 3, label=label)

    assert find_snapshot_id(repository, label) == "shop-3"


@pytest.mark.parametrize("name", ["", "Before", "befor"])
def test_label_must_match_exactly(repository: Repository, name: str) -> None:
    with pytest.raises(UnknownSnapshot):
        find_snapshot_id(repository, name)


@pytest.mark.parametrize("label", RESERVED_LABELS)
def test_reserved_label_is_refused_and_does_not_name_an_old_snapshot(repository: Repository, label: str) -> None:
    with pytest.raises(InvalidRequest, match=r"looks like|reserved word"):
        check_name(label, "label")
    publish_empty_snapshot(repository, "shop", 0, label=label)

    assert find_snapshot_id(repository, "shop-0") == "shop-0"
    if label == "latest":
        assert find_snapshot_id(repository, label) == "shop-2"
    else:
        with pytest.raises(UnknownSnapshot):
            find_snapshot(repository, label)


def test_shared_label_lists_the_newest_snapshots_with_times_and_requesters(repository: Repository) -> None:
    for index in range(10, 40):
        publish_empty_snapshot(repository, "shop", index, label="before", requested_by="grace")

    with pytest.raises(AmbiguousLabel, match="31 snapshots") as raised:
        find_snapshot_id(repository, "before")

    matches = raised.value.fields["matches"]
    assert matches.startswith(f"shop-39 (taken {format_time(START_MS + 39_000)} by grace), shop-38 ")
    assert matches.endswith(f"shop-30 (taken {format_time(START_MS + 30_000)} by grace), and 21 more")


def test_label_in_two_clusters_needs_a_source_cluster(repository: Repository) -> None:
    publish_empty_snapshot(repository, "staging", 5, label="before")

    with pytest.raises(AmbiguousLabel, match=r"in cluster staging .* in cluster shop "):
        find_snapshot_id(repository, "before")
    assert find_snapshot_id(repository, "before", "shop") == "shop-1"
    assert find_snapshot_id(repository, "before", "staging") == "staging-5"
    with pytest.raises(UnknownSnapshot, match="before of cluster other"):
        find_snapshot_id(repository, "before", "other")


def test_label_is_refused_while_a_damaged_manifest_may_have_it(repository: Repository) -> None:
    repository.objects.replace(format_manifest_name("shop-2"), b"damaged")

    with pytest.raises(LabelUncertain, match="with this label: shop-1 "):
        find_snapshot_id(repository, "before")
    assert find_snapshot_id(repository, "shop-1") == "shop-1"


def test_interrupted_restore_keeps_its_snapshot_when_the_label_is_used_again(repository: Repository) -> None:
    publish_empty_snapshot(repository, "shop", 3, label="before")
    publish_empty_snapshot(repository, "shop", 4, label="other")
    earlier = RestoreNodeRequest(snapshot_id="shop-1")

    def plan(name: str) -> str:
        request = RestoreSnapshotRequest(snapshot_id=name)
        return plan_restore({"default": repository}, request, nodes=(), earlier=earlier).snapshot.snapshot_id

    assert plan("before") == "shop-1"
    # The caller compares this plan with the earlier one, and refuses it.
    assert plan("other") == "shop-4"
