"""Users in snapshots: where they are stored, where they never go, and how they come back."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from quiesce.errors import DamagedObject, DirectoryNotEmpty, ExitCode, StagingSharesAuthority
from quiesce.v1.node_pb2 import NodeStatus, RestoreExclusions
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce_cli.terminal.main import run
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.keys import generate_key, rotate_keys
from quiesce_core.repository.maintenance.damage import repair_repository, report_damage
from quiesce_core.repository.maintenance.garbage import collect_garbage, find_unreusable_objects
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.repository import ObjectListing
from quiesce_core.repository.snapshots.restore_plan import plan_snapshot_restore
from quiesce_core.repository.snapshots.users import put_user_table, read_user_table
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import Manifest, encode_manifest
from quiesce_node.offline.restore import restore_node
from quiesce_node.offline.salvage import read_survivor, salvage_node
from tests.support.nodes.accounts import (
    HASHES,
    KEY,
    copy_first_snapshot,
    create_encrypted_repository,
    create_user,
    read_accounts,
)
from tests.support.nodes.directories import make_survivor_node, read_tree
from tests.support.nodes.entries import Replica, alter, create, new_class, new_database
from tests.support.nodes.restored import back_up, new_replica
from tests.support.repository.verification import verify_snapshot

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    replica = new_replica(tmp_path / "original")
    replica.apply_ok(new_database(), alter(new_class("A")), create_user("web"))
    replica.write(create("A", k=1))
    yield replica
    replica.state.close()


@pytest.fixture
def plain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Repository:
    monkeypatch.setenv("QUIESCE_PLAIN_REPOSITORIES", str(tmp_path / "plain"))
    return open_repository(tmp_path / "plain", create=True)


@pytest.fixture
def encrypted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Repository:
    (tmp_path / "key").write_text(KEY)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    return create_encrypted_repository(tmp_path / "encrypted")


def list_user_tables(repository: Repository) -> list[Path]:
    return sorted(Path(repository.location).rglob("*.users"))


def has_hashes(repository: Repository) -> bool:
    return any(secret in data for data in read_tree(Path(repository.location)).values() for secret in HASHES)


def run_restore(repository: Repository, *options: str) -> int:
    data = Path(repository.location).parent / "new"
    return run(["restore", "s1", f"--repository={repository.location}", f"--data={data}", "--nodes=2", *options])


def test_every_node_gets_the_users_of_the_log_position(
    replica: Replica, encrypted: Repository, tmp_path: Path, capsys: Capture
) -> None:
    expected = dict(replica.state.store.state.accounts)
    manifest = back_up(replica, encrypted, "s1")
    replica.apply_ok(create_user("later"))
    assert back_up(replica, encrypted, "s2").content_id == manifest.content_id

    assert run_restore(encrypted) == 0

    assert [read_accounts(tmp_path / f"new/node-{node}") for node in (1, 2)] == [expected, expected]
    printed = " ".join(capsys.readouterr().out.split())
    assert "Restored: database `people`: 1 record 1 user and 1 token" in printed
    assert "Later revocations are lost" in printed
    assert "users create" not in printed
    assert not has_hashes(encrypted)
    assert not any(secret in encode_manifest(manifest) for secret in HASHES)


@pytest.mark.parametrize(("option", "reason"), [("--staging", "(staging)"), ("--without-users", "(--without-users)")])
def test_an_option_leaves_out_the_users(
    replica: Replica, encrypted: Repository, tmp_path: Path, capsys: Capture, option: str, reason: str
) -> None:
    back_up(replica, encrypted, "s1")
    assert run_restore(encrypted, option, "--output=json") == 0
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (result["users"], result["warnings"]) == (None, [])
    assert reason in result["left_out"][0]
    assert not read_accounts(tmp_path / "new/node-1")


def test_a_node_loads_users_only_on_request(replica: Replica, encrypted: Repository, tmp_path: Path) -> None:
    back_up(replica, encrypted, "s1")
    restore_node(tmp_path / "drill", encrypted, "s1", 1, "c2", {1: "127.0.0.1:1"})
    assert not read_accounts(tmp_path / "drill")


def test_a_plain_repository_gets_no_users(replica: Replica, plain: Repository, capsys: Capture) -> None:
    assert back_up(replica, plain, "s1").user_table is None
    assert not has_hashes(plain)
    assert run_restore(plain) == 0
    assert "Left out: users, with their passwords and tokens" in " ".join(capsys.readouterr().out.split())


def test_a_partial_snapshot_has_no_users(replica: Replica, encrypted: Repository) -> None:
    assert back_up(replica, encrypted, "s1", ("people",)).user_table is None
    assert not list_user_tables(encrypted)


def test_only_an_encrypted_copy_keeps_the_users(
    replica: Replica, encrypted: Repository, plain: Repository, tmp_path: Path
) -> None:
    manifest = back_up(replica, encrypted, "s1")
    second = create_encrypted_repository(tmp_path / "second")
    for target in (plain, second):
        assert copy_first_snapshot(encrypted, target)
        assert not copy_first_snapshot(encrypted, target)
        assert not copy_first_snapshot(target, encrypted)
        verify_snapshot(target, "s1")
    assert not has_hashes(plain)
    assert manifest.user_table is not None
    assert manifest.user_table.digest.encode() not in plain.read_manifest_bytes("s1")[1]
    assert [account.user.name for account in read_user_table(second, second.read_manifest("s1"))] == ["web"]


def test_forged_plain_manifest_does_not_leak_users(replica: Replica, encrypted: Repository, plain: Repository) -> None:
    manifest = back_up(replica, encrypted, "s1")
    copy_first_snapshot(encrypted, plain)
    plain.objects.replace(storage.format_manifest_name("s1"), encode_manifest(manifest))
    repair_repository(plain, encrypted, 1, 1)
    assert not has_hashes(plain)


def test_a_user_table_is_collected_after_its_last_snapshot(replica: Replica, encrypted: Repository) -> None:
    old_accounts = list(replica.state.store.state.accounts.values())
    first = back_up(replica, encrypted, "s1")
    assert back_up(replica, encrypted, "s2").user_table == first.user_table
    replica.apply_ok(create_user("later"))
    back_up(replica, encrypted, "s3")
    remove_snapshot(encrypted, "s1", lambda _: None, now_ms=1)
    collect_garbage(encrypted, 2, grace_ms=0)
    assert len(list_user_tables(encrypted)) == 2

    remove_snapshot(encrypted, "s2", lambda _: None, now_ms=3)
    collect_garbage(encrypted, 4)
    # A new snapshot must not depend on an object that is about to be removed.
    assert put_user_table(encrypted, old_accounts, find_unreusable_objects(encrypted)) != first.user_table
    collect_garbage(encrypted, 5, grace_ms=0)

    assert len(list_user_tables(encrypted)) == 1
    verify_snapshot(encrypted, "s3")


@pytest.mark.parametrize("is_missing", [False, True])
def test_a_damaged_user_table_is_found_and_repaired(
    replica: Replica, encrypted: Repository, tmp_path: Path, capsys: Capture, is_missing: bool
) -> None:
    manifest = back_up(replica, encrypted, "s1")
    second = create_encrypted_repository(tmp_path / "second")
    copy_first_snapshot(encrypted, second)
    [path] = list_user_tables(encrypted)
    data = path.read_bytes()
    path.unlink()
    if is_missing:
        assert not ObjectListing(encrypted).is_intact(manifest)
    else:
        path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))

    assert [damage.snapshots for damage in report_damage(encrypted, 0, 1).damages] == [["s1"]]
    with pytest.raises(DamagedObject):
        verify_snapshot(encrypted, "s1")
    with pytest.raises(DamagedObject):
        restore_node(tmp_path / "drill", encrypted, "s1", 1, "c2", {1: "127.0.0.1:1"})
    for options in (["--dry-run"], []):
        assert run_restore(encrypted, *options) == DamagedObject.exit_code
        assert "`--without-users`" in capsys.readouterr().err
    assert run_restore(encrypted, "--without-users") == 0

    assert not repair_repository(encrypted, second, 0, 2).remaining_damages
    verify_snapshot(encrypted, "s1")


def test_users_survive_a_rotation_of_keys(replica: Replica, encrypted: Repository) -> None:
    manifest = back_up(replica, encrypted, "s1")
    new_key = generate_key()
    assert encrypted.encrypted is not None
    rotate_keys(encrypted.encrypted, encrypted.id, {"new": new_key}, 2)
    rotated = open_repository(encrypted.location, key=new_key)
    assert read_user_table(rotated, back_up(replica, rotated, "s2")) == read_user_table(rotated, manifest) != []


def test_a_dry_run_lists_the_same_and_writes_nothing(
    replica: Replica, encrypted: Repository, tmp_path: Path, capsys: Capture
) -> None:
    def list_modification_times() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in (tmp_path, *(tmp_path / "encrypted").rglob("*"))}

    back_up(replica, encrypted, "s1")
    before = list_modification_times()
    assert run_restore(encrypted, "--dry-run", "--output=json") == 0
    assert list_modification_times() == before
    planned = json.loads(capsys.readouterr().out.splitlines()[-1])

    assert run_restore(encrypted, "--output=json") == 0
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert {name for name in planned if planned[name] != result[name]} == {"dry_run"}
    assert (result["databases"], result["users"], result["tokens"]) == (["people"], 1, 1)


def test_a_dry_run_fails_like_the_restore(replica: Replica, encrypted: Repository, tmp_path: Path) -> None:
    back_up(replica, encrypted, "s1")
    assert run_restore(encrypted, "--dry-run", "--without-database=shop") == ExitCode.INVALID
    assert run_restore(encrypted, "--dry-run", "--without-index=people/A.x") == ExitCode.INVALID
    next((tmp_path / "encrypted").rglob("*.pack")).unlink()
    assert run_restore(encrypted, "--dry-run") == DamagedObject.exit_code
    (tmp_path / "new/other").mkdir(parents=True)
    assert run_restore(encrypted, "--dry-run") == run_restore(encrypted) == DirectoryNotEmpty.exit_code


def test_salvage_keeps_the_users(tmp_path: Path) -> None:
    survivor = read_survivor(make_survivor_node(tmp_path / "old", [create_user("web")]))
    salvage_node(survivor, tmp_path / "new", node_id=1, address="127.0.0.1:1")
    assert list(read_accounts(tmp_path / "new")) == ["web"]


@pytest.fixture
def production(replica: Replica, encrypted: Repository) -> Manifest:
    return replace(back_up(replica, encrypted, "s1"), authority_fingerprints=["new", "old"])


@pytest.mark.parametrize(
    ("request_message", "second_node", "with_users"),
    [
        (RestoreSnapshotRequest(), NodeStatus(authority_fingerprints=["old"]), True),
        (RestoreSnapshotRequest(exclusions=RestoreExclusions(users=True)), NodeStatus(), False),
        (RestoreSnapshotRequest(staging=True), NodeStatus(), False),
        (RestoreSnapshotRequest(exclusions=RestoreExclusions(staging=True)), NodeStatus(), False),
        (RestoreSnapshotRequest(), NodeStatus(staging=True), False),
    ],
)
def test_all_nodes_load_the_users_or_none(
    encrypted: Repository,
    production: Manifest,
    request_message: RestoreSnapshotRequest,
    second_node: NodeStatus,
    with_users: bool,
) -> None:
    plan = plan_snapshot_restore(encrypted, production, request_message, [NodeStatus(), second_node])
    assert plan.with_users is with_users


@pytest.mark.parametrize("is_configured", [False, True])
def test_staging_must_not_trust_an_authority_of_production(
    encrypted: Repository, production: Manifest, is_configured: bool
) -> None:
    statuses = [NodeStatus(staging=is_configured), NodeStatus(node_id=2, authority_fingerprints=["own", "old"])]
    with pytest.raises(StagingSharesAuthority, match="node 2"):
        plan_snapshot_restore(encrypted, production, RestoreSnapshotRequest(staging=not is_configured), statuses)
