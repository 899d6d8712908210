"""A label never comes to mean another snapshot, whatever is deleted, copied or damaged."""

from pathlib import Path
from unittest import mock

import pytest

from dev.harness.archives import publish_empty_snapshot
from quiesce.errors import AmbiguousLabel, InvalidRequest, RepositoryUnusable, UnknownSnapshot
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.name_uses import copy_name_uses
from quiesce_core.repository.removal import copy_pins, remove_for_operator
from quiesce_core.repository.snapshots.names import check_name, find_snapshot_id
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import DatabaseSummary, Manifest

pytestmark = [pytest.mark.usefixtures("no_power_is_lost"), pytest.mark.promise("P32")]


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    """A repository in which `shop-1` and `shop-2` have the label `before`, and `shop-3` has none."""
    repository = open_repository(tmp_path / "repository", create=True)
    for index, label in enumerate(("before", "before", ""), 1):
        publish_empty_snapshot(repository, "shop", index, label=label)
    return repository


@pytest.fixture
def copy(tmp_path: Path) -> Repository:
    return open_repository(tmp_path / "copy", create=True)


def delete(repository: Repository, *snapshot_ids: str) -> None:
    for snapshot_id in snapshot_ids:
        assert remove_for_operator(repository, snapshot_id, force=True, now_ms=1)


def list_records(repository: Repository) -> list[str]:
    return [info.name for info in repository.objects.list_objects(storage.NAMES)]


@pytest.mark.parametrize("deleted_id", ["shop-1", "shop-2"])
def test_label_stays_ambiguous_after_a_deletion(repository: Repository, copy: Repository, deleted_id: str) -> None:
    delete(repository, deleted_id)
    collect_garbage(repository, now_ms=1 << 45, grace_ms=0)
    for manifest in repository.list_snapshots():
        copy_snapshot(repository, copy, manifest)

    for opened in (repository, copy):
        with pytest.raises(AmbiguousLabel, match=rf"{deleted_id} \([^)]*deleted"):
            find_snapshot_id(opened, "before")


@pytest.mark.parametrize("copied_id", ["shop-1", "shop-2"])
def test_label_is_ambiguous_in_a_copy_of_one_snapshot(repository: Repository, copy: Repository, copied_id: str) -> None:
    copy_snapshot(repository, copy, repository.read_manifest(copied_id))
    with pytest.raises(AmbiguousLabel):
        find_snapshot_id(copy, "before")


def test_repeated_copy_does_not_list_the_snapshots(repository: Repository, copy: Repository) -> None:
    manifest = repository.read_manifest("shop-1")
    copy_snapshot(repository, copy, manifest)
    with mock.patch.object(Repository, "list_snapshots", autospec=True, return_value=[]) as list_snapshots:
        assert not copy_snapshot(repository, copy, manifest)
    list_snapshots.assert_not_called()


def test_label_of_a_deleted_snapshot_is_not_free(repository: Repository, copy: Repository) -> None:
    publish_empty_snapshot(repository, "shop", 4, label="once")
    delete(repository, "shop-4")
    with pytest.raises(UnknownSnapshot, match="once, which stood for shop-4"):
        find_snapshot_id(repository, "once")

    copy_pins(repository, copy, now_ms=1)
    assert not list_records(copy), "a pin must not have to wait for all old names"
    copy_name_uses(repository, copy)
    for opened in (repository, copy):
        publish_empty_snapshot(opened, "shop", 5, label="once")
        with pytest.raises(AmbiguousLabel):
            find_snapshot_id(opened, "once")


def test_snapshot_stays_if_its_label_cannot_be_recorded(repository: Repository) -> None:
    (Path(repository.location) / storage.NAMES).touch()
    with pytest.raises(RepositoryUnusable):
        delete(repository, "shop-1")
    assert "shop-1" in repository.list_snapshot_ids()


def test_damaged_record_still_counts(repository: Repository) -> None:
    delete(repository, "shop-1")
    [name] = list_records(repository)
    repository.objects.replace(name, b"damaged")
    with pytest.raises(AmbiguousLabel, match="shop-1"):
        find_snapshot_id(repository, "before", "shop")


def test_fixed_label_needs_only_two_records(repository: Repository) -> None:
    for index in range(4, 8):
        publish_empty_snapshot(repository, "shop", index, label="before")
        delete(repository, f"shop-{index}")
    assert len(list_records(repository)) == 2


def test_deleted_snapshot_counts_only_where_it_counted_before(repository: Repository) -> None:
    def has_crm(manifest: Manifest) -> bool:
        return any(database.name == "crm" for database in manifest.databases)

    crm = [DatabaseSummary("crm", 7, 0, 0, 0)]
    publish_empty_snapshot(repository, "other", 4, label="before", databases=crm)
    delete(repository, "shop-1", "shop-2")
    assert find_snapshot_id(repository, "before", "other") == "other-4"
    assert find_snapshot_id(repository, "before", is_visible=has_crm) == "other-4"

    publish_empty_snapshot(repository, "shop", 5, label="before", databases=crm)
    delete(repository, "shop-5")
    with pytest.raises(AmbiguousLabel, match="2 snapshots"):
        find_snapshot_id(repository, "before", is_visible=has_crm)


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [("1.4.2", "v1.4.2"), ("42", "v42"), ("2026-12-18", "before-2026-12-18"), ("latest", "before-migration-42")],
)
def test_refused_name_gets_a_valid_suggestion(name: str, suggestion: str) -> None:
    with pytest.raises(InvalidRequest, match=f"such as {suggestion}"):
        check_name(name, "label")
    check_name(suggestion, "label")
