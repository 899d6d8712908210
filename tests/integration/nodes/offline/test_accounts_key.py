"""Under `quiesce up`, an unencrypted repository stores users with the accounts key, which only they need."""

import json
import os
import stat
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from dev.harness.archives import read_plain_text
from quiesce.errors import DamagedObject, FileUnusable, UserNotInHistory
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.v1.changes_pb2 import AccountChange
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_cli.terminal.commands.cluster import up
from quiesce_cli.terminal.main import run
from quiesce_core.recovery.history.filter_names import CurrentNames, check_filter_names
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import decrypt_secret
from quiesce_core.repository.archive.history import open_history
from quiesce_core.repository.archive.search import StatementFilter
from quiesce_core.repository.keys.accounts_key import enable_accounts_key, get_accounts_key_path, read_accounts_keys
from quiesce_core.repository.keys.keys import generate_key
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive
from quiesce_core.repository.maintenance.damage import repair_repository, report_damage
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.repository import get_user_table_name
from quiesce_core.repository.snapshots.users import read_user_table
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.protection import ACCOUNTS_KEY_COPY_VARIABLE, ACCOUNTS_KEY_VARIABLE
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.manifest import encode_manifest
from quiesce_node.levels import LEVEL
from quiesce_node.offline.restore import restore_node
from tests.support.nodes.accounts import (
    HASHES,
    KEY,
    copy_first_snapshot,
    create_encrypted_repository,
    create_user,
    read_accounts,
)
from tests.support.nodes.entries import alter, command, create, new_class, new_database, write
from tests.support.repository.archived import ArchivedReplica
from tests.support.repository.verification import verify_snapshot

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def key_file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path / "config/quiesce/accounts.key"


@pytest.fixture
def key_copy(tmp_path):
    (tmp_path / "cluster").mkdir()
    return tmp_path / "cluster/accounts.key"


@pytest.fixture
def source(tmp_path, key_copy):
    """After the snapshot `s1`, a record and the user `later` are created, and the user `revoked` loses its token."""
    enable_accounts_key(key_copy.parent)
    with closing(ArchivedReplica(tmp_path)) as source:
        source.apply_ok(command(raise_level=ClusterLevel(level=LEVEL, version="test")))
        source.apply_ok(new_database(), alter(new_class("A")), create_user("web"), create_user("revoked"))
        source.back_up("s1")
        source.apply_ok(create_user("later"), write(create("A", k=1)))
        revocation = create_user("revoked")
        revocation.change_account.account.user.ClearField("tokens")
        revocation.change_account.expected_version = get_accounts(source)["revoked"].version
        source.apply_ok(revocation)
        source.write_file()
        yield source


@pytest.fixture
def restore(tmp_path, capsys):
    def restore(repository, *options):
        # The command does not run under `quiesce up`.
        os.environ.pop(ACCOUNTS_KEY_VARIABLE, None)
        os.environ.pop(ACCOUNTS_KEY_COPY_VARIABLE, None)
        arguments = [f"--repository={repository.location}", f"--data={tmp_path}/new", "--nodes=1", "--output=json"]
        assert run(["restore", *(options or ["--at=end"]), *arguments]) == 0
        return read_accounts(tmp_path / "new/node-1"), json.loads(capsys.readouterr().out.splitlines()[-1])

    return restore


@pytest.fixture
def encrypted(tmp_path, monkeypatch):
    (tmp_path / "key").write_text(KEY)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.setenv("QUIESCE_PLAIN_REPOSITORIES", f"{tmp_path}/repository,{tmp_path}/plain")
    return create_encrypted_repository(tmp_path / "encrypted")


def get_accounts(source):
    return dict(source.replica.state.store.state.accounts)


def has_hashes(repository):
    return any(secret in read_plain_text(repository) for secret in HASHES)


def copy_all(source, target):
    copy_first_snapshot(source, target)
    copy_archive(Archive(source, "c1"), Archive(target, "c1"))
    return target


def test_users_come_back_through_plain_and_encrypted_copies(source, encrypted, restore, tmp_path):
    plain = copy_all(copy_all(source.repository, encrypted), open_repository(tmp_path / "plain", create=True))
    accounts, result = restore(plain)
    assert (accounts, result["warnings"]) == (get_accounts(source), [])
    assert not any(map(has_hashes, (source.repository, plain)))


