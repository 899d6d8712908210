"""Authentication, authorization and audit logging for gRPC calls.

Callers identify themselves with a bearer token. A user's token is random, and the cluster stores only its hash. Daemons
sign their own tokens (see `signed_tokens.py`). `Authorizer` resolves a token to a `Caller`, and `MethodAccess` checks
that the caller has the right that the method declares in its proto file. A method that declares none is always denied.

A user can lose access while a call is open, so `UserCall` remembers what the call has used, and checks it again.

A server without certificates has no authorizer, because anyone who can read its traffic could steal the tokens anyway.
"""

import asyncio
import contextvars
import functools
import hashlib
import inspect
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, aclosing, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple, cast

import structlog
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import Descriptor
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message

from quiesce.caching import cached_attribute
from quiesce.errors import (
    CertificateRejected,
    CoordinatorNotLeader,
    JobTakenOver,
    NoLeader,
    NotAllowed,
    NotAuthenticated,
    NotLeader,
    QuiesceError,
    denies_change,
    wrap_errors_after_change,
)
from quiesce.limits import STREAM_GRACE_S, TOKEN_TRUST_S
from quiesce.rpc.credentials import AUTHORIZATION, BEARER
from quiesce.text import clock_ms
from quiesce.v1 import history_pb2, snapshot_records_pb2
from quiesce.v1.access_pb2 import (
    AUDIT_RULE_BULK_READ,
    AUDIT_RULE_EACH_CALL,
    AUDIT_RULE_EXPORT,
    AUDIT_RULE_NEVER,
    RIGHT_AUDIT,
    RIGHT_BACKUP,
    RIGHT_CONNECT,
    RIGHT_COORDINATE,
    RIGHT_MEMBERS,
    RIGHT_MONITOR,
    RIGHT_PROTECTION,
    RIGHT_PUBLIC,
    RIGHT_PURGE,
    RIGHT_READ,
    RIGHT_RETENTION,
    RIGHT_SCHEMA,
    RIGHT_SECURITY,
    RIGHT_UNSPECIFIED,
    RIGHT_USERS,
    RIGHT_WRITE,
    ROLE_ADMIN,
    ROLE_PURGER,
    Right,
    Role,
    audit_rule,
    repairs_cluster,
    right,
)
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_ACCESS, AUDIT_CHAIN_CALLS, AuditChain, AuditEntry
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.drill_job_pb2 import Assertion
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.policies_pb2 import ApplyPoliciesRequest, CreatePolicyRequest, UpdatePolicyRequest
from quiesce.v1.records_pb2 import CombineRequest
from quiesce.v1.recoveries_pb2 import AbandonUndoRequest
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce.v1.users_pb2 import DatabaseGrant, User
from quiesce_core.base.waiting import run_periodically
from quiesce_core.schema.accounts import ALL_RIGHTS, ROLE_RIGHTS, Rights, combine_rights
from quiesce_core.schema.grants import build_suspension_error
from quiesce_core.schema.security import NOTHING_CLOSED, SecurityClasses
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.audit.subjects import describe_request
from quiesce_core.server.audit.trail import AuditTrail
from quiesce_core.server.calls import Context, format_source
from quiesce_core.server.daemon_certificate import parse_node_name
from quiesce_core.server.shares import CallerClass, Principal

# Returns a context manager that wraps the check of an unknown token, to limit the cost of such checks.
TokenCheckLimit = Callable[[Context], AbstractAsyncContextManager[object]]
# Reads the request of a call that was denied to this caller. Returns None if the request is not available.
DeniedRequestReader = Callable[[Context, "Caller"], Awaitable[Message | None]]

