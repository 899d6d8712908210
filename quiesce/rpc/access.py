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
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, aclosing, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache
from typing import Any, cast
from urllib.parse import unquote

import grpc.aio
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message

from quiesce.audit import AuditTrail
from quiesce.errors import NoLeader, NotAllowed, NotAuthenticated, NotLeader, QuiesceError, after_change
from quiesce.rpc.tls import AUTHORIZATION, BEARER
from quiesce.system import SYSTEM
from quiesce.text import clock_ms
from quiesce.v1.access_pb2 import (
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
    User,
    right,
)
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_ACCESS, AUDIT_CHAIN_CALLS, AuditEntry
from quiesce.v1.backup_pb2 import CreateBackupRequest
from quiesce.v1.record_pb2 import CombineRequest

Context = grpc.aio.ServicerContext[Any, Any]
Rights = frozenset[Right.ValueType]

ALL: Rights = frozenset(Right.values()) - {RIGHT_UNSPECIFIED}
ROLES: Mapping[Role.ValueType, Rights] = {
    ROLE_READER: frozenset({RIGHT_READ}),
    ROLE_WRITER: frozenset({RIGHT_READ, RIGHT_WRITE}),
    ROLE_DEVELOPER: frozenset({RIGHT_READ, RIGHT_WRITE, RIGHT_SCHEMA}),
    ROLE_MONITOR: frozenset({RIGHT_MONITOR}),
    ROLE_BACKUP: frozenset({RIGHT_MONITOR, RIGHT_BACKUP}),
    ROLE_OPERATOR: frozenset({RIGHT_MONITOR, RIGHT_BACKUP, RIGHT_RESTORE, RIGHT_RETENTION, RIGHT_MEMBERS}),
    ROLE_ADMIN: ALL - {RIGHT_PURGE, RIGHT_COORDINATE},
    ROLE_PURGER: frozenset({RIGHT_PURGE}),
    ROLE_AUDITOR: frozenset({RIGHT_AUDIT}),
}
# Services of gRPC itself, whose proto files are not ours. Health is for probes, which have no token.
_OTHER_SERVICES = {
    "grpc.health.v1.Health": RIGHT_PUBLIC,
    "grpc.reflection.v1alpha.ServerReflection": RIGHT_CONNECT,
}
# Calls with these rights are too many for the audit log, or change nothing.
_UNRECORDED = {RIGHT_PUBLIC, RIGHT_CONNECT, RIGHT_READ, RIGHT_WRITE, RIGHT_MONITOR, RIGHT_COORDINATE, RIGHT_AUDIT}
# A backup makes this call every few seconds.
_RENEWAL = "/quiesce.v1.Node/RenewDrain"
# Its right is `read`, but its parts may be writes.
_COMBINE = "/quiesce.v1.Records/Combine"
_RECORDED = {
    f"/quiesce.v1.{method}" for method in ("Users/LogIn", "Users/SetPassword", "Users/RevokeTokens", "Transfers/Export")
}
# The rights of strangers and applications. Their calls must not push the calls of administrators out of the audit log.
_OPEN = {RIGHT_PUBLIC, RIGHT_CONNECT, RIGHT_READ, RIGHT_WRITE}
# After these results the client repeats the call at another node, which records it.
_ELSEWHERE = {NotLeader.reason(), NoLeader.reason()}
_TEXT_CHARACTERS = 200
# The fields of a request that say what it is about. Others may have secrets, or be long.
_SUBJECTS = (
    "name",
    "database",
    "user",
    "id",
    "repository",
    "snapshot_id",
    "policy",
    "node_id",
    "address",
    "job_id",
    "cluster_id",
    "dry_run",
)
_KEPT_TOKENS = 1_000
# The rights of the callers of open streams are checked again after this time.
_AGAIN_S = 5.0
# The event of the lines in the audit log. Only callers with rights can cause them.
AUDIT = "audit"


