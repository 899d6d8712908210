"""Rejects primary-only calls on a standby or demoted cluster.

Such a call would either fail to reach the primary (revoking a token, for example), or modify the primary's backups. The
proto files mark these methods with a `StandbyRule`. Changes to databases are rejected by the state machine instead.

A replaced primary also shows no records to users, because it cannot learn which tokens its successor has revoked.
"""

from collections.abc import Awaitable, Callable

from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message

from quiesce.errors import ClusterReplaced
from quiesce.v1 import access_pb2
from quiesce.v1.access_pb2 import (
    STANDBY_RULE_ALLOW,
    STANDBY_RULE_POLICIES,
    STANDBY_RULE_REFUSE,
    STANDBY_RULE_USERS,
    StandbyRule,
)
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_DEMOTED, CLUSTER_ROLE_STANDBY, Replication
from quiesce.v1.users_pb2 import RevokeTokensRequest
from quiesce_core.base.cluster_role import build_read_only_error
from quiesce_core.server.access import CALLER, get_method_options, get_required_right
from quiesce_core.server.admission import RequestHook

_ALLOWED_RIGHTS = {
    # gRPC's health and reflection services.
    access_pb2.RIGHT_UNSPECIFIED,
    # Each cluster has its own nodes, coordinators and jobs.
    access_pb2.RIGHT_MEMBERS,
    access_pb2.RIGHT_COORDINATE,
    access_pb2.RIGHT_CANCEL,
    # The state machine checks these, so that a retried write from before a demotion still gets its result.
    access_pb2.RIGHT_READ,
    access_pb2.RIGHT_WRITE,
    access_pb2.RIGHT_SCHEMA,
}


def get_standby_rule(method: str) -> StandbyRule.ValueType:
    """Return the standby rule for `/package.Service/Method`. New kinds of mutating calls are rejected by default."""
    options = get_method_options(method)
    if rule := options.Extensions[access_pb2.standby_rule]:
        return rule
    only_reads = options.idempotency_level == MethodOptions.NO_SIDE_EFFECTS
    if only_reads or options.Extensions[access_pb2.right] in _ALLOWED_RIGHTS:
        return STANDBY_RULE_ALLOW
    return STANDBY_RULE_REFUSE


def build_role_check(read_replication: Callable[[], Awaitable[Replication]], method: str) -> RequestHook | None:
    """Return a request hook that checks the cluster's role, or None if the method is allowed in every role.

    The hook raises ReadOnlyCluster, or any error from `read_replication`.
    """
    rule = get_standby_rule(method)
    if rule == STANDBY_RULE_ALLOW:
        return None

    async def check_role(request: Message) -> None:
        is_log_out = isinstance(request, RevokeTokensRequest) and not request.user
        if is_log_out or getattr(request, "dry_run", False):
            return
        replication = await read_replication()
        if not _is_allowed(rule, replication):
            raise build_read_only_error(replication)

    return check_role


def build_token_check(read_replication: Callable[[], Awaitable[Replication]], method: str) -> RequestHook | None:
    """Return a coordinator's hook that calls `check_token_is_current`, or None if the method returns no records."""
    if get_required_right(method) not in (access_pb2.RIGHT_READ, access_pb2.RIGHT_RESTORE):
        return None

    async def check_token(_request: Message) -> None:
        if has_user_token():
            check_token_is_current(await read_replication())

    return check_token


def check_token_is_current(replication: Replication) -> None:
    """Raise ClusterReplaced for a user of a replaced cluster. With the cluster's keys, lost writes stay readable."""
    if replication.successor_id and has_user_token():
        raise ClusterReplaced(successor_id=replication.successor_id)


def has_user_token() -> bool:
    """Return whether the current caller has authenticated as a user, rather than with the cluster's keys."""
    caller = CALLER.get()
    return caller is not None and access_pb2.RIGHT_COORDINATE not in caller.rights


def _is_allowed(rule: StandbyRule.ValueType, replication: Replication) -> bool:
    if replication.role == CLUSTER_ROLE_STANDBY:
        return rule == STANDBY_RULE_USERS and not replication.source.with_users
    if replication.role == CLUSTER_ROLE_DEMOTED:
        return rule == STANDBY_RULE_POLICIES and not replication.successor_id
    return True
