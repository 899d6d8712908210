"""Who calls, and what the caller may do: the guard of every server that has certificates.

Each method names the right that it needs in its proto file. A method without one is refused for everybody. Each call
presents a token. The token of a user is random, and the cluster stores its hash. A daemon signs its own tokens: see
`signed_tokens.py`.

A server without certificates has no guard, because anyone who can read its traffic could use the tokens.
"""

from __future__ import annotations

import asyncio
import contextvars
import hashlib
import inspect
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, aclosing, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any, cast

import structlog
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import Descriptor
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message

from quiesce.errors import (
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
from quiesce.limits import STREAM_GRACE_S
from quiesce.rpc.credentials import AUTHORIZATION, BEARER
from quiesce.text import clock_ms
from quiesce.v1.access_pb2 import (
    AUDIT_RULE_BULK_READ,
    AUDIT_RULE_EACH_CALL,
    AUDIT_RULE_EXPORT,
    AUDIT_RULE_NEVER,
    RIGHT_AUDIT,
    RIGHT_BACKUP,
    RIGHT_CANCEL,
    RIGHT_CONNECT,
    RIGHT_COORDINATE,
    RIGHT_MEMBERS,
    RIGHT_MONITOR,
    RIGHT_PROTECTION,
    RIGHT_PUBLIC,
    RIGHT_PURGE,
    RIGHT_READ,
    RIGHT_RESTORE,
    RIGHT_RETENTION,
    RIGHT_SCHEMA,
    RIGHT_UNSPECIFIED,
    RIGHT_USERS,
    RIGHT_WRITE,
    ROLE_ADMIN,
    ROLE_AUDITOR,
    ROLE_BACKUP,
    ROLE_DEVELOPER,
    ROLE_MONITOR,
    ROLE_OPERATOR,
    ROLE_PURGER,
    ROLE_READER,
    ROLE_WRITER,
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
from quiesce.v1.policies_pb2 import CreatePolicyRequest, UpdatePolicyRequest
from quiesce.v1.records_pb2 import CombineRequest
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce.v1.users_pb2 import User
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.audit_subjects import describe_request
from quiesce_core.server.audit_trail import AuditTrail
from quiesce_core.server.calls import Context, format_source
from quiesce_core.server.shares import CallerClass, Principal

Rights = frozenset[Right.ValueType]
# Returns the context manager in which the cluster is asked about the token of a call.
TokenCheckLimit = Callable[[Context], AbstractContextManager[object]]

ALL_RIGHTS: Rights = frozenset(Right.values()) - {RIGHT_UNSPECIFIED}
ROLE_RIGHTS: Mapping[Role.ValueType, Rights] = {
    ROLE_READER: frozenset({RIGHT_READ}),
    ROLE_WRITER: frozenset({RIGHT_READ, RIGHT_WRITE}),
    ROLE_DEVELOPER: frozenset({RIGHT_READ, RIGHT_WRITE, RIGHT_SCHEMA}),
    ROLE_MONITOR: frozenset({RIGHT_MONITOR}),
    ROLE_BACKUP: frozenset({RIGHT_MONITOR, RIGHT_CANCEL, RIGHT_BACKUP}),
    ROLE_OPERATOR: frozenset(
        {RIGHT_MONITOR, RIGHT_CANCEL, RIGHT_BACKUP, RIGHT_RESTORE, RIGHT_RETENTION, RIGHT_MEMBERS}
    ),
    ROLE_ADMIN: ALL_RIGHTS - {RIGHT_PURGE, RIGHT_COORDINATE},
    ROLE_PURGER: frozenset({RIGHT_PURGE}),
    ROLE_AUDITOR: frozenset({RIGHT_AUDIT}),
}
# A user who is limited to databases cannot use these. The cluster has one backup, one drain lease and one restore drill
# at a time, and shares would not protect them from a caller who may cancel any backup or delete any policy.
# The audit log has the names of all databases and users, and a filtered hash chain could not be verified.
_CLUSTER_RIGHTS = {RIGHT_BACKUP, RIGHT_RETENTION, RIGHT_MEMBERS, RIGHT_PURGE, RIGHT_PROTECTION, RIGHT_AUDIT}
# Services of gRPC itself, whose proto files are not ours. Health is for probes, which have no token.
_OTHER_SERVICES = {
    "grpc.health.v1.Health": RIGHT_PUBLIC,
    "grpc.reflection.v1alpha.ServerReflection": RIGHT_CONNECT,
}
# Calls with these rights are too many for the audit log, or change nothing.
_UNAUDITED_RIGHTS = {RIGHT_PUBLIC, RIGHT_CONNECT, RIGHT_READ, RIGHT_WRITE, RIGHT_MONITOR, RIGHT_COORDINATE, RIGHT_AUDIT}
# Its right is `read`, but its parts may be writes.
_COMBINE_METHOD = "/quiesce.v1.Records/Combine"
# The rights of strangers and applications. Their calls must not push the calls of administrators out of the audit log.
_UNPRIVILEGED_RIGHTS = {RIGHT_PUBLIC, RIGHT_CONNECT, RIGHT_READ, RIGHT_WRITE}
# An operator needs these to examine and repair a cluster without a majority. For all other calls, a majority must have
# confirmed the token recently. See docs/decisions/0061.
_REPAIR_RIGHTS = {RIGHT_CONNECT, RIGHT_MONITOR, RIGHT_MEMBERS}
_TOKEN_CACHE_SIZE = 1_000
# A signed token works for up to this time after its authority was removed. That of `quiesce init` lasts for a year.
_TOKEN_CACHE_TTL_S = 10.0
# The rights of the callers of open streams are checked again after this time.
REAUTHORIZE_INTERVAL_S = 5.0
# The event of the lines in the audit log. Only callers with rights can cause them.
AUDIT_EVENT = "audit"


@dataclass(frozen=True)
class Caller:
    """A user or a daemon, and what it may do. `databases` is empty for all databases."""

    name: str
    rights: Rights
    databases: frozenset[str] = frozenset()
    # The user whose recovery or import a daemon runs. It gives no rights. The change log has it in place of `name`.
    on_behalf_of: str = ""

    @classmethod
    def from_user(cls, user: User) -> Caller:
        """Return what a user may do."""
        rights = frozenset[Right.ValueType]().union(*(ROLE_RIGHTS.get(role, ()) for role in user.roles))
        return cls(user.name, rights | {RIGHT_CONNECT}, frozenset(user.databases))

    @cached_property
    def principal(self) -> Principal:
        """The owner of this caller's shares. Operators and the role `backup` count as administrators."""
        if RIGHT_COORDINATE in self.rights:
            return Principal(CallerClass.DAEMON, self.name)
        is_administrator = RIGHT_BACKUP in self.rights and not self.databases
        return Principal(CallerClass.ADMINISTRATOR if is_administrator else CallerClass.USER, self.name)

    def require_right(self, required_right: Right.ValueType) -> None:
        """Raise NotAllowed if the caller lacks a right, or if the right needs all databases and it has only some."""
        if required_right not in self.rights:
            raise NotAllowed(
                user=self.name,
                right=f"{format_right(required_right)} (roles with it: {format_roles_with_right(required_right)})",
            )
        if self.databases and required_right in _CLUSTER_RIGHTS:
            raise NotAllowed(user=self.name, right=f"{format_right(required_right)} in all databases")

    def can_use_database(self, database: str) -> bool:
        """Return whether a database is one of those that the caller's rights are for."""
        if database == SYSTEM:
            # The coordinators keep their state there.
            return RIGHT_COORDINATE in self.rights
        return not self.databases or database in self.databases

    def authorize_request(self, request: Message, required_right: Right.ValueType) -> None:
        """Check what a request asks for, beyond the right to call its method.

        Raises:
            NotAllowed: it is about a database that the caller may not use, or the caller lacks the right.
        """
        if isinstance(request, CombineRequest):
            # Most parts are alike, and one check takes 4 µs.
            parts = [(kind, getattr(part, kind)) for part in request.parts if (kind := part.WhichOneof("request"))]
            for (kind, _), part in {(kind, part.database): part for kind, part in parts}.items():
                self.authorize_request(part, RIGHT_WRITE if kind == "write" else RIGHT_READ)
            return
        self.require_right(required_right)
        if isinstance(request, CreateBackupRequest) and request.create_repository:
            self.require_right(RIGHT_PROTECTION)
        # The result of an assertion tells what the records contain.
        for assertion in _list_assertions(request):
            self.authorize_request(assertion, RIGHT_READ)
        # The result of a condition tells what the records contain.
        if isinstance(request, RecoverRequest) and request.selection.where:
            self.require_right(RIGHT_READ)
        # The caller chooses what a file contains.
        if isinstance(request, RecoverRequest) and request.upload_id:
            self.require_right(RIGHT_WRITE)
        if isinstance(request, RecoverRequest) or required_right in (RIGHT_READ, RIGHT_WRITE, RIGHT_SCHEMA):
            for field in _find_existing_fields(request.DESCRIPTOR, ("database", "name", "replaces", "target_database")):
                database = getattr(request, field)
                if database and not self.can_use_database(database):
                    raise NotAllowed(user=self.name, right=f"{format_right(required_right)} in database `{database}`")


def _list_assertions(request: Message) -> Sequence[Assertion]:
    """Return the assertions that a request sets."""
    if isinstance(request, CreatePolicyRequest | UpdatePolicyRequest):
        return request.spec.assertions
    return request.assertions if isinstance(request, RunDrillRequest) else ()


@cache
def _find_existing_fields(descriptor: Descriptor, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the fields with these names that a kind of message has. A search in each call would take 50 µs."""
    return tuple(name for name in names if name in descriptor.fields_by_name)


def format_right(required_right: Right.ValueType) -> str:
    """Return the name of a right as users read it: RIGHT_BACKUP is `backup`."""
    return Right.Name(required_right).removeprefix("RIGHT_").lower()


def get_required_right(method: str) -> Right.ValueType:
    """Return the right for a method, given as `/package.Service/Method`. RIGHT_UNSPECIFIED: the method is refused."""
    service = method.strip("/").partition("/")[0]
    return _OTHER_SERVICES.get(service) or get_method_options(method).Extensions[right]


def get_method_options(method: str) -> MethodOptions:
    """Return the options of a method in its proto file. An unknown method has none."""
    try:
        return descriptor_pool.Default().FindMethodByName(method.strip("/").replace("/", ".", 1)).GetOptions()
    except KeyError:
        return MethodOptions()


def format_roles_with_right(required_right: Right.ValueType) -> str:
    """Return the names of the roles that have a right."""
    names = (
        Role.Name(role).removeprefix("ROLE_").lower()
        for role, rights in ROLE_RIGHTS.items()
        if required_right in rights
    )
    return ", ".join(names) or "none"


# The caller of the current call. None: the server has no guard, or the method is for everybody.
CALLER: contextvars.ContextVar[Caller | None] = contextvars.ContextVar("caller", default=None)
# The entry of the current call for the audit log, if it gets one at its end.
_AUDIT_ENTRY: contextvars.ContextVar[AuditEntry | None] = contextvars.ContextVar("audit entry", default=None)


def authorize_stream_header(header: Message, required_right: Right.ValueType) -> None:
    """Check the message that says what a stream of requests is about, and put it into the audit log.

    Raises:
        NotAllowed: the caller may not do that.
    """
    if (entry := _AUDIT_ENTRY.get()) is not None:
        entry.subject.update(describe_request(header))
    authorize_current_caller(header, required_right)


def record_started_job(job_id: str) -> None:
    """Put a job into the audit entry of the current call.

    The job continues if the caller disconnects. The result of such a call is therefore STARTED, and not CANCELLED.
    """
    if (entry := _AUDIT_ENTRY.get()) is not None:
        entry.subject["job_id"] = job_id
        entry.result = "STARTED"


def authorize_current_caller(request: Message, required_right: Right.ValueType) -> None:
    """Check that the caller of the current call may do what a message asks for. Raises NotAllowed."""
    caller = CALLER.get()
    if caller is not None:
        caller.authorize_request(request, required_right)


def require_right(required_right: Right.ValueType) -> None:
    """Check that the caller of the current call has a right that its effect needs. Raises NotAllowed."""
    caller = CALLER.get()
    if caller is not None:
        caller.require_right(required_right)


class Authorizer:
    """Finds the caller of each call, and refuses calls without the right for them.

    Args:
        authorities: returns the certificates of the authorities that issue the certificates of daemons.

    Attributes:
        authenticate_user: returns the user of a token, or raises NotAuthenticated. Its second argument says whether a
            majority must have confirmed the token recently. Until it is set, only daemons may call.
        find_cached_user: the same without a question to the cluster. It returns None if one is needed.
    """

    def __init__(self, authorities: Callable[[], bytes]) -> None:
        self._authorities = authorities
        # The daemon must run it. Until then, it keeps the first entries.
        self.audit = AuditTrail()
        self.authenticate_user: Callable[[str, bool], Awaitable[Caller]] | None = None
        self.find_cached_user: Callable[[str, bool], Caller | None] = lambda _, __: None
        # The error for users until then.
        self.build_not_ready_error: Callable[[], QuiesceError] = NoLeader
        # Signed tokens that were verified, with the time of their next verification in Unix seconds.
        self._token_cache: dict[str, tuple[Caller, float]] = {}
        self.streams: set[UserStream] = set()

    def list_authority_fingerprints(self) -> list[str]:
        """Return the fingerprints of the authorities whose certificates have all rights here."""
        # Imported here, because the library takes time to load.
        from quiesce_core.server.signed_tokens import compute_authority_fingerprints

        return compute_authority_fingerprints(self._authorities())

    async def reauthorize_streams(self) -> None:
        """End the streams whose callers have lost the right to them, until cancelled. A stream may last for hours."""
        while True:
            await asyncio.sleep(REAUTHORIZE_INTERVAL_S)
            # At the same time, because each one may wait for a majority that does not answer.
            await asyncio.gather(*(stream.reauthorize() for stream in [*self.streams]))

    async def authenticate_caller(self, context: Context, limit: TokenCheckLimit, *, confirmed: bool) -> Caller:
        """Return the caller of a call. `confirmed`: a majority must have confirmed a user's token recently.

        Raises:
            NotAuthenticated: there is no valid token.
            QuiesceError: the server cannot check tokens now. Another node may.
        """
        token = dict(context.invocation_metadata() or ()).get(AUTHORIZATION)
        if not isinstance(token, str) or not token.startswith(BEARER):
            raise NotAuthenticated(detail="the call has no token")
        token = token.removeprefix(BEARER)
        if token.count(".") == 2:
            return self._authenticate_daemon(token)
        if self.authenticate_user is None:
            raise self.build_not_ready_error()
        if (caller := self.find_cached_user(token, confirmed)) is not None:
            return caller
        with limit(context):
            return await self.authenticate_user(token, confirmed)

    def _authenticate_daemon(self, token: str) -> Caller:
        cached = self._token_cache.get(token)
        if cached is None or cached[1] < time.time():
            # Imported here, because it takes 100 ms, and a server without certificates does not need it.
            from quiesce_core.server.signed_tokens import read_token_user, verify_token

            name, expires_s = verify_token(token, self._authorities())
            if len(self._token_cache) >= _TOKEN_CACHE_SIZE:
                self._token_cache.clear()
            # The same certificate opens the internal port, through which everything can be changed.
            self._token_cache[token] = cached = (
                Caller(name, ALL_RIGHTS, on_behalf_of=read_token_user(token)),
                min(expires_s, time.time() + _TOKEN_CACHE_TTL_S),
            )
        return cached[0]


class UserStream:
    """Context manager for a user's stream. If the user loses the right, it raises the error of `authorize_call`."""

    def __init__(self, access: MethodAccess, context: Context, caller: Caller, streams: set[UserStream]) -> None:
        self._access = access
        self._context = context
        self._caller = caller
        self._streams = streams
        self._task = cast("asyncio.Task[Any]", asyncio.current_task())
        self._auth_error: QuiesceError | None = None
        self._authorized_at_s = self._task.get_loop().time()

    def __enter__(self) -> None:
        self._streams.add(self)

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._streams.discard(self)
        if self._auth_error is not None and error_type is asyncio.CancelledError:
            self._task.uncancel()
            with wrap_errors_after_change(
                "The operation has begun, and may take effect", has_changed=self._access.is_mutating
            ):
                raise self._auth_error from None

    async def reauthorize(self) -> None:
        """End the stream if its user has lost the right to it, or if that was unknown for STREAM_GRACE_S."""
        clock = self._task.get_loop().time
        try:
            await self._access.authorize_call(self._context)
        except QuiesceError as error:
            # Other errors mean that the cluster does not answer now. It may have revoked the token, but more often it
            # applies a long schema change.
            is_overdue = self._access.needs_confirmed_token and clock() - self._authorized_at_s > STREAM_GRACE_S
            if isinstance(error, NotAuthenticated | NotAllowed) or is_overdue:
                self._abort_stream(error)
        else:
            self._authorized_at_s = clock()
            caller = CALLER.get()
            previous_databases = self._caller.databases
            # An empty set stands for all databases.
            if (
                caller is not None
                and caller.databases
                and not (previous_databases and previous_databases <= caller.databases)
            ):
                self._abort_stream(NotAllowed(user=caller.name, right="to use the same databases as before"))

    def _abort_stream(self, error: QuiesceError) -> None:
        if self in self._streams:
            self._streams.discard(self)
            self._auth_error = error
            self._task.cancel()


class MethodAccess:
    """Applies the guard of a server to one method. Without a guard, everybody may call it.

    `required_right` is for a kind of request that needs more than the right of its method. `method` names the kind.
    """

    def __init__(
        self, authorizer: Authorizer | None, method: str, required_right: Right.ValueType = RIGHT_UNSPECIFIED
    ) -> None:
        self._log = structlog.get_logger(AUDIT_EVENT)
        self._authorizer = authorizer
        self._method = method
        self._required_right = required_right or get_required_right(method)
        self.is_public = self._required_right == RIGHT_PUBLIC
        options = get_method_options(method).Extensions
        self.needs_confirmed_token = self._required_right not in _REPAIR_RIGHTS and not options[repairs_cluster]
        self._audit_rule = options[audit_rule] or (
            AUDIT_RULE_NEVER if self._required_right in _UNAUDITED_RIGHTS else AUDIT_RULE_EACH_CALL
        )

    @property
    def exists(self) -> bool:
        """Whether the protocol has this method."""
        return self._required_right != RIGHT_UNSPECIFIED

    @property
    def is_mutating(self) -> bool:
        """Whether a call of this method may change something."""
        return self._required_right not in (RIGHT_READ, RIGHT_MONITOR) or self._method == _COMBINE_METHOD

    async def authorize_call(self, context: Context, limit: TokenCheckLimit = nullcontext) -> Caller | None:
        """Find the caller, and check its right, before the request is read. None: there is no guard, or no need for it.

        Raises:
            NotAuthenticated: there is no valid token.
            NotAllowed: the caller lacks the right.
        """
        if self._authorizer is None or self.is_public:
            return None
        try:
            caller = await self._authorizer.authenticate_caller(context, limit, confirmed=self.needs_confirmed_token)
            caller.require_right(self._required_right)
        except (NotAuthenticated, NotAllowed) as error:
            self._log_refusal(context, error)
            raise
        CALLER.set(caller)
        return caller

    def track_stream(self, context: Context) -> AbstractContextManager[None]:
        """Return the context manager for a call that streams and was admitted."""
        caller = CALLER.get()
        # A daemon's certificate opens everything anyway, and the token in its call expires after some minutes.
        if self._authorizer is None or caller is None or RIGHT_COORDINATE in caller.rights:
            return nullcontext()
        return UserStream(self, context, caller, self._authorizer.streams)

    def authorize_request(self, request: Message, context: Context) -> None:
        """Check what the request asks for. Raises NotAllowed."""
        try:
            authorize_current_caller(request, self._required_right)
        except NotAllowed as error:
            self._log_refusal(context, error, describe_request(request))
            raise

    def _log_refusal(self, context: Context, error: QuiesceError, subject: Mapping[str, str] | None = None) -> None:
        self._log.warning("call refused", method=self._method, source=context.peer(), reason=error.message())
        if self._authorizer is not None:
            entry = self._build_audit_entry(context, error.fields.get("user", ""), subject)
            entry.result = error.reason
            self._authorizer.audit.count_refusal(entry)

    def _build_audit_entry(self, context: Context, user: str, subject: Mapping[str, str] | None) -> AuditEntry:
        call = self._method.rpartition(".")[2]
        return AuditEntry(user=user, source=format_source(context), call=call, subject=subject, count=1)

    def wrap_with_audit(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Return a handler that also writes each call to the audit log, if such calls belong there."""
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
        caller = CALLER.get()
        is_stream = not isinstance(request, Message)
        # Now, because the handler may change the request, and a cancelled call has no address.
        entry = self._build_audit_entry(
            context, "" if caller is None else caller.name, None if is_stream else describe_request(request)
        )
        if self._audit_rule in (AUDIT_RULE_BULK_READ, AUDIT_RULE_EXPORT):
            # The coordinators read their own state all the time. Each export gets an entry.
            is_export = "whole_database" in entry.subject or self._audit_rule == AUDIT_RULE_EXPORT
            if entry.subject.get("database") != SYSTEM and (is_export or audit.note_first_of_its_kind(entry)):
                entry.result = "STARTED"
                self._record_call(audit, entry, AUDIT_CHAIN_ACCESS)
            yield
            return
        _AUDIT_ENTRY.set(entry)
        is_administrative = self._required_right not in _UNPRIVILEGED_RIGHTS or (
            caller is not None and RIGHT_USERS in caller.rights
        )
        entry.result = "CANCELLED"
        failure = None
        try:
            yield
            entry.result = "OK"
            # A log-in has no caller.
            entry.user = entry.user or entry.subject.get("name", "")
        except QuiesceError as error:
            # The job of this call continues on the next leader.
            if not (entry.result == "STARTED" and isinstance(error, CoordinatorNotLeader | JobTakenOver)):
                entry.result = error.reason
                failure = error
            raise
        finally:
            if entry.user and not (failure is not None and denies_change(failure)):
                self._record_call(audit, entry, AUDIT_CHAIN_CALLS if is_administrative else AUDIT_CHAIN_ACCESS)
            # A redirected or forwarded call is recorded by the daemon that runs it.
            elif not isinstance(failure, NotLeader | NoLeader | CoordinatorNotLeader):
                # Lines with the event AUDIT_EVENT are never dropped. So strangers must not be able to cause them.
                self._log_entry("call refused", entry)
                audit.count_refusal(entry)

    def _record_call(self, audit: AuditTrail, entry: AuditEntry, chain: AuditChain.ValueType) -> None:
        entry.chain, entry.time_ms = chain, clock_ms()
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


def hash_token(token: str) -> str:
    """Return the hash of a user's token, which is all that the cluster stores. The token's id is its beginning."""
    return hashlib.sha256(token.encode()).hexdigest()