@dataclass(frozen=True, slots=True)
class Caller:
    """A user or a daemon, and what it may do. `databases` is empty for all databases."""

    name: str
    rights: Rights
    databases: frozenset[str] = frozenset()

    @classmethod
    def of(cls, user: User) -> Caller:
        """Return what a user may do."""
        rights = frozenset[Right.ValueType]().union(*(ROLES.get(role, ()) for role in user.roles))
        return cls(user.name, rights | {RIGHT_CONNECT}, frozenset(user.databases))

    def require(self, needed: Right.ValueType) -> None:
        """Raise NotAllowed if the caller lacks a right."""
        if needed not in self.rights:
            raise NotAllowed(user=self.name, right=f"{right_name(needed)} (roles with it: {role_names(needed)})")

    def may_use(self, database: str) -> bool:
        """Return whether a database is one of those that the caller's rights are for."""
        if database == SYSTEM:
            # The coordinators keep their state there.
            return RIGHT_COORDINATE in self.rights
        return not self.databases or database in self.databases

    def check(self, request: Message, needed: Right.ValueType) -> None:
        """Check what a request asks for, beyond the right to call its method.

        Raises:
            NotAllowed: it is about a database that the caller may not use, or the caller lacks the right.
        """
        if isinstance(request, CombineRequest):
            # Most parts are alike, and one check takes 4 µs.
            parts = [(kind, getattr(part, kind)) for part in request.parts if (kind := part.WhichOneof("request"))]
            for (kind, _), part in {(kind, part.database): part for kind, part in parts}.items():
                self.check(part, RIGHT_WRITE if kind == "write" else RIGHT_READ)
            return
        self.require(needed)
        if isinstance(request, CreateBackupRequest) and request.create_repository:
            self.require(RIGHT_PROTECTION)
        if needed in (RIGHT_READ, RIGHT_WRITE, RIGHT_SCHEMA):
            for field in _fields(request.DESCRIPTOR, ("database", "name", "replaces")):
                database = getattr(request, field)
                if database and not self.may_use(database):
                    raise NotAllowed(user=self.name, right=f"{right_name(needed)} in database `{database}`")


