"""A restore brings back no access that was revoked after its recovery point, and adds none that was given later."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from quiesce.errors import InvalidRequest, RestoreDiffers
from quiesce.internal.v1.peer_pb2 import Account, ChangeAccount
from quiesce.text import format_exact_time, format_time
from quiesce.v1.access_pb2 import ROLE_ADMIN, ROLE_AUDITOR, ROLE_READER, ROLE_WRITER
from quiesce.v1.node_pb2 import NodeStatus, RestoreExclusions, RestoreNodeRequest
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce.v1.users_pb2 import DatabaseGrant, TokenInfo, User
from quiesce_cli.terminal.main import run
from quiesce_coordinator.jobs.restore import NewMembers, choose_node_request
from quiesce_core.repository import Repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.snapshots.restore_check import read_restored_accounts
from quiesce_core.repository.snapshots.restore_plan import PlannedRestore, plan_restore
from quiesce_core.repository.snapshots.users import put_user_table
from quiesce_core.snapshot.manifest import Ancestor, Takeover
from tests.support.nodes.accounts import KEY, create_encrypted_repository, read_accounts
from tests.support.nodes.entries import command, new_database
from tests.support.repository.archived import ArchivedReplica

pytestmark = pytest.mark.extended

KEPT = TokenInfo(id="a" * 64)
LEAKED = TokenInfo(id="b" * 64)
ADDED = TokenInfo(id="c" * 64)


def build_account(hashed: str = "old", **fields: Any) -> Account:
    user = User(**{"name": "ada", "roles": [ROLE_WRITER], "tokens": [KEPT, LEAKED], **fields})
    return Account(user=user, password_hash=hashed)


def grant(*ids: int, pending: bool = False) -> dict[str, Any]:
    """Return the fields of a user of `people`, whose id is 1."""
    return {"databases": ["people"], "grants": [DatabaseGrant(database="people", database_ids=ids, pending=pending)]}


def store(source: ArchivedReplica, account: Account | None) -> None:
    current = source.replica.state.store.state.accounts.get("ada", Account())
    change = ChangeAccount(account=account or current, delete=account is None, expected_version=current.version)
    source.apply_ok(command(change_account=change))


def plan(repository: Repository, earlier: RestoreNodeRequest | None = None, **fields: Any) -> PlannedRestore:
    return plan_restore(
        {"default": repository}, RestoreSnapshotRequest(snapshot_id="s1", **fields), nodes=(), earlier=earlier
    )


def load(planned: PlannedRestore) -> Account | None:
    """Return the account that a node would load."""
    point = RecoveryPoint(planned.repository, planned.snapshot, until=planned.until)
    accounts, _ = read_restored_accounts(point, planned.exclusions)
    for account in accounts:
        account.ClearField("version")
    return next(iter(accounts), None)


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ArchivedReplica]:
    (tmp_path / "key").write_text(KEY)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key"))
    create_encrypted_repository(tmp_path / "repository")
    with closing(ArchivedReplica(tmp_path)) as source:
        source.apply_ok(new_database())
        yield source


@pytest.fixture
def revoked(source: ArchivedReplica) -> ArchivedReplica:
    """A token of the snapshot `s1` is revoked in the archive."""
    store(source, build_account())
    source.back_up("s1")
    source.write_file()
    store(source, build_account(tokens=[KEPT]))
    source.write_file()
    return source


# The account at the recovery point, at the end, and after the restore.
CASES = {
    "token": ({}, {"tokens": [KEPT, ADDED]}, {"tokens": [KEPT]}),
    "password": ({}, {"hashed": "new"}, {"hashed": ""}),
    "first password": ({"hashed": ""}, {}, {"hashed": ""}),
    "deleted": ({}, None, None),
    "created again": ({}, {"created_ms": 1}, None),
    "locked": ({}, {"locked": True}, {"locked": True}),
    "unlocked": ({"locked": True}, {}, {"locked": True}),
    "demoted": ({"roles": [ROLE_ADMIN]}, {"roles": [ROLE_READER]}, {"roles": [ROLE_READER]}),
    "promoted": ({}, {"roles": [ROLE_ADMIN]}, {}),
    "other role": ({}, {"roles": [ROLE_AUDITOR]}, {"roles": []}),
    "restricted": ({}, grant(1), grant(1)),
    "unrestricted": (grant(1), {}, grant(1)),
    "fewer databases": ({"databases": ["a", "b"]}, {"databases": ["b", "c"]}, {"databases": ["b"]}),
    "other database": ({"databases": ["a"]}, {"databases": ["b"]}, {"databases": ["a"], "locked": True}),
    "database dropped": (grant(pending=True), grant(1), grant(pending=True)),
    "name reused": (grant(1), grant(7), {**grant(1), "locked": True}),
    "name reused, not bound": (grant(pending=True), grant(7), grant(7)),
}


@pytest.mark.parametrize("case", CASES)
def test_user_keeps_what_both_states_allow(source: ArchivedReplica, case: str) -> None:
    before, after, expected = (None if fields is None else build_account(**fields) for fields in CASES[case])
    store(source, before)
    source.back_up("s1")
    store(source, after)
    source.write_file()
    planned = plan(source.repository)
    assert load(planned) == expected
    assert len(planned.to_message().revoked_access.users) == (expected != before)


def test_point_in_time_restore_names_what_stays_revoked(
    source: ArchivedReplica, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source.back_up("s1")
    store(source, build_account())
    at = format_exact_time(source.now_ms)
    store(source, build_account("new", tokens=[KEPT]))
    source.write_file()

    arguments = ["restore", f"--at={at}", f"--repository={source.repository.location}", f"--data={tmp_path}/new"]
    for option in ("--dry-run", "--nodes=2"):
        assert run([*arguments, option, "--output=json"]) == 0
        result = json.loads(capsys.readouterr().out.splitlines()[-1])
        assert (result["tokens"], result["warnings"]) == (1, [])
        assert "revoked later: the password and 1 token of `ada`" in result["left_out"][0]
    for node in (1, 2):
        account = read_accounts(tmp_path / f"new/node-{node}")["ada"]
        assert (account.password_hash, list(account.user.tokens)) == ("", [KEPT])


def test_later_snapshot_shows_a_revocation_that_was_not_archived(
    source: ArchivedReplica, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    store(source, build_account())
    source.back_up("s1")
    store(source, build_account(tokens=[KEPT]))
    later = source.back_up("s2")
    arguments = ["restore", "s1", f"--repository={source.repository.location}", f"--data={tmp_path}/new"]
    assert run([*arguments, "--nodes=1", "--output=json"]) == 0
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert result["tokens"] == 1
    assert f"{format_time(later.log_position.time_ms)}. Later revocations are lost" in result["warnings"][0]


@pytest.mark.parametrize("fault", ["gap", "missing file"])
def test_revocation_after_lost_changes_still_counts(source: ArchivedReplica, fault: str) -> None:
    store(source, build_account())
    source.back_up("s1")
    source.write_file()
    store(source, build_account(locked=True))
    if fault == "gap":
        source.lose_changes()
    else:
        source.write_file()
        source.repository.objects.delete(source.archive.format_name(source.end.number))
    store(source, build_account(tokens=[KEPT]))
    source.write_file()
    planned = plan(source.repository)
    assert load(planned) == build_account(tokens=[KEPT])
    assert not planned.exclusions.revoked_access.is_current


@pytest.mark.parametrize("kind", ["restored", "promoted", "trial"])
def test_successor_counts_but_a_test_restore_does_not(revoked: ArchivedReplica, kind: str) -> None:
    repository = revoked.repository
    first = repository.read_manifest("s1")
    index = first.log_position.index
    end_index = revoked.end.position.log_index if kind == "restored" else index
    takeover = Takeover("c1", "c1", index, 0, revoked.now_ms) if kind == "promoted" else None
    later = replace(
        first,
        snapshot_id="s2",
        cluster_id="c2",
        log_position=replace(first.log_position, index=index + 1000),
        ancestors=[Ancestor("c1", index, end_index, takeover)],
        user_table=put_user_table(repository, [build_account(locked=True)]),
    )
    repository.publish_manifest(later)
    assert load(plan(repository)) == build_account(tokens=[KEPT], locked=kind != "trial")


# The account at the recovery point, at the end of a successor that branched off earlier, and after the restore.
BRANCH_CASES = {
    "token": ({"tokens": [KEPT, LEAKED, ADDED]}, {"tokens": [KEPT]}, {"tokens": [KEPT, ADDED]}),
    "password": ({}, {"hashed": "new"}, {"hashed": ""}),
    "own password": ({"hashed": "own"}, {"hashed": "new"}, {"hashed": "own"}),
    "deleted": ({}, None, None),
    "own user": ({"created_ms": 1}, None, {"created_ms": 1}),
    "demoted": ({"roles": [ROLE_ADMIN]}, {"roles": [ROLE_READER]}, {"roles": [ROLE_READER]}),
    "own role": ({"roles": [ROLE_ADMIN]}, {"locked": True}, {"roles": [ROLE_ADMIN], "locked": True}),
    "own database": ({"databases": ["a", "b", "c"]}, {"databases": ["a"]}, {"databases": ["a", "c"]}),
}


@pytest.mark.parametrize("case", BRANCH_CASES)
@pytest.mark.parametrize("fork", ["kept", "deleted"])
def test_successor_from_an_earlier_point_revokes_what_it_inherited(source, case, fork):
    inherited = {"databases": ["a", "b"]}
    own, later, expected = (
        None if fields is None else build_account(**inherited | fields) for fields in BRANCH_CASES[case]
    )
    if fork == "kept":
        source.back_up("s0")
    store(source, build_account(**inherited))
    fork_index = source.replica.state.applied[0]
    if fork == "deleted":
        store(source, build_account(**inherited))
        source.back_up("s0")
    store(source, own)
    restored = source.back_up("s1")
    source.write_file()
    successor = replace(
        restored,
        snapshot_id="s2",
        cluster_id="c2",
        log_position=replace(restored.log_position, index=fork_index + 1000),
        ancestors=[Ancestor("c1", fork_index, source.end.position.log_index)],
        user_table=put_user_table(source.repository, [later] if later else []),
    )
    source.repository.publish_manifest(successor)
    assert load(plan(source.repository)) == expected


def test_option_and_standby_get_the_users_of_the_point(revoked: ArchivedReplica) -> None:
    assert load(plan(revoked.repository, exclusions=RestoreExclusions(revocations=True))) == build_account()
    at = {"position": {"index": revoked.repository.read_manifest("s1").log_position.index, "number": 2**32 - 1}}
    assert load(plan(revoked.repository, standby=True, at=at)) == build_account()


def test_late_node_gets_the_same_users_as_the_others(revoked: ArchivedReplica) -> None:
    earlier = RestoreNodeRequest(snapshot_id="s1", exclusions=plan(revoked.repository).exclusions)
    store(revoked, None)
    revoked.write_file()
    retry = plan(revoked.repository, earlier)
    assert load(retry) == build_account(tokens=[KEPT])
    assert not retry.exclusions.revoked_access.is_current

    other = RestoreNodeRequest(snapshot_id="s1", exclusions=RestoreExclusions(revocations=True))
    with pytest.raises(RestoreDiffers):
        choose_node_request(other, NewMembers(earlier_request=earlier))


def test_node_that_would_ignore_the_revocations_is_refused(revoked: ArchivedReplica) -> None:
    nodes = [NodeStatus(node_id=2, version="0.7.0", supported_level=5)]
    with pytest.raises(InvalidRequest, match="node 2 runs version"):
        plan_restore(
            {"default": revoked.repository}, RestoreSnapshotRequest(snapshot_id="s1"), nodes=nodes, earlier=None
        )