# The user whose token `quiesce init` saves for a new cluster.
FIRST_ADMIN = "first-admin"
# The roles of the administrators that `quiesce init` and `quiesce restore` set up: every right of the public protocol.
SETUP_ADMIN_ROLES = (ROLE_ADMIN, ROLE_PURGER)
# The caller's name when a command authenticates with the certificate authority's key.
KEY_HOLDER = "key-holder"
# Users who are restricted to specific databases cannot use these rights. The cluster runs only one backup, drain lease
# and restore drill at a time, and fair shares cannot protect them from a caller who may cancel any backup or delete any
# policy. The audit log mentions all databases and users, and its hash chain could not be verified if it were filtered.
_CLUSTER_RIGHTS = {RIGHT_BACKUP, RIGHT_RETENTION, RIGHT_MEMBERS, RIGHT_PURGE, RIGHT_PROTECTION, RIGHT_AUDIT}
# gRPC's standard services, whose proto files we cannot annotate. Health is public because probes send no token.
_OTHER_SERVICES = {
    "grpc.health.v1.Health": RIGHT_PUBLIC,
    "grpc.reflection.v1alpha.ServerReflection": RIGHT_CONNECT,
}
# Calls that need these rights are read-only, or too frequent to audit.
_UNAUDITED_RIGHTS = {RIGHT_PUBLIC, RIGHT_CONNECT, RIGHT_READ, RIGHT_WRITE, RIGHT_MONITOR, RIGHT_COORDINATE, RIGHT_AUDIT}
# This method requires only the `read` right, but its parts may be writes.
_COMBINE_METHOD = "/quiesce.v1.Records/Combine"
# The rights of unauthenticated callers and applications. Their calls go to a separate audit chain, so that they cannot
# push administrators' calls out of the log.
_UNPRIVILEGED_RIGHTS = {RIGHT_PUBLIC, RIGHT_CONNECT, RIGHT_READ, RIGHT_WRITE}
# An operator needs these rights to inspect and repair a cluster that has lost its quorum. All other calls require a
# token that a quorum confirmed recently. See docs/decisions/0061.
_REPAIR_RIGHTS = {RIGHT_CONNECT, RIGHT_MONITOR, RIGHT_MEMBERS}
# The requests in these files read the past, where their handlers check the database's id.
_PAST_DATA_FILES = (snapshot_records_pb2.DESCRIPTOR, history_pb2.DESCRIPTOR)
# A removed node may still call these methods, from which it learns that it was removed, or that it has a successor.
_METHODS_FOR_RETIRED_NODES = {f"/quiesce.v1.Node/{name}" for name in ("GetStatus", "ListMembers", "WatchDrain")}
_TOKEN_CACHE_SIZE = 1_000
# How often to recheck the rights of callers with open streams.
REAUTHORIZE_INTERVAL_S = 5.0
# The event name of audit lines in the daemon's log. Only authorized callers can trigger them.
AUDIT_EVENT = "audit"
# Replaces free text, such as an error, for a user who is restricted to some databases. The text could name others.
HIDDEN_FROM_RESTRICTED = "(hidden: requires access to all databases)"


@dataclass(frozen=True)
class Caller:
    """An authenticated user or daemon, and its rights. An empty `databases` set allows all databases."""

    name: str
    rights: Rights
    databases: frozenset[str] = frozenset()
    # The user for whom a daemon runs a recovery or import. Grants no rights, but replaces `name` in the change log.
    on_behalf_of: str = ""
    # What the names in `databases` stand for. A name without a grant stands for every database with that name.
    grants: Mapping[str, DatabaseGrant] = field(default_factory=dict, hash=False)

    @classmethod
    def from_user(cls, user: User) -> Caller:
        """Return a caller with the combined rights of a user's roles."""
        grants = {grant.database: grant for grant in user.grants}
        return cls(user.name, combine_rights(user.roles) | {RIGHT_CONNECT}, frozenset(user.databases), grants=grants)

    @cached_attribute
    def reused_names(self) -> frozenset[str]:
        """The names in `databases` that now belong to a database which the caller was not given."""
        return frozenset(name for name, grant in self.grants.items() if grant.name_reused)

    @cached_attribute
    def principal(self) -> Principal:
        """The identity used for admission control. The `operator` and `backup` roles count as administrators."""
        if RIGHT_COORDINATE in self.rights:
            return Principal(CallerClass.DAEMON, self.name)
        is_administrator = RIGHT_BACKUP in self.rights and not self.databases
        return Principal(CallerClass.ADMINISTRATOR if is_administrator else CallerClass.USER, self.name)

    def require_right(self, required_right: Right.ValueType) -> None:
        """Raise NotAllowed unless the caller has a right. Cluster-wide rights also require access to all databases."""
        if required_right not in self.rights:
            roles = format_roles_with_right(required_right)
            raise NotAllowed(user=self.name, right=f"`{format_right(required_right)}` (roles that grant it: {roles})")
        if self.databases and required_right in _CLUSTER_RIGHTS:
            raise NotAllowed(user=self.name, right=f"`{format_right(required_right)}` in all databases")
        for call in USER_CALLS.get():
            call.used_rights.add(required_right)

    def can_use_database(self, database: str) -> bool:
        """Return whether the caller's rights apply to the database that has a name now."""
        return database not in self.reused_names and self._can_use_name(database)

    def can_use_past_database(self, database: str, database_id: int) -> bool:
        """Return whether the caller's rights apply to a database in a backup. Pass id 0 if another cluster made it."""
        grant = self.grants.get(database)
        return (grant is None or database_id in grant.database_ids) and self._can_use_name(database)

    def _can_use_name(self, database: str) -> bool:
        if database == SYSTEM:
            # The coordinators keep their state there.
            return RIGHT_COORDINATE in self.rights
        if self.databases and database not in self.databases:
            return False
        for call in USER_CALLS.get():
            call.used_databases.add(database)
        return True

    def authorize_request(self, request: Message, required_right: Right.ValueType) -> None:
        """Check the rights that depend on a request's content, in addition to its method's `required_right`.

        Raises:
            NotAllowed: a right is missing, or the request refers to a database that the caller may not use.
        """
        if isinstance(request, CombineRequest):
            # Check one part per kind and database, because most parts are alike and each check takes 4 µs.
            distinct_parts = {}
            for part in request.parts:
                if kind := part.WhichOneof("request"):
                    inner_request = getattr(part, kind)
                    distinct_parts[kind, inner_request.database] = inner_request
            for (part_kind, _), inner_request in distinct_parts.items():
                self.authorize_request(inner_request, RIGHT_WRITE if part_kind == "write" else RIGHT_READ)
            return

        self.require_right(required_right)
        if isinstance(request, CreateBackupRequest) and request.create_repository:
            self.require_right(RIGHT_PROTECTION)
        if isinstance(request, RestoreSnapshotRequest) and self.databases:
            raise NotAllowed(user=self.name, right=f"`{format_right(required_right)}` in all databases")
        # The errors of a preview would reveal which policies and databases exist.
        if isinstance(request, CreateBackupRequest) and self.databases and (request.policy or request.databases):
            self.require_right(RIGHT_BACKUP)
        # The result of a restore drill's assertion reveals record content.
        for assertion in _list_assertions(request):
            self.authorize_request(assertion, RIGHT_READ)
        # So does the result of a recovery's WHERE condition.
        if isinstance(request, RecoverRequest) and request.selection.where:
            self.require_right(RIGHT_READ)
        # Recovering from an uploaded file lets the caller write arbitrary data.
        if isinstance(request, RecoverRequest) and request.upload_id:
            self.require_right(RIGHT_WRITE)

        # For data access, check every field that can hold a database name.
        is_recovery = isinstance(request, RecoverRequest | AbandonUndoRequest)
        if is_recovery or required_right in (RIGHT_READ, RIGHT_WRITE, RIGHT_SCHEMA):
            self._authorize_names(request, required_right)

    def _authorize_names(self, request: Message, required_right: Right.ValueType) -> None:
        for name in _find_existing_fields(request.DESCRIPTOR, ("database", "name", "replaces", "target_database")):
            database = getattr(request, name)
            if database and not self._can_use_name(database):
                raise NotAllowed(user=self.name, right=f"`{format_right(required_right)}` in database `{database}`")
            if database in self.reused_names and not _names_only_past(request, database):
                raise build_suspension_error(self.name, database)