def test_later_revocation_stays_in_force(source, restore):
    accounts, _ = restore(source.repository, "s1")
    assert {name: len(account.user.tokens) for name, account in accounts.items()} == {"web": 1, "revoked": 0}


@pytest.mark.parametrize("content", [None, "QK-damaged", generate_key()], ids=["lost", "damaged", "wrong"])
def test_records_need_no_key(source, restore, key_file, key_copy, tmp_path, content):
    key_copy.unlink()
    key_file.unlink()
    if content is not None:
        key_file.write_text(content)

    verify_snapshot(source.repository, "s1")
    assert not report_damage(source.repository, 1, 1).damages
    restore_node(tmp_path / "drill", source.repository, "s1", 1, "c2", {1: "127.0.0.1:1"})
    # All nodes of a cluster need the same users.
    with pytest.raises(FileUnusable, match="lacks the key"):
        restore_node(tmp_path / "node", source.repository, "s1", 1, "c2", {1: "127.0.0.1:1"}, with_users=True)

    accounts, result = restore(source.repository)
    assert (accounts, result["users"], result["records"]) == ({}, None, 1)
    assert f"{key_file} lacks their key" in result["left_out"][0]


@pytest.mark.parametrize("content", [None, generate_key()], ids=["lost", "replaced"])
def test_users_survive_the_loss_of_the_key_file(source, restore, key_file, key_copy, content):
    key_file.unlink()
    if content is not None:
        key_file.write_text(content)
    source.apply_ok(create_user("meanwhile"))
    source.write_file()
    assert source.back_up("s2").user_table.user_count == 4

    assert f"added from {key_copy}" in enable_accounts_key(key_copy.parent)
    assert key_file.read_text() == key_copy.read_text()
    assert restore(source.repository, "s1", "--at=end")[0] == get_accounts(source)


async def test_up_reports_and_repairs_key_files_while_it_runs(key_file, key_copy, monkeypatch):
    monkeypatch.setattr(up, "run_periodically", AsyncMock())
    enable_accounts_key(key_copy.parent)
    key = key_file.read_text()
    messages = []
    await up.watch_accounts_key(Mock(print_message=messages.append))
    check_files, _ = up.run_periodically.call_args.args
    for damage in (key_copy.unlink, lambda: key_file.write_text("QK-damaged"), key_file.unlink):
        damage()
        await check_files()
        await check_files()
    assert key_file.read_text() == key
    assert [message.startswith("Warning: a restore may not") for message in messages] == [True, False]


def test_records_are_backed_up_while_both_key_files_are_missing(source, restore, key_file, key_copy):
    key_copy.unlink()
    saved = key_file.rename(key_file.with_name("saved"))
    source.apply_ok(create_user("unprotected"))
    source.write_file()
    assert source.back_up("s2").user_table is None
    assert not has_hashes(source.repository)

    saved.rename(key_file)
    accounts, result = restore(source.repository, "s1", "--at=end")
    assert accounts.keys() == {"web", "revoked", "later"}
    assert "could not be restored: unprotected" in result["warnings"][0]


def test_file_can_hold_several_keys(source, restore, key_file):
    old_key = key_file.read_text()
    new_key = generate_key()
    key_file.write_text(f"{new_key}\n{old_key}")
    source.apply_ok(create_user("newest"))
    source.write_file()
    assert source.back_up("s2").user_table.key_id != source.repository.read_manifest("s1").user_table.key_id
    assert restore(source.repository, "s1", "--at=end")[0] == get_accounts(source)


def test_later_snapshot_with_an_unknown_key_does_not_prevent_a_restore(source, restore, key_file):
    old_key = key_file.read_text()
    key_file.write_text(generate_key())
    source.back_up("s2")
    key_file.write_text(old_key)
    assert restore(source.repository, "s1")[0].keys() == {"web", "revoked"}


