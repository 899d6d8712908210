"""Which methods of the protocol each kind of cluster refuses."""

import contextlib
from unittest.mock import AsyncMock

import pytest
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from dev.harness.protocol import list_methods
from quiesce.errors import ClusterReplaced, ReadOnlyCluster
from quiesce.v1.access_pb2 import ROLE_ADMIN
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_DEMOTED, CLUSTER_ROLE_PRIMARY, CLUSTER_ROLE_STANDBY, Replication
from quiesce.v1.retention_pb2 import CollectGarbageRequest
from quiesce.v1.users_pb2 import RevokeTokensRequest, User
from quiesce_core.server.access import ALL_RIGHTS, CALLER, Caller
from quiesce_core.server.role_guard import build_role_check, build_token_check

USERS = {f"Users/{name}" for name in ("Create", "Update", "SetPassword", "Delete", "CreateToken", "RevokeTokens")}
POLICIES = {f"Policies/{name}" for name in ("Create", "Update", "Apply", "Delete")}
SNAPSHOTS = {f"Snapshots/{name}" for name in ("AcceptLoss", "HandOver", "Delete", "Pin", "Unpin")}
BACKUPS = SNAPSHOTS | {
    "Drills/Run",
    "Recoveries/AbandonUndo",
    "Recoveries/Run",
    "RestorePoints/Create",
    "Retention/Apply",
    "Retention/Collect",
    "Standby/Expect",
}
PATHS = {path.rpartition(".")[2]: path for path in list_methods()}
STANDBY = Replication(role=CLUSTER_ROLE_STANDBY, source={"with_users": True})


async def is_refused(replication: Replication, method: str, request: Message) -> bool:
    with contextlib.suppress(ReadOnlyCluster):
        if check := build_role_check(AsyncMock(return_value=replication), PATHS[method]):
            await check(request)
        return False
    return True


@pytest.mark.parametrize(
    ("replication", "expected"),
    [
        pytest.param(Replication(role=CLUSTER_ROLE_PRIMARY, source=STANDBY.source), set(), id="promoted"),
        pytest.param(STANDBY, USERS | POLICIES | BACKUPS, id="standby"),
        pytest.param(
            Replication(role=CLUSTER_ROLE_STANDBY, source={"staging": True}), POLICIES | BACKUPS, id="staging"
        ),
        pytest.param(Replication(role=CLUSTER_ROLE_DEMOTED), USERS | BACKUPS, id="demoted"),
        pytest.param(
            Replication(role=CLUSTER_ROLE_DEMOTED, successor_id="b"), USERS | POLICIES | BACKUPS, id="replaced"
        ),
    ],
)
async def test_each_role_refuses_exactly_its_methods(replication: Replication, expected: set[str]) -> None:
    assert {method for method in PATHS if await is_refused(replication, method, Empty())} == expected


async def test_standby_accepts_log_outs_and_dry_runs() -> None:
    assert not await is_refused(STANDBY, "Users/RevokeTokens", RevokeTokensRequest())
    assert await is_refused(STANDBY, "Users/RevokeTokens", RevokeTokensRequest(user="web"))
    assert not await is_refused(STANDBY, "Retention/Collect", CollectGarbageRequest(dry_run=True))
    assert await is_refused(STANDBY, "Retention/Collect", CollectGarbageRequest())


@pytest.mark.parametrize(
    "method", ["SnapshotRecords/ReadPages", "SnapshotRecords/GetHistory", "Query/Select", "Recoveries/Run"]
)
async def test_coordinator_of_a_replaced_cluster_shows_records_only_with_its_keys(method: str) -> None:
    replication = Replication(role=CLUSTER_ROLE_DEMOTED)
    check = build_token_check(AsyncMock(return_value=replication), PATHS[method])
    assert check is not None
    CALLER.set(Caller.from_user(User(name="ada", roles=[ROLE_ADMIN])))
    await check(Empty())
    replication.successor_id = "b"
    with pytest.raises(ClusterReplaced):
        await check(Empty())
    CALLER.set(Caller("key-holder", ALL_RIGHTS))
    await check(Empty())