@cache
def _fields(kind: Descriptor, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the fields with these names that a kind of message has. A search in each call would take 50 µs."""
    return tuple(name for name in names if name in kind.fields_by_name)


def right_name(needed: Right.ValueType) -> str:
    """Return the name of a right as users read it: RIGHT_BACKUP is `backup`."""
    return Right.Name(needed).removeprefix("RIGHT_").lower()


def needed_right(method: str) -> Right.ValueType:
    """Return the right for a method, given as `/package.Service/Method`. RIGHT_UNSPECIFIED: the method is refused."""
    service, _, name = method.strip("/").partition("/")
    if service in _OTHER_SERVICES:
        return _OTHER_SERVICES[service]
    try:
        found = descriptor_pool.Default().FindMethodByName(f"{service}.{name}")
    except KeyError:
        return RIGHT_UNSPECIFIED
    return found.GetOptions().Extensions[right]


def role_names(needed: Right.ValueType) -> str:
    """Return the names of the roles that have a right."""
    names = (Role.Name(role).removeprefix("ROLE_").lower() for role, rights in ROLES.items() if needed in rights)
    return ", ".join(names) or "none"


# The caller of the current call. None: the server has no guard, or the method is for everybody.
CALLER: contextvars.ContextVar[Caller | None] = contextvars.ContextVar("caller", default=None)


def check_caller(request: Message, needed: Right.ValueType) -> None:
    """Check that the caller of the current call may do what a message asks for. Raises NotAllowed."""
    caller = CALLER.get()
    if caller is not None:
        caller.check(request, needed)


def require_right(needed: Right.ValueType) -> None:
    """Check that the caller of the current call has a right that its effect needs. Raises NotAllowed."""
    caller = CALLER.get()
    if caller is not None:
        caller.require(needed)


class Guard:
    """Finds the caller of each call, and refuses calls without the right for them.

    Args:
        authorities: returns the certificates of the authorities that issue the certificates of daemons.
        find: returns the user of a token, or raises NotAuthenticated. Until it is set, only daemons may call.
    """

    def __init__(self, authorities: Callable[[], bytes]) -> None:
        self._authorities = authorities
        # The daemon must run it. Until then, it keeps the first entries.
        self.audit = AuditTrail()
        self.find: Callable[[str], Awaitable[Caller]] | None = None
        # The error for users until then.
        self.refusal: QuiesceError = NoLeader()
        # Signed tokens that were verified, with their expiry in Unix seconds.
        self._signed: dict[str, tuple[Caller, float]] = {}
        self.streams: set[UserStream] = set()

    async def watch_streams(self) -> None:
        """End the streams whose callers have lost the right to them, until cancelled. A stream may last for hours."""
        while True:
            await asyncio.sleep(_AGAIN_S)
            for stream in [*self.streams]:
                await stream.check_again()

    async def caller(self, context: Context) -> Caller:
        """Return the caller of a call.

        Raises:
            NotAuthenticated: there is no valid token.
            QuiesceError: the server cannot check tokens now. Another node may.
        """
        token = dict(context.invocation_metadata() or ()).get(AUTHORIZATION)
        if not isinstance(token, str) or not token.startswith(BEARER):
            raise NotAuthenticated(detail="the call has no token")
        token = token.removeprefix(BEARER)
        if token.count(".") == 2:
            return self._daemon(token)
        if self.find is None:
            raise type(self.refusal)(**self.refusal.fields)
        return await self.find(token)

    def _daemon(self, token: str) -> Caller:
        found = self._signed.get(token)
        if found is None or found[1] < time.time():
            # Imported here, because most clients import this package too, and do not need it.
            from quiesce.rpc.signed_tokens import verified

            name, expires_s = verified(token, self._authorities())
            if len(self._signed) >= _KEPT_TOKENS:
                self._signed.clear()
            # The same certificate opens the internal port, through which everything can be changed.
            self._signed[token] = found = Caller(name, ALL), expires_s
        return found[0]


class UserStream:
    """Context manager for the stream of a user. If the user loses the right, it raises the error of `admit`."""

    def __init__(self, access: MethodAccess, context: Context, caller: Caller, streams: set[UserStream]) -> None:
        self._access = access
        self._context = context
        self._caller = caller
        self._streams = streams
        self._task = cast("asyncio.Task[Any]", asyncio.current_task())
        self._lost: QuiesceError | None = None

    def __enter__(self) -> None:
        self._streams.add(self)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._streams.discard(self)
        if self._lost is not None and kind is asyncio.CancelledError:
            self._task.uncancel()
            with after_change("The operation has begun, and may take effect", happened=self._access.changes):
                raise self._lost from None

    async def check_again(self) -> None:
        """End the stream if its user could not begin it now."""
        try:
            await self._access.admit(self._context)
        except (NotAuthenticated, NotAllowed) as error:
            self._end(error)
        except QuiesceError:
            # The cluster does not answer now.
            pass
        else:
            present, before = CALLER.get(), self._caller.databases
            # An empty set stands for all databases.
            if present is not None and present.databases and not (before and before <= present.databases):
                self._end(NotAllowed(user=present.name, right="to use the same databases as before"))

    def _end(self, error: QuiesceError) -> None:
        if self in self._streams:
            self._streams.discard(self)
            self._lost = error
            self._task.cancel()


class MethodAccess:
    """Applies the guard of a server to one method. Without a guard, everybody may call it."""

    def __init__(self, guard: Guard | None, method: str) -> None:
        # Imported here, because clients import this module too, and structlog takes a third of their start.
        import structlog

        self._log = structlog.get_logger(AUDIT)
        self._guard = guard
        self._method = method
        self._needed = needed_right(method)

    @property
    def exists(self) -> bool:
        """Whether the protocol has this method."""
        return self._needed != RIGHT_UNSPECIFIED

    @property
    def changes(self) -> bool:
        """Whether a call of this method may change something."""
        return self._needed not in (RIGHT_READ, RIGHT_MONITOR) or self._method == _COMBINE

    async def admit(self, context: Context) -> None:
        """Find the caller, and check its right, before the request is read.

        Raises:
            NotAuthenticated: there is no valid token.
            NotAllowed: the caller lacks the right.
        """
        if self._guard is None or self._needed == RIGHT_PUBLIC:
            return
        try:
            caller = await self._guard.caller(context)
            caller.require(self._needed)
        except (NotAuthenticated, NotAllowed) as error:
            self._refused(context, error)
            raise
        CALLER.set(caller)

    def stream(self, context: Context) -> AbstractContextManager[None]:
        """Return the context manager for a call that streams and was admitted."""
        caller = CALLER.get()
        # A daemon's certificate opens everything anyway, and the token in its call expires after some minutes.
        if self._guard is None or caller is None or RIGHT_COORDINATE in caller.rights:
            return nullcontext()
        return UserStream(self, context, caller, self._guard.streams)

    def check(self, request: Message, context: Context) -> None:
        """Check what the request asks for. Raises NotAllowed."""
        try:
            check_caller(request, self._needed)
        except NotAllowed as error:
            self._refused(context, error)
            raise

    def _refused(self, context: Context, error: QuiesceError) -> None:
        self._log.warning("call refused", method=self._method, source=context.peer(), reason=error.message())
        if self._guard is not None:
            self._guard.audit.count(self._entry(context, error.fields.get("user", ""), error.reason()))

    def _entry(self, context: Context, user: str, result: str, **fields: Any) -> AuditEntry:
        # Such as ipv4:127.0.0.1:50000 or ipv6:%5B::1%5D:50000.
        source = unquote(context.peer().partition(":")[2].rpartition(":")[0]).strip("[]")
        call = self._method.removeprefix("/quiesce.v1.")
        return AuditEntry(time_ms=clock_ms(), user=user, source=source, call=call, result=result, count=1, **fields)

    def recorded(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Return a handler that also writes each call to the audit log, if such calls belong there."""
        recorded = self._method in _RECORDED or (self._needed not in _UNRECORDED and self._method != _RENEWAL)
        if self._guard is None or not recorded:
            return handler
        if inspect.isasyncgenfunction(handler):

            async def stream(request: Any, context: Context) -> AsyncGenerator[Any]:
                with self._record(request, context):
                    async with aclosing(handler(request, context)) as answers:
                        async for answer in answers:
                            yield answer

            return stream

        async def unary(request: Any, context: Context) -> Any:
            with self._record(request, context):
                return await handler(request, context)

        return unary

    @contextmanager
    def _record(self, request: Any, context: Context) -> Iterator[None]:
        caller, result = CALLER.get(), "CANCELLED"
        # Read the fields now, because the handler may change the request.
        about = getattr(request, "spec", request)
        subject = {name: str(value)[:_TEXT_CHARACTERS] for name in _SUBJECTS if (value := getattr(about, name, None))}
        try:
            yield
            result = "OK"
        except QuiesceError as error:
            result = error.reason()
            raise
        finally:
            refused = result != "OK" and self._needed in _OPEN
            user = caller.name if caller is not None else "" if refused else subject.get("name", "")
            manages = self._needed not in _OPEN or (caller is not None and RIGHT_USERS in caller.rights)
            chain = AUDIT_CHAIN_CALLS if manages else AUDIT_CHAIN_ACCESS
            # Lines with the event AUDIT are never dropped. So strangers must not be able to cause many.
            event = "call refused" if refused else AUDIT
            self._log.info(event, user=user, call=self._method, source=context.peer(), result=result, subject=subject)
            if self._guard is not None and result not in _ELSEWHERE:
                entry = self._entry(context, user, result, chain=chain, subject=subject)
                (self._guard.audit.count if refused else self._guard.audit.add)(entry)


def token_id(token: str) -> str:
    """Return the id of a user's token: its hash, which is all that the cluster stores."""
    return hashlib.sha256(token.encode()).hexdigest()
