"""An undeletable object does not stop maintenance, and repeated attempts do not accumulate markers."""

import logging
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from quiesce.errors import ObjectsNotDeleted, RepositoryUnusable
from quiesce.text import DAY_MS
from quiesce_cli.terminal.main import run
from quiesce_core.base.event_log import DEBUG_VARIABLE
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.removal import has_snapshot, remove_snapshot
from quiesce_core.repository.storage import storage
from tests.support.nodes.snapshots import build_sample_store, take_snapshot

pytestmark = pytest.mark.usefixtures("no_power_is_lost")
PACK_NAMES = [storage.format_pack_name(f"{number:064x}") for number in range(20)]


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    """A repository whose packs are all garbage."""
    opened = open_repository(tmp_path / "repository", create=True)
    for name in PACK_NAMES:
        opened.objects.put_if_absent(name, b"garbage")
    return opened


@pytest.fixture
def restored_logging() -> Iterator[None]:
    logger = logging.getLogger("quiesce")
    handlers = logger.handlers
    level = logger.level
    yield
    logger.handlers = handlers
    logger.setLevel(level)


def list_names(repository: Repository, folder: str) -> list[str]:
    return sorted(info.name for info in repository.objects.list_objects(folder))


def fail_repeatedly(attempt: Callable[[], object], times: int = 5) -> RepositoryUnusable:
    for _ in range(times):
        with pytest.raises(RepositoryUnusable) as raised:
            attempt()
    return raised.value


def test_collection_continues_past_a_pack_that_cannot_be_deleted(repository: Repository, immutable: set[str]) -> None:
    stuck_names = [PACK_NAMES[0], PACK_NAMES[7]]
    immutable.update(Path(name).name for name in stuck_names)
    error = fail_repeatedly(lambda: collect_garbage(repository, DAY_MS, grace_ms=0))
    assert isinstance(error, ObjectsNotDeleted)
    assert error.fields["count"] == "2"
    assert stuck_names[0] in error.message()
    assert list_names(repository, storage.PACKS) == stuck_names
    assert list_names(repository, storage.SWEEPS) == []
    immutable.clear()
    assert list(collect_garbage(repository, DAY_MS, grace_ms=0).removed) == stuck_names


def test_collection_continues_past_an_old_list_that_cannot_be_deleted(
    repository: Repository, immutable: set[str]
) -> None:
    collect_garbage(repository, DAY_MS)
    immutable.update(Path(name).name for name in list_names(repository, storage.GARBAGE))
    repository.objects.put_if_absent(storage.format_pack_name("f" * 64), b"garbage")
    fail_repeatedly(lambda: collect_garbage(repository, DAY_MS, grace_ms=0), times=1)
    assert list_names(repository, storage.PACKS) == []


def test_markers_do_not_accumulate_if_all_deletions_fail(repository: Repository, immutable: set[str]) -> None:
    take_snapshot(build_sample_store(pages=1), repository, "s0")
    immutable.update((".json", ".pack", ".manifest"))

    def attempt_deletions() -> list[str]:
        fail_repeatedly(lambda: collect_garbage(repository, DAY_MS, grace_ms=0))
        fail_repeatedly(lambda: remove_snapshot(repository, "s0", lambda _: None, now_ms=DAY_MS))
        return list_names(repository, "")

    assert attempt_deletions() == attempt_deletions()
    immutable.clear()
    assert remove_snapshot(repository, "s0", lambda _: None, now_ms=DAY_MS)
    assert list_names(repository, storage.DELETE_INTENTS) == []


def test_snapshot_that_cannot_be_deleted_gets_no_tombstone(repository: Repository, immutable: set[str]) -> None:
    take_snapshot(build_sample_store(pages=1), repository, "s0")
    immutable.add(".manifest")
    fail_repeatedly(lambda: remove_snapshot(repository, "s0", lambda _: None, now_ms=DAY_MS))
    assert has_snapshot(repository, "s0")
    assert list_names(repository, storage.TOMBSTONES) == list_names(repository, storage.DELETE_INTENTS) == []


@pytest.mark.usefixtures("restored_logging")
def test_command_reports_the_failure_and_explains_its_decisions(
    repository: Repository, immutable: set[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    immutable.add(Path(PACK_NAMES[0]).name)
    monkeypatch.setenv(DEBUG_VARIABLE, "1")
    assert run(["snapshots", "prune", "--grace", "0s", "--repository", repository.location]) != 0
    printed = capsys.readouterr()
    assert not printed.out
    assert "could not be deleted" in printed.err
    assert "garbage selected" in printed.err
    assert list_names(repository, storage.PACKS) == PACK_NAMES[:1]