def test_history_knows_users_that_changed_nothing(source, key_file, key_copy):
    def check_user(name):
        history = open_history(Archive(source.repository, "c1"))
        check_filter_names(history, GetHistoryRequest(user=name), StatementFilter(), CurrentNames())

    source.apply_ok(create_user("unarchived"))
    source.lose_changes()
    source.back_up("s2")
    check_user("unarchived")
    # Without the key, only the archive shows which users existed.
    key_file.unlink()
    key_copy.unlink()
    check_user("later")
    with pytest.raises(UserNotInHistory):
        check_user("nobody")


def test_key_file_alone_does_not_change_backups(source):
    del os.environ[ACCOUNTS_KEY_VARIABLE]
    assert source.back_up("s2").user_table is None


def test_table_is_repaired_and_collected_without_the_key(source, key_file, key_copy, tmp_path):
    repository = source.repository
    table = repository.read_manifest("s1").user_table
    later_table = source.back_up("s2").user_table
    assert source.back_up("s3").user_table == later_table != table
    key_file.unlink()
    key_copy.unlink()
    copy = copy_all(repository, open_repository(tmp_path / "plain", create=True))

    path = Path(repository.location, get_user_table_name(table))
    repository.objects.replace(get_user_table_name(table), path.read_bytes()[::-1])
    assert [damage.snapshots for damage in report_damage(repository, 0, 1).damages] == [["s1"]]
    assert not repair_repository(repository, copy, 0, 2).remaining_damages

    remove_snapshot(repository, "s1", lambda _: None, now_ms=3)
    collect_garbage(repository, 4, grace_ms=0)
    assert not path.exists()
    verify_snapshot(repository, "s2")


def test_accounts_without_the_key_are_not_accepted(source):
    manifest = source.repository.read_manifest("s1")
    data = b"QUT\x01"
    table = replace(manifest.user_table, digest=compute_digest(data).hex(), size=len(data))
    source.repository.put_content_addressed(get_user_table_name(table), data)
    with pytest.raises(DamagedObject):
        read_user_table(source.repository, replace(manifest, user_table=table))

    secret = Account(version=1).SerializeToString()
    ciphertext = read_accounts_keys()[0].encrypt("users/web", secret)
    assert decrypt_secret(AccountChange(name="web", secret=ciphertext)) == secret
    for name, stored in (("web", secret), ("web", ciphertext[:-1]), ("web", ciphertext[:20]), ("admin", ciphertext)):
        assert not decrypt_secret(AccountChange(name=name, secret=stored))


def test_repair_fetches_no_plaintext_table(source, encrypted):
    plain = source.repository
    source.repository = encrypted
    manifest = source.back_up("s2")
    forged = replace(manifest, user_table=replace(manifest.user_table, key_id="00"))
    plain.objects.replace(storage.format_manifest_name("s2"), encode_manifest(forged))
    repair_repository(plain, encrypted, 1, 1)
    assert not has_hashes(plain)


def test_encrypted_copy_omits_the_table_while_a_rollback_is_possible(source, encrypted):
    manifest = source.repository.read_manifest("s1")
    held = replace(manifest, source=replace(manifest.source, level=5))
    assert source.repository.adapt_manifest(held) == held
    assert encrypted.adapt_manifest(held).user_table is None


def test_key_is_private_and_created_once(key_file, key_copy):
    assert "does not open the users in any earlier backups" in enable_accounts_key(key_copy.parent)
    content = key_file.read_bytes()
    assert not enable_accounts_key(key_copy.parent)
    assert (get_accounts_key_path(), key_file.read_bytes(), key_copy.read_bytes()) == (key_file, content, content)
    modes = [stat.S_IMODE(path.stat().st_mode) for path in (key_file, key_copy, key_file.parent)]
    assert modes == [0o600, 0o600, 0o700]


@pytest.mark.parametrize("content", ["", "a guessable passphrase", None], ids=["empty", "passphrase", "dangling link"])
def test_invalid_key_file_is_not_replaced(key_file, key_copy, content):
    key_file.parent.mkdir(parents=True)
    if content is None:
        key_file.symlink_to("unmounted")
    else:
        key_file.write_text(content)
    with pytest.raises(FileUnusable, match="Repair it, or move it away"):
        enable_accounts_key(key_copy.parent)
    assert not read_accounts_keys()