def _names_only_past(request: Message, database: str) -> bool:
    """Return whether a request uses a name only for a database in a backup, and not for the one that has it now."""
    if isinstance(request, RecoverRequest):
        return request.target_database not in ("", database)
    return request.DESCRIPTOR.file in _PAST_DATA_FILES


def _list_assertions(request: Message) -> Sequence[Assertion]:
    """Return the restore drill assertions in a request, if any."""
    if isinstance(request, CreatePolicyRequest | UpdatePolicyRequest):
        return request.spec.assertions
    if isinstance(request, ApplyPoliciesRequest):
        return [assertion for spec in request.specs for assertion in spec.assertions]
    return request.assertions if isinstance(request, RunDrillRequest) else ()


@functools.cache  # noqa: TID251 - cheap
def _find_existing_fields(descriptor: Descriptor, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the subset of `names` that a message type defines. Cached, because the lookup takes 50 µs."""
    return tuple(name for name in names if name in descriptor.fields_by_name)


def format_right(required_right: Right.ValueType) -> str:
    """Return a right's user-facing name, such as `backup` for RIGHT_BACKUP."""
    return Right.Name(required_right).removeprefix("RIGHT_").lower()


def get_required_right(method: str) -> Right.ValueType:
    """Return the right needed to call `/package.Service/Method`. RIGHT_UNSPECIFIED means that no caller is allowed."""
    service = method.strip("/").partition("/")[0]
    return _OTHER_SERVICES.get(service) or get_method_options(method).Extensions[right]


def get_method_options(method: str) -> MethodOptions:
    """Return a method's options from its proto file, or empty options if the method is unknown."""
    try:
        return descriptor_pool.Default().FindMethodByName(method.strip("/").replace("/", ".", 1)).GetOptions()
    except KeyError:
        return MethodOptions()


def format_roles_with_right(required_right: Right.ValueType) -> str:
    """Return a comma-separated list of the roles that grant a right."""
    names = (
        Role.Name(role).removeprefix("ROLE_").lower()
        for role, rights in ROLE_RIGHTS.items()
        if required_right in rights
    )
    return ", ".join(names) or "none"


# Who made the current call. None if the server has no authorizer or the method is public.
CALLER: contextvars.ContextVar[Caller | None] = contextvars.ContextVar("caller", default=None)
# The users' calls that the running task works for. Only a batch has several. The calls of daemons are left out, because
# their certificate grants full access anyway, and their tokens expire within minutes.
USER_CALLS: contextvars.ContextVar[tuple[UserCall, ...]] = contextvars.ContextVar("user calls", default=())


@dataclass(slots=True)
class _AuditedCall:
    """A running call, with the audit entry that will be recorded when it finishes."""

    entry: AuditEntry
    has_started_job: bool = False


_AUDITED_CALL: contextvars.ContextVar[_AuditedCall | None] = contextvars.ContextVar("audited call", default=None)


def authorize_stream_header(header: Message, required_right: Right.ValueType) -> None:
    """Authorize the header message of a client stream, and add it to the call's audit entry. Raises NotAllowed."""
    if (call := _AUDITED_CALL.get()) is not None:
        call.entry.subject.update(describe_request(header))
    if (caller := CALLER.get()) is not None:
        caller.authorize_request(header, required_right)


def record_started_job(job_id: str) -> None:
    """Add a job id to the current call's audit entry.

    A job keeps running if its caller disconnects, so such a call is recorded as STARTED instead of CANCELLED.
    """
    if (call := _AUDITED_CALL.get()) is not None:
        call.entry.subject["job_id"] = job_id
        call.has_started_job = True


def require_right(required_right: Right.ValueType) -> None:
    """Raise NotAllowed unless the current caller has a right. For rights that depend on what the call ends up doing."""
    caller = CALLER.get()
    if caller is not None:
        caller.require_right(required_right)


def has_right(required_right: Right.ValueType) -> bool:
    """Return whether the current caller has a right. If so, an open stream ends when its user loses the right."""
    caller = CALLER.get()
    if caller is not None and required_right not in caller.rights:
        return False
    require_right(required_right)
    return True


def select_closed(security: SecurityClasses) -> SecurityClasses:
    """Return a database's security classes if they are closed to the current caller, or else NOTHING_CLOSED."""
    return security if security and not has_right(RIGHT_SECURITY) else NOTHING_CLOSED


def get_caller_databases() -> frozenset[str]:
    """Return the names of the databases to which the current caller is restricted. An empty set allows all."""
    caller = CALLER.get()
    return frozenset() if caller is None else caller.databases


def get_caller_grant(database: str) -> DatabaseGrant | None:
    """Return the grant that limits the current caller to some of the databases that have had a name, if any."""
    caller = CALLER.get()
    return None if caller is None else caller.grants.get(database)


def check_not_revoked(*, has_started: bool = False) -> None:
    """Raise NotAuthenticated or NotAllowed if this node has applied a revocation that affects the current call.

    This never waits. It does nothing on other servers, because they have no copy of the accounts. Pass `has_started`
    if the call may already have changed something.
    """
    for call in USER_CALLS.get():
        users = call.authorizer.users
        if not isinstance(users, LocalUserDirectory):
            continue
        try:
            if (user := users.get_current_caller(call.token)) is not call.caller:
                call.check_still_allowed(user)
        except QuiesceError:
            with call.wrap_late_refusal() if has_started else nullcontext():
                raise


async def confirm_caller(context: Context) -> None:
    """Authenticate the user of the current call again. Call this after waiting for the client.

    Raises:
        NotAuthenticated, NotAllowed: the user has lost access that the call needs.
        QuiesceError: this server cannot check tokens right now.
    """
    for call in USER_CALLS.get():
        await call.confirm(context)


def read_bearer_token(context: Context) -> str:
    """Return the token in a call's metadata. Raises NotAuthenticated if there is none, or its scheme is wrong."""
    value = dict(context.invocation_metadata() or ()).get(AUTHORIZATION)
    if not isinstance(value, str) or value.strip() in ("", BEARER.strip()):
        raise NotAuthenticated(detail="no token was provided")
    if not value.startswith(BEARER):
        # The message omits the value, which is probably a valid token.
        raise NotAuthenticated(
            detail=f"the `{AUTHORIZATION}` header does not start with `{BEARER.strip()}`. "
            f"Send it as `{AUTHORIZATION}: {BEARER}TOKEN`"
        )
    return value.removeprefix(BEARER)


class _VerifiedToken(NamedTuple):
    caller: Caller
    # When the token must be verified again, in Unix seconds.
    expires_s: float


class UserDirectory(ABC):
    """Resolves the tokens of users for an `Authorizer`.

    If `confirmed` is true, a quorum must have confirmed the token recently.
    """

    @abstractmethod
    async def authenticate(self, token: str, confirmed: bool) -> Caller:
        """Return the user that a token belongs to. Raises NotAuthenticated, or QuiesceError during an outage."""

    def find_cached_caller(self, _token: str, _confirmed: bool, /) -> Caller | None:
        """Like `authenticate`, but return None instead of querying the cluster."""
        return None

    async def reauthenticate(self, token: str, confirmed: bool) -> Caller:
        """Like `authenticate`, for a call that is already open. A directory whose cache may be stale bypasses it."""
        return await self.authenticate(token, confirmed)

    def is_node_retired(self, _node_id: int, /) -> bool:
        """Return whether a node is known to have been removed without a successor."""
        return False


class LocalUserDirectory(UserDirectory):
    """The directory of a node, which has its own copy of the accounts."""

    @abstractmethod
    def get_current_caller(self, token: str) -> Caller:
        """Return the user that a token belongs to, as far as this node has applied the log. Raises NotAuthenticated."""


class Authorizer:
    """Authenticates a server's callers, and periodically rechecks their open streams.

    Args:
        authorities: returns the certificates of the authorities that issue daemon certificates.

    Attributes:
        users: resolves the tokens of users. Until this attribute is set, only daemons can authenticate.
    """

    def __init__(self, authorities: Callable[[], bytes]) -> None:
        self._authorities = authorities
        # Buffers the first entries until the daemon starts `audit.run`.
        self.audit = AuditTrail()
        self.users: UserDirectory | None = None
        # Builds the error that users get until `users` is set.
        self.build_not_ready_error: Callable[[], QuiesceError] = NoLeader
        self._token_cache: dict[str, _VerifiedToken] = {}
        self.streams: set[UserStream] = set()

    def list_authority_fingerprints(self) -> list[str]:
        """Return the fingerprints of the authorities whose certificates grant full access to this server."""
        # Imported lazily, because the cryptography libraries are slow to load.
        from quiesce_core.server.certificate_chains import compute_authority_fingerprints

        return compute_authority_fingerprints(self._authorities())

    async def reauthorize_streams(self) -> None:
        """Periodically abort streams whose callers have lost access, since a stream may stay open for hours."""

        async def reauthorize_all() -> None:
            # Check concurrently, because each check may block on an unreachable quorum.
            await asyncio.gather(*(stream.reauthorize() for stream in [*self.streams]))

        await run_periodically(reauthorize_all, REAUTHORIZE_INTERVAL_S)

    async def authenticate_caller(
        self, token: str, context: Context, limit: TokenCheckLimit, *, confirmed: bool
    ) -> Caller:
        """Identify the caller from the call's bearer token.

        If `confirmed` is set, a quorum must have confirmed a user's token recently. Unless the token is cached,
        the call passes `limit` before it is checked or refused.

        Raises:
            NotAuthenticated: the token is invalid.
            QuiesceError: this server cannot check tokens right now, but another node may be able to.
        """
        # A token that was valid before is no forgery, so it is verified again without waiting behind a flood.
        if token in self._token_cache:
            return self._authenticate_daemon(token)
        if self.users is not None and (caller := self.users.find_cached_caller(token, confirmed)) is not None:
            return caller
        async with limit(context):
            if is_daemon_token(token):
                return self._authenticate_daemon(token)
            if self.users is None:
                raise self.build_not_ready_error()
            return await self.users.authenticate(token, confirmed)

    def refuse_retired_node(self, daemon: Caller) -> None:
        """Raise CertificateRejected if a daemon has signed with the key of a removed node that has no successor."""
        node_id = parse_node_name(daemon.name)
        if node_id is not None and self.users is not None and self.users.is_node_retired(node_id):
            raise CertificateRejected(
                detail=f"it belongs to node {node_id}, which was removed. Use the certificate of another daemon"
            )

    def _authenticate_daemon(self, token: str) -> Caller:
        cached = self._token_cache.get(token)
        if cached is None or cached.expires_s < time.time():
            # Imported lazily, because it takes 100 ms and a server without certificates never needs it.
            from quiesce_core.server.signed_tokens import is_security_closed, read_token_user, verify_token

            self._token_cache.pop(token, None)
            name, expires_s = verify_token(token, self._authorities())
            if len(self._token_cache) >= _TOKEN_CACHE_SIZE:
                self._token_cache.clear()
            # Daemons get all rights, because their certificate already gives full access through the internal port.
            # A child process gives up `security` if it works for a user who lacks that right.
            rights = ALL_RIGHTS - {RIGHT_SECURITY} if is_security_closed(token) else ALL_RIGHTS
            caller = Caller(name, rights, on_behalf_of=read_token_user(token))
            # The token's own expiry is not enough, because its signer chooses it, and its authority may be removed.
            cached = _VerifiedToken(caller, expires_s=min(expires_s, time.time() + TOKEN_TRUST_S))
            self._token_cache[token] = cached
        return cached.caller


class UserCall:
    """A user's open call, with the rights and databases that it has used so far.

    The client decides when its request arrives, and the request may then wait in queues, so the user is checked again:

    * When the request or an uploaded file has arrived (`confirm_caller`).
    * On a node, just before a command is proposed, and before a read sends a response (`check_not_revoked`). The node
      has then applied at least the log entries that the read has seen, so a follower that was behind never reveals what
      was written after a revocation.
    * Every REAUTHORIZE_INTERVAL_S, for streams and for every call to a server that is not a node (`UserStream`).
    """

    # The gRPC context is not stored here, because tasks that outlive the call inherit this object.
    __slots__ = ("access", "authorizer", "caller", "token", "used_databases", "used_rights")

    def __init__(self, access: MethodAccess, authorizer: Authorizer, token: str, caller: Caller) -> None:
        self.access = access
        self.authorizer = authorizer
        self.token = token
        # The user at the time when the call was admitted.
        self.caller = caller
        self.used_rights = {access.required_right}
        self.used_databases: set[str] = set()

    async def confirm(self, context: Context) -> None:
        """Authenticate the user again, and update `CALLER`. Raises the same errors as `confirm_caller`."""
        users = self.authorizer.users
        assert users is not None  # noqa: S101 - it has admitted the call
        try:
            user = await users.reauthenticate(self.token, self.access.needs_confirmed_token)
            if user is not self.caller:
                self.check_still_allowed(user)
                CALLER.set(user)
        except (NotAuthenticated, NotAllowed) as error:
            with self.access.record_refusal(context, error) as entry:
                entry.user = self.caller.name
            raise

    def check_still_allowed(self, user: Caller) -> None:
        """Raise NotAllowed unless the user, in its current state, has everything that the call has used."""
        for used_right in sorted(self.used_rights):
            user.require_right(used_right)
        # A call that names no database may use all of its user's databases. An empty set allows all databases.
        needed_databases = self.used_databases or self.caller.databases
        if user.databases and not (needed_databases and needed_databases <= user.databases):
            raise NotAllowed(user=user.name, right="for every database that it could use before")
        for database in self.used_databases & (user.reused_names - self.caller.reused_names):
            raise build_suspension_error(user.name, database)

    def wrap_late_refusal(self) -> AbstractContextManager[None]:
        """Return a context manager for refusing a running call, whose error must not claim that nothing was changed."""
        # A `Combine` call may contain only reads.
        has_changed = self.access.is_mutating and self.used_rights - {RIGHT_SECURITY} != {RIGHT_READ}
        return wrap_errors_after_change(
            "The operation had already started and may still take effect", has_changed=has_changed
        )


class UserStream:
    """A context manager around a call that may last long. If the user loses access, it aborts the block."""

    def __init__(self, call: UserCall, context: Context) -> None:
        self._call = call
        self._context = context
        self._streams = call.authorizer.streams
        self._task = cast("asyncio.Task[Any]", asyncio.current_task())
        self._auth_error: QuiesceError | None = None
        self._authorized_at_s = self._task.get_loop().time()

    def __enter__(self) -> None:
        self._streams.add(self)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._streams.discard(self)
        if self._auth_error is not None and isinstance(error, asyncio.CancelledError):
            self._task.uncancel()
            with self._call.wrap_late_refusal():
                raise self._auth_error from None

    async def reauthorize(self) -> None:
        """Abort the stream if its user has lost access, or if access could not be verified for STREAM_GRACE_S."""
        clock = self._task.get_loop().time
        try:
            await self._call.confirm(self._context)
        except QuiesceError as error:
            is_denied = isinstance(error, NotAuthenticated | NotAllowed)
            # Any other error means that the cluster is not responding. The token may have been revoked, but usually
            # the cluster is just applying a long schema change, so allow a grace period. Methods that help to repair
            # the cluster do not need a confirmed token, because they must keep working during an outage.
            is_overdue = self._call.access.needs_confirmed_token and clock() - self._authorized_at_s > STREAM_GRACE_S
            if is_denied or is_overdue:
                self._abort_stream(error)
        else:
            self._authorized_at_s = clock()

    def _abort_stream(self, error: QuiesceError) -> None:
        if self in self._streams:
            self._streams.discard(self)
            self._auth_error = error
            self._task.cancel()


class MethodAccess:
    """Enforces authorization and audit logging for one method. If `authorizer` is None, all calls are allowed.

    Pass `required_right` for a kind of request that needs more than its method's declared right. In that case,
    `method` is a label for that kind of request.
    """

    def __init__(
        self, authorizer: Authorizer | None, method: str, required_right: Right.ValueType = RIGHT_UNSPECIFIED
    ) -> None:
        self._log = structlog.get_logger(AUDIT_EVENT)
        self._authorizer = authorizer
        self._method = method
        self.required_right = required_right or get_required_right(method)
        self.is_public = self.required_right == RIGHT_PUBLIC
        self.has_no_side_effects = get_method_options(method).idempotency_level == MethodOptions.NO_SIDE_EFFECTS
        options = get_method_options(method).Extensions
        self.needs_confirmed_token = self.required_right not in _REPAIR_RIGHTS and not options[repairs_cluster]
        default_rule = AUDIT_RULE_NEVER if self.required_right in _UNAUDITED_RIGHTS else AUDIT_RULE_EACH_CALL
        self._audit_rule = options[audit_rule] or default_rule

    @property
    def exists(self) -> bool:
        """Whether the protocol defines this method."""
        return self.required_right != RIGHT_UNSPECIFIED

    @property
    def is_mutating(self) -> bool:
        """Whether this method can modify state."""
        return self.required_right not in (RIGHT_READ, RIGHT_MONITOR) or self._method == _COMBINE_METHOD

    async def authorize_call(
        self, context: Context, limit: TokenCheckLimit = nullcontext, read_denied: DeniedRequestReader | None = None
    ) -> Caller | None:
        """Authenticate the caller and check the method's right, before the request is read. Sets `CALLER`.

        Return the caller, or None if the method is public or the server has no authorizer. If a user is denied a
        method whose calls are all audited, `read_denied` reads the request, so that the entry shows what was attempted.

        Raises:
            NotAuthenticated: the token is missing or invalid.
            NotAllowed: the caller does not have the required right.
        """
        if self._authorizer is None or self.is_public:
            return None
        caller = None
        try:
            try:
                token = read_bearer_token(context)
            except NotAuthenticated:
                # A refusal takes time too, for its log line and its audit entry.
                async with limit(context):
                    raise
            caller = await self._authorizer.authenticate_caller(
                token, context, limit, confirmed=self.needs_confirmed_token
            )
            caller.require_right(self.required_right)
            if RIGHT_COORDINATE in caller.rights and self._method not in _METHODS_FOR_RETIRED_NODES:
                self._authorizer.refuse_retired_node(caller)
        except (NotAuthenticated, NotAllowed) as error:
            with self.record_refusal(context, error) as entry:
                is_audited = self._audit_rule == AUDIT_RULE_EACH_CALL
                if is_audited and caller is not None and read_denied is not None:
                    request = await read_denied(context, caller)
                    entry.subject.update({} if request is None else describe_request(request))
            raise
        CALLER.set(caller)
        if RIGHT_COORDINATE not in caller.rights:
            USER_CALLS.set((UserCall(self, self._authorizer, token, caller),))
        return caller

    def track_stream(self, context: Context) -> AbstractContextManager[None]:
        """Return a context manager that keeps rechecking the caller's rights while an admitted stream is open."""
        calls = USER_CALLS.get()
        return UserStream(calls[0], context) if calls else nullcontext()

    def wrap_with_tracking(self, handler: Callable[[Any, Context], Any]) -> Callable[[Any, Context], Any]:
        """Wrap a unary handler so that it is tracked like a stream, unless the server can use `check_not_revoked`."""
        if self._authorizer is None or isinstance(self._authorizer.users, LocalUserDirectory):
            return handler

        async def track_unary_call(request: Any, context: Context) -> Any:
            with self.track_stream(context):
                return await handler(request, context)

        return track_unary_call

    def authorize_request(self, request: Message, context: Context) -> None:
        """Check the rights that depend on the request's content, and log a denial. Raises NotAllowed."""
        if (caller := CALLER.get()) is None:
            return
        try:
            caller.authorize_request(request, self.required_right)
        except NotAllowed as error:
            with self.record_refusal(context, error) as entry:
                entry.subject.update(describe_request(request))
            raise

    @contextmanager
    def record_refusal(self, context: Context, error: QuiesceError) -> Iterator[AuditEntry]:
        """Log a refusal, and yield its audit entry. The entry is recorded even if the caller cancels the block."""
        self._log.warning("call refused", method=self._method, source=context.peer(), reason=error.message())
        entry = self._build_audit_entry(context, error.fields.get("user", ""), None)
        entry.result = error.reason
        try:
            yield entry
        finally:
            if self._authorizer is not None:
                self._authorizer.audit.count_refusal(entry)

    def _build_audit_entry(self, context: Context, user: str, subject: Mapping[str, str] | None) -> AuditEntry:
        call = self._method.rpartition(".")[2]
        return AuditEntry(user=user, source=format_source(context), call=call, subject=subject, count=1)

    def wrap_with_audit(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a unary or streaming handler so that its calls are audited, if the method's audit rule requires it."""
        if self._authorizer is None or self._audit_rule == AUDIT_RULE_NEVER:
            return handler
        audit = self._authorizer.audit
        if inspect.isasyncgenfunction(handler):

            async def audit_stream_call(request: Any, context: Context) -> AsyncGenerator[Any]:
                with self._audit_call(audit, request, context):
                    async with aclosing(handler(request, context)) as responses:
                        async for response in responses:
                            yield response

            return audit_stream_call

        async def audit_unary_call(request: Any, context: Context) -> Any:
            with self._audit_call(audit, request, context):
                return await handler(request, context)

        return audit_unary_call

    @contextmanager
    def _audit_call(self, audit: AuditTrail, request: Any, context: Context) -> Iterator[None]:
        """Record the call that runs inside the block in the audit log.

        Bulk reads and exports are recorded when they start. Other calls are recorded when they finish, as one of:

        * OK, or the reason of the QuiesceError that the call raised.
        * STARTED: the call started a job, which continues although the call was cancelled or the leader changed.
        * CANCELLED: the call was interrupted in any other way.
        """
        caller = CALLER.get()
        # Build the entry up front, because the handler may modify the request, and a cancelled call has no address.
        user = "" if caller is None else caller.name
        subject = describe_request(request) if isinstance(request, Message) else None
        entry = self._build_audit_entry(context, user, subject)
        if self._audit_rule in (AUDIT_RULE_BULK_READ, AUDIT_RULE_EXPORT):
            # Skip the system database, because coordinators read their own state constantly.
            if entry.subject.get("database") != SYSTEM:
                is_export = "whole_database" in entry.subject or self._audit_rule == AUDIT_RULE_EXPORT
                # Every export is recorded, but repeated reads are deduplicated.
                if is_export or audit.register_if_new(entry):
                    entry.result = "STARTED"
                    self._record_call(audit, entry, AUDIT_CHAIN_ACCESS)
            yield
            return

        call = _AuditedCall(entry)
        _AUDITED_CALL.set(call)
        failure = None
        try:
            yield
            entry.result = "OK"
            # A login has no authenticated caller, so take the user name from its request.
            entry.user = entry.user or entry.subject.get("name", "")
        except QuiesceError as error:
            continues_on_new_leader = call.has_started_job and isinstance(error, CoordinatorNotLeader | JobTakenOver)
            if not continues_on_new_leader:
                entry.result = error.reason
                failure = error
            raise
        finally:
            if not entry.result:
                entry.result = "STARTED" if call.has_started_job else "CANCELLED"
            self._record_outcome(audit, entry, caller, failure)

    def _record_outcome(
        self, audit: AuditTrail, entry: AuditEntry, caller: Caller | None, failure: QuiesceError | None
    ) -> None:
        """Give a finished call its own audit entry if it may have taken effect. Otherwise, count it as a refusal."""
        had_no_effect = failure is not None and denies_change(failure)
        if entry.user and not had_no_effect:
            manages_users = caller is not None and RIGHT_USERS in caller.rights
            is_administrative = manages_users or self.required_right not in _UNPRIVILEGED_RIGHTS
            self._record_call(audit, entry, AUDIT_CHAIN_CALLS if is_administrative else AUDIT_CHAIN_ACCESS)
            return
        if isinstance(failure, NotLeader | NoLeader | CoordinatorNotLeader):
            # A redirected or forwarded call is recorded by the daemon that runs it.
            return
        # Do not use AUDIT_EVENT here. It bypasses the log's rate limit, so unauthenticated callers could flood the log.
        self._log_entry("call refused", entry)
        audit.count_refusal(entry)

    def _record_call(self, audit: AuditTrail, entry: AuditEntry, chain: AuditChain.ValueType) -> None:
        entry.chain = chain
        entry.time_ms = clock_ms()
        self._log_entry(AUDIT_EVENT, entry)
        audit.add(entry)

    def _log_entry(self, event: str, entry: AuditEntry) -> None:
        self._log.info(
            event,
            user=entry.user,
            call=self._method,
            source=entry.source,
            result=entry.result,
            subject=dict(entry.subject),
        )


def generate_token() -> str:
    """Return a new random token for a user. It contains no dots, which tells it apart from a daemon's token."""
    return secrets.token_urlsafe(32)


def is_daemon_token(token: str) -> bool:
    """Return whether a token claims a daemon's rights. Daemons send JSON Web Tokens, which have three parts."""
    return token.count(".") == 2


def hash_token(token: str) -> str:
    """Return the hash of a user's token, which is all that the cluster stores. The token id is a prefix of the hash."""
    return hashlib.sha256(token.encode()).hexdigest()
