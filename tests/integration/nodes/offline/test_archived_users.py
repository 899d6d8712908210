"""Restoring user changes from the archive, including changes that passed through an unencrypted repository."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from dev.harness.archives import read_plain_text, read_timeline, write_archive
from quiesce.errors import DamagedObject
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.text import format_exact_time, format_time
from quiesce_cli.terminal.main import run
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.coverage import summarize_full_groups
from quiesce_core.repository.archive.search import StatementFilter, list_statements
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive
from quiesce_core.repository.maintenance.damage import repair_repository, report_damage
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import encode_manifest
from quiesce_node.offline.restore import restore_node
from tests.support.nodes.accounts import (
    HASHES,
    KEY,
    copy_first_snapshot,
    create_encrypted_repository,
    create_user,
    read_accounts,
)
from tests.support.repository.archived import ArchivedReplica

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]


def get_accounts(source: ArchivedReplica) -> dict[str, Account]:
    return dict(source.replica.state.store.state.accounts)


def change_user(source: ArchivedReplica, name: str, *, delete: bool = False) -> None:
    """Create a user or give it another token, or delete it."""
    command = create_user(name)
    command.change_account.account.user.tokens.add(id=str(source.now_ms))
    command.change_account.delete = delete
    command.change_account.expected_version = get_accounts(source).get(name, Account()).version
    source.apply_ok(command)


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ArchivedReplica]:
    """Only users change after the snapshot, in change file 1 and once more in file 2."""
    monkeypatch.setattr(archive_format, "GROUP_FILES", 4)
    (tmp_path / "key").write_text(KEY)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.setenv("QUIESCE_PLAIN_REPOSITORIES", str(tmp_path / "plain"))
    create_encrypted_repository(tmp_path / "repository")
    with closing(ArchivedReplica(tmp_path)) as source:
        source.apply_ok(*map(create_user, ("unchanged", "deleted", "once", "twice")))
        source.back_up("s1")
        for name in ("deleted", "once", "twice"):
            change_user(source, name, delete=name == "deleted")
        source.write_file()
        change_user(source, "twice")
        for _ in range(3):
            source.write_file()
        summarize_full_groups(source.archive)
        yield source


@pytest.fixture
def plain(source: ArchivedReplica, tmp_path: Path) -> Archive:
    """A plain copy."""
    archive = Archive(open_repository(tmp_path / "plain", create=True), "c1")
    copy_first_snapshot(source.repository, archive.repository)
    copy_archive(source.archive, archive)
    return archive


def restore(
    repository: Repository, capsys: Capture, target: str = "end", *extra: str
) -> tuple[dict[str, Account], Any]:
    """Return the restored accounts, and the warnings. The dry run must announce the same."""
    data = Path(repository.location).parent / "new"
    results = []
    arguments = ["restore", f"--at={target}", f"--repository={repository.location}", f"--data={data}", "--output=json"]
    for options in (["--dry-run"], ["--nodes=1"]):
        assert run([*arguments, *extra, *options]) == 0
        results.append(json.loads(capsys.readouterr().out.splitlines()[-1]))
    accounts = read_accounts(data / "node-1")
    assert [result["users"] or 0 for result in results] == [len(accounts)] * 2
    assert results[0]["warnings"] == results[1]["warnings"]
    return accounts, results[1]["warnings"]


def has_hashes(data: bytes) -> bool:
    return any(secret in data for secret in HASHES)


def test_encrypted_copy_restores_the_last_users(source: ArchivedReplica, tmp_path: Path, capsys: Capture) -> None:
    copy_first_snapshot(source.repository, second := create_encrypted_repository(tmp_path / "second"))
    copy_archive(source.archive, Archive(second, "c1"))
    assert restore(second, capsys) == (get_accounts(source), [])


def test_earlier_time_without_revocations_gives_the_users_of_that_time(
    source: ArchivedReplica, capsys: Capture
) -> None:
    change_user(source, "created")
    expected = get_accounts(source)
    time_ms = source.now_ms
    change_user(source, "created", delete=True)
    source.write_file()
    accounts, [warning] = restore(source.repository, capsys, format_exact_time(time_ms), "--without-revocations")
    assert accounts == expected
    assert f"{format_time(time_ms)}. Later revocations are lost" in warning


def test_archive_of_an_earlier_version_keeps_its_warning(source: ArchivedReplica, capsys: Capture) -> None:
    manifest = source.repository.read_manifest("s1")
    assert manifest.user_table is not None
    earlier = replace(manifest, user_table=replace(manifest.user_table, changes_logged=False))
    source.repository.objects.replace(storage.format_manifest_name("s1"), encode_manifest(earlier))
    _, [warning] = restore(source.repository, capsys)
    assert f"{format_time(manifest.log_position.time_ms)}. Later revocations are lost" in warning


def test_refused_change_of_a_user_is_not_logged(source: ArchivedReplica) -> None:
    assert source.apply(create_user("unchanged"))[0].HasField("failure")
    assert not source.replica.read_changes(source.end.position)


def test_node_loads_archived_users_only_on_request(source: ArchivedReplica, tmp_path: Path) -> None:
    restore_node(tmp_path / "drill", source.repository, "s1", 1, "c2", {1: "127.0.0.1:1"}, until=source.end.position)
    assert not read_accounts(tmp_path / "drill")


def test_summaries_and_history_have_no_hashes(source: ArchivedReplica) -> None:
    summaries = read_plain_text(source.repository, [storage.SUMMARIES])
    assert b"twice" in summaries
    assert not has_hashes(summaries)
    assert not list_statements(read_timeline(source.archive), StatementFilter(), 10)


def test_plain_copy_has_the_same_chain_and_lengths_but_no_hashes(source: ArchivedReplica, plain: Archive) -> None:
    assert has_hashes(source.archive.read_file(1).data)
    assert not has_hashes(read_plain_text(plain.repository))
    assert plain.read_file(1).header == source.archive.read_file(1).header
    assert plain.list_files(0) == source.archive.list_files(0)
    assert not report_damage(plain.repository, 1, 1).damages


def test_plain_archive_drops_the_hashes_that_it_is_given(source: ArchivedReplica, plain: Archive) -> None:
    write_archive(plain.repository, "other", source.replica.read_changes())
    assert not has_hashes(read_plain_text(plain.repository))


def test_repair_of_a_plain_copy_brings_no_hashes(source: ArchivedReplica, plain: Archive) -> None:
    plain.repository.objects.replace(plain.format_name(1), plain.read_file(1).data[:-1] + b"\1")
    with pytest.raises(DamagedObject):
        plain.read_file(1)
    assert not repair_repository(plain.repository, source.repository, 1, 1).remaining_damages
    plain.read_file(1)
    assert not has_hashes(read_plain_text(plain.repository))


@pytest.mark.parametrize("is_forged", [False, True])
def test_repair_from_a_plain_copy_leaves_out_the_affected_users(
    source: ArchivedReplica, plain: Archive, capsys: Capture, is_forged: bool
) -> None:
    if is_forged:
        plain.repository.objects.replace(plain.format_name(1), source.archive.read_file(1).data)
    source.repository.objects.delete(source.archive.format_name(1))
    assert not repair_repository(source.repository, plain.repository, 1, 1).remaining_damages
    accounts, [warning] = restore(source.repository, capsys)
    assert accounts == {name: get_accounts(source)[name] for name in ("unchanged", "twice")}
    assert "could not be restored: once." in warning


def test_forged_frame_creates_no_user(source: ArchivedReplica, plain: Archive, capsys: Capture) -> None:
    change_user(source, "intruder")
    changes = source.replica.read_changes(source.end.position)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(archive_format, "remove_secret", lambda message: message)
        plain.append(source.end, changes, source.replica.position, source.now_ms)
    copy_archive(plain, source.archive)
    accounts, [warning] = restore(source.repository, capsys)
    assert "intruder" not in accounts
    assert "could not be restored: intruder." in warning


@pytest.mark.parametrize(("plain_part", "names"), [("changes", ["unchanged"]), ("snapshot", [])])
def test_copy_through_a_plain_repository_gives_no_stale_user(
    source: ArchivedReplica, plain: Archive, tmp_path: Path, capsys: Capture, plain_part: str, names: list[str]
) -> None:
    second = create_encrypted_repository(tmp_path / "second")
    copy_first_snapshot(plain.repository if plain_part == "snapshot" else source.repository, second)
    copy_archive(plain if plain_part == "changes" else source.archive, Archive(second, "c1"))
    assert list(restore(second, capsys)[0]) == names
