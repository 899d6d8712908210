"""The `Users` gRPC service, and token authentication.

Passwords are hashed with Argon2id, which deliberately takes about a third of a second. A client therefore logs in
once with its password, and authenticates later calls with a token. Accounts are replicated state, so every node can
check tokens in memory.
"""
# ruff: noqa: N802

import base64
import os
import re
import time
from collections.abc import Callable, Mapping
from functools import partial

from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from quiesce.durations import QUICK_TIMEOUT_S
from quiesce.errors import (
    InvalidRequest,
    LogInFailed,
    NoLeader,
    NotAllowed,
    NotApplied,
    NotAuthenticated,
    QuiesceError,
    TooManyLogIns,
    UnknownToken,
    UnknownUser,
    UserChanged,
    UserExists,
)
from quiesce.internal.v1.peer_pb2 import Account, ChangeAccount
from quiesce.limits import LOG_INS, PASSWORD_HASHES, TOKEN_TRUST_S, TOKENS, USER_DATABASES
from quiesce.rpc.credentials import AUTHORIZATION, BEARER
from quiesce.text import clock_ms
from quiesce.v1 import records_pb2, users_pb2, users_pb2_grpc
from quiesce.v1.access_pb2 import RIGHT_COORDINATE, RIGHT_USERS
from quiesce.v1.users_pb2 import DatabaseGrant, Token, TokenInfo, User
from quiesce_core.schema.accounts import ROLE_RIGHTS, TOKEN_ID_CHARACTERS
from quiesce_core.schema.grants import renew_grants, resolve_grants
from quiesce_core.server.access import (
    CALLER,
    FIRST_ADMIN,
    KEY_HOLDER,
    Caller,
    LocalUserDirectory,
    generate_token,
    hash_token,
)
from quiesce_core.server.admission import paginate
from quiesce_core.server.calls import Context, find_origin, get_remaining_timeout_s
from quiesce_core.server.daemon_certificate import list_retired_node_ids
from quiesce_core.server.log_in_delays import LogInDelays, LogInSource
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, EvictableBlock, Pool, Principal
from quiesce_node.api.views import ViewProvider
from quiesce_node.levels import can_fence_accounts, can_keep_administrator
from quiesce_node.raft.timing import BarrierTimer
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.proposals import Proposer
from quiesce_node.state import ReplicatedState
from quiesce_node.state.commands import check_administrator_remains
from quiesce_node.store.metadata import StoreState

_USER_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,99}")
# The names in Quiesce's own certificates are reserved, because the audit log, the history and sessions identify
# callers by name alone. Only the cluster itself creates the first administrator.
_RESERVED_NAME_PATTERN = re.compile(rf"(node|coordinator)(-\d+)?|daemon|{KEY_HOLDER}|{FIRST_ADMIN}", re.IGNORECASE)
_PASSWORD_CHARACTERS = range(8, 1_001)
_DESCRIPTION_CHARACTERS = 200
# The lifetime of a token issued at login.
LOG_IN_TTL_MS = 7 * 24 * 3_600_000
_MAX_CHANGE_ATTEMPTS = 5
# RFC 9106 recommends 64 MiB and three passes for memory-constrained environments.
_MEMORY_KIB = 64 << 10
_PASSES = 3
# How long a login waits for a free hashing slot.
_HASH_WAIT_S = 10.0


class UserTokens(LocalUserDirectory):
    """Resolves tokens to users for the server's `Authorizer`, using an in-memory index of the replicated accounts."""

    def __init__(
        self, reads: ViewProvider, state: ReplicatedState, barriers: BarrierTimer, first_admin_token_hash: str = ""
    ) -> None:
        self._reads = reads
        self._state = state
        # The readiness monitor starts barriers regularly, so calls rarely have to wait for one.
        self._barriers = barriers
        self._first_admin_token_hash = first_admin_token_hash
        # The accounts from which `_tokens` was built.
        self._cached_accounts: Mapping[str, Account] = {}
        # Maps a token hash to its user and its expiry time in milliseconds (0 if it never expires).
        self._tokens: dict[str, tuple[User, int]] = {}
        # The state for which the grants in `_presented_tokens` were resolved.
        self._resolved_state = StoreState()
        # The entries of `_tokens` that callers have used, by token. This saves a hash in each of a call's checks.
        self._presented_tokens: dict[str, tuple[Caller, int]] = {}
        # Set while this node may have the last copy of the data, and no quorum exists that could confirm a token.
        self.trusts_administrators = False

    async def authenticate(self, token: str, confirmed: bool) -> Caller:
        """Return the user that a token belongs to.

        With `confirmed`, the result reflects every revocation that is older than TOKEN_TRUST_S seconds.

        Raises:
            NotAuthenticated: the token is unknown or has expired, or its user is locked.
            NoLeader: the token is unknown here or must be confirmed, and the leader is unreachable.
        """
        caller = self.find_cached_caller(token, confirmed)
        return await self.authenticate_after_barrier(token) if caller is None else caller

    async def authenticate_after_barrier(self, token: str) -> Caller:
        """Like `authenticate`, but the result reflects every revocation that was acknowledged before this call."""
        try:
            view = await self._reads.open_view(records_pb2.READ_CONSISTENCY_LINEARIZABLE, QUICK_TIMEOUT_S)
        except QuiesceError:
            # Do not reject the token, because another node may accept it.
            raise NoLeader from None
        view.close()
        if hash_token(token) == self._first_admin_token_hash and not self._state.store.state.is_first_admin_closed:
            # The cluster has just started, and its leader is about to create this user. Let the client retry.
            raise NoLeader
        return self.get_current_caller(token)

    def get_current_caller(self, token: str) -> Caller:
        """Return the user that a token belongs to, as far as this node has applied the log. Raises NotAuthenticated."""
        caller = self.find_cached_caller(token, confirmed=False)
        if caller is None:
            raise NotAuthenticated(detail="the token is unknown, revoked or expired, or its user is locked")
        return caller

    def find_cached_caller(self, token: str, confirmed: bool) -> Caller | None:
        """Return the user that a token belongs to, or None if this node must first catch up with the leader."""
        if confirmed and time.monotonic() - self._barriers.confirmed_at_s > TOKEN_TRUST_S:
            return self._find_administrator(token) if self.trusts_administrators else None
        state = self._state.store.state
        if state.accounts is not self._cached_accounts:
            self._cached_accounts = state.accounts
            self._tokens = _index_tokens(state.accounts)
            self._presented_tokens.clear()
        if state.databases is not self._resolved_state.databases or state.level is not self._resolved_state.level:
            self._resolved_state = state
            self._presented_tokens.clear()

        entry = self._presented_tokens.get(token)
        if entry is None:
            stored = self._tokens.get(hash_token(token))
            if stored is None:
                return None
            user, expires_ms = stored
            caller = Caller.from_user(resolve_grants(user, state.databases, state.level.level))
            entry = self._presented_tokens[token] = (caller, expires_ms)
        caller, expires_ms = entry
        return None if expires_ms and expires_ms <= clock_ms() else caller

    def is_node_retired(self, node_id: int) -> bool:
        """Return whether a node was removed without a successor, as far as this node has applied the log."""
        membership = self._state.store.state.membership
        if membership is None or node_id not in membership.removed:
            return False
        member_ids = (node.node_id for node in membership.nodes)
        return node_id in list_retired_node_ids(member_ids, membership.removed, membership.replacements)

    def _find_administrator(self, token: str) -> Caller | None:
        caller = self.find_cached_caller(token, confirmed=False)
        return caller if caller is not None and RIGHT_USERS in caller.rights else None


def _index_tokens(accounts: Mapping[str, Account]) -> dict[str, tuple[User, int]]:
    """Map each token hash to its user and expiry time, skipping locked users."""
    users = (account.user for account in accounts.values() if not account.user.locked)
    return {info.id: (user, info.expires_ms) for user in users for info in user.tokens}


class UsersService(users_pb2_grpc.UsersServicer):
    """Implements the `Users` service in users.proto."""

    def __init__(self, calls: ClientCalls, tokens: UserTokens, proposals: Proposer, state: ReplicatedState) -> None:
        self._calls = calls
        self._tokens = tokens
        self._proposals = proposals
        self._state = state
        self._log_in_delays = LogInDelays(time.monotonic)
        self._hasher = PasswordHasher(calls.admission)

    async def LogIn(self, request: users_pb2.LogInRequest, context: Context) -> Token:
        """Exchange a password for a token."""
        self._check_may_hash(context)
        origin = find_origin(context)
        source = LogInSource(request.name, origin.host, origin.claimed_host)
        with self._log_in_delays.track_attempt(source):
            account = self._state.store.state.accounts.get(request.name)
            if account is not None and account.password_hash:
                password_hash = account.password_hash
            else:
                # Hash the password anyway, so that the response time does not reveal whether the user exists.
                password_hash = _generate_dummy_password_hash()
            matches = await self._hasher.verify(
                request.password, password_hash, Principal.from_address(source.host), context
            )
            if account is None or account.user.locked or not matches:
                raise LogInFailed(user=request.name)
        return await self._add_token(context, request.name, "log-in", LOG_IN_TTL_MS, verified_account=account)

    async def WhoAmI(self, request: users_pb2.WhoAmIRequest, context: Context) -> User:
        """Return the calling user. A coordinator may pass a token to look up that token's user instead."""
        self._calls.check_cluster_id(context)
        caller = CALLER.get()
        if caller is None:
            raise NotAuthenticated(detail="user accounts are disabled because this cluster has no certificates")
        if request.token:
            caller.require_right(RIGHT_COORDINATE)
            if request.confirmed:
                caller = await self._tokens.authenticate_after_barrier(request.token)
            else:
                caller = await self._tokens.authenticate(request.token, confirmed=False)
        state = self._state.store.state
        account = state.accounts.get(caller.name)
        return _describe_account(account, state) if account is not None else User(name=caller.name)

    async def Create(self, request: users_pb2.CreateUserRequest, context: Context) -> User:
        """Create a user."""
        if _USER_NAME_PATTERN.fullmatch(request.name) is None:
            raise InvalidRequest(
                detail=f"`{request.name}` is not a valid user name. Use 1 to 100 letters, digits or the characters "
                "`._-@`, starting with a letter or digit"
            )
        if _RESERVED_NAME_PATTERN.fullmatch(request.name):
            raise InvalidRequest(detail=f"the name `{request.name}` is reserved by Quiesce. Choose a different name")
        user = User(name=request.name, roles=request.roles, databases=request.databases, created_ms=clock_ms())
        _validate_user(user)
        self._check_may_hash(context)
        password_hash = await self._hasher.validate_and_hash(request.password, context) if request.password else ""

        def create_account(account: Account | None) -> Account:
            if account is not None:
                raise UserExists(user=request.name)
            return Account(user=user, password_hash=password_hash)

        return await self._change_account(context, request.name, create_account, grants=bool(user.databases))

    async def Update(self, request: users_pb2.UpdateUserRequest, context: Context) -> User:
        """Change a user's roles or databases, or lock or unlock the user."""
        fields = set(request.fields.paths)
        if not fields or not fields <= {"roles", "databases", "locked"}:
            raise InvalidRequest(detail="`fields` must list one or more of `roles`, `databases` and `locked`")
        _validate_user(request.user)

        def update_account(account: Account | None) -> Account:
            changed = _require_account(account, request.name)
            request.fields.MergeMessage(request.user, changed.user, replace_repeated_field=True)
            return changed

        return await self._change_account(context, request.name, update_account, grants="databases" in fields)

    async def SetPassword(self, request: users_pb2.SetPasswordRequest, context: Context) -> User:
        """Change a user's password, and revoke all their tokens.

        Users who change their own password must provide the old one. Setting a first password, or another user's
        password, requires the `users` right.
        """
        self._check_may_hash(context)
        caller = CALLER.get()  # None if authentication is disabled
        verified_account = None
        if caller is not None and caller.name == request.name:
            verified_account = self._state.store.state.accounts.get(request.name)
            if verified_account is None or not verified_account.password_hash:
                # Otherwise, anyone with a leaked token could set a password for the account.
                caller.require_right(RIGHT_USERS)
            else:
                # Throttle wrong guesses like failed logins. The empty host makes all addresses share one counter.
                with self._log_in_delays.track_attempt(LogInSource(request.name, "")):
                    matches = await self._hasher.verify(
                        request.old_password, verified_account.password_hash, caller.principal, context
                    )
                    if not matches:
                        raise LogInFailed(user=request.name)
        elif caller is not None:
            caller.require_right(RIGHT_USERS)
        password_hash = await self._hasher.validate_and_hash(request.password, context)

        def replace_password(account: Account | None) -> Account:
            changed = _require_account(account, request.name)
            # The password may have changed while this call was verifying and hashing.
            _check_password_unchanged(changed, verified_account)
            changed.password_hash = password_hash
            del changed.user.tokens[:]
            return changed

        return await self._change_account(context, request.name, replace_password)

    async def Delete(self, request: users_pb2.DeleteUserRequest, context: Context) -> users_pb2.DeleteUserResponse:
        """Delete a user."""
        await self._change_account(
            context, request.name, lambda account: _require_account(account, request.name), delete=True
        )
        return users_pb2.DeleteUserResponse()

    async def List(self, request: users_pb2.ListUsersRequest, context: Context) -> users_pb2.ListUsersResponse:
        """Return the users that the caller may manage."""
        self._calls.check_cluster_id(context)
        self._proposals.check_accepts_writes()
        # A coordinator cancels the backups of users who are missing here.
        await self._proposals.wait_for_earlier_leaders(get_remaining_timeout_s(context))
        state = self._state.store.state
        all_users = (_describe_account(state.accounts[name], state) for name in sorted(state.accounts))
        users, token = paginate(request, filter(_may_manage, all_users), lambda user: user.name)
        return users_pb2.ListUsersResponse(users=users, next_page_token=token)

    async def CreateToken(self, request: users_pb2.CreateTokenRequest, context: Context) -> Token:
        """Create a token for an application."""
        if len(request.description) > _DESCRIPTION_CHARACTERS:
            raise InvalidRequest(detail=f"the description is longer than {_DESCRIPTION_CHARACTERS} characters")
        return await self._add_token(context, request.user, request.description, request.ttl_ms, verified_account=None)

    async def RevokeTokens(
        self, request: users_pb2.RevokeTokensRequest, context: Context
    ) -> users_pb2.RevokeTokensResponse:
        """Revoke the token whose id starts with `request.id`, or all of the user's tokens if the id is empty.

        Without `request.user`, this logs out: it revokes the token that authenticated the call. Revoking another
        user's tokens requires the `users` right.
        """
        caller = CALLER.get()  # None if authentication is disabled
        name = request.user
        revoked_id = request.id
        if not name:
            if caller is None:
                raise InvalidRequest(detail="the call has no token to revoke")
            presented = dict(context.invocation_metadata() or ())[AUTHORIZATION]
            name = caller.name
            revoked_id = hash_token(str(presented).removeprefix(BEARER))
        elif caller is not None and caller.name != name:
            caller.require_right(RIGHT_USERS)

        def remove_tokens(account: Account | None) -> Account:
            changed = _require_account(account, name)
            remaining_tokens = [info for info in changed.user.tokens if not info.id.startswith(revoked_id)]
            revoked_count = len(changed.user.tokens) - len(remaining_tokens)
            if revoked_id and revoked_count != 1:
                raise UnknownToken(user=name, token=revoked_id[:8])
            del changed.user.tokens[:]
            changed.user.tokens.extend(remaining_tokens)
            return changed

        await self._change_account(context, name, remove_tokens, is_local=not request.user)
        return users_pb2.RevokeTokensResponse()

    def _check_may_hash(self, context: Context) -> None:
        """Check that this node is the leader, before it hashes or verifies a password.

        Only the leader is sure to have the latest passwords. If followers verified them too, each would also grant an
        attacker its own allowance of wrong guesses.
        """
        self._calls.check_cluster_id(context)
        self._proposals.check_accepts_writes()

    async def _add_token(
        self, context: Context, name: str, description: str, ttl_ms: int, *, verified_account: Account | None
    ) -> Token:
        """Create a random token for user `name`, store its hash, and return it. With `ttl_ms` 0, it never expires.

        Expired tokens are removed. If the user is still at the token limit, the token that expires next is evicted.
        For a login, `verified_account` is the account as it was when its password was verified. The login fails if
        the password has changed since, so that the old password cannot yield a token after the change.
        """
        token = generate_token()
        now_ms = clock_ms()
        info = TokenInfo(
            id=hash_token(token),
            description=description,
            created_ms=now_ms,
            expires_ms=now_ms + ttl_ms if ttl_ms else 0,
        )

        def append_token(account: Account | None) -> Account:
            changed = _require_account(account, name)
            _check_password_unchanged(changed, verified_account)
            valid_tokens = [token_info for token_info in changed.user.tokens if not 0 < token_info.expires_ms <= now_ms]
            if len(valid_tokens) >= TOKENS:
                # Never evict a permanent token: a person can log in again, but an application cannot.
                expiring_tokens = [token_info for token_info in valid_tokens if token_info.expires_ms]
                if not expiring_tokens:
                    raise InvalidRequest(
                        detail=f"user `{name}` has reached the limit of {TOKENS} tokens that never expire. "
                        "Revoke some of them first"
                    )
                valid_tokens.remove(min(expiring_tokens, key=lambda token_info: token_info.expires_ms))
            del changed.user.tokens[:]
            changed.user.tokens.extend([*valid_tokens, info])
            return changed

        await self._change_account(context, name, append_token, is_local=verified_account is not None)
        # The stored id is the token's full hash, of which clients only get to see a prefix.
        info.id = info.id[:TOKEN_ID_CHARACTERS]
        return Token(token=token, info=info)

    async def _change_account(
        self,
        context: Context,
        name: str,
        change: Callable[[Account | None], Account],
        *,
        delete: bool = False,
        grants: bool = False,
        is_local: bool = False,
    ) -> User:
        """Create, update or delete an account with compare-and-swap, retrying after a concurrent modification.

        `change` receives a copy of the account, or None if it does not exist, and returns the new account. The caller
        must be allowed to manage the user both before and after the change. With `grants`, the user gets access to the
        databases that have the listed names now. `is_local` marks a login or logout, which need not reach a successor
        cluster. Return the user without token hashes.
        """
        self._calls.check_cluster_id(context)
        if grants:
            # A new leader may not have applied the creation of the database that the caller means.
            await self._proposals.wait_for_earlier_leaders(get_remaining_timeout_s(context))
        for attempt in range(_MAX_CHANGE_ATTEMPTS):
            self._proposals.check_accepts_writes()
            state = self._state.store.state
            current_account = state.accounts.get(name)
            copy = None
            if current_account is not None:
                _check_caller_may_manage(_describe_account(current_account, state))
                copy = Account()
                copy.CopyFrom(current_account)
            changed = change(copy)
            if grants:
                renew_grants(changed.user, state.databases, state.level.level)
            described = _describe_account(changed, state)
            _check_caller_may_manage(described)

            command = ChangeAccount(
                account=changed, delete=delete, expected_version=current_account.version if current_account else 0
            )
            # The role was checked when the call began, but only the state machine can see a concurrent demotion.
            command.fails_if_demoted = not is_local and can_fence_accounts(self._state.level)
            # With the cluster's keys, the caller keeps its access without any administrator.
            caller = CALLER.get()
            if caller is not None and RIGHT_COORDINATE not in caller.rights:
                check_administrator_remains(self._state.store.state.accounts, command)
                # Only the state machine can see concurrent changes of other administrators.
                command.keeps_administrator = can_keep_administrator(self._state.level)
            try:
                await self._proposals.propose(timeout_s=get_remaining_timeout_s(context), change_account=command)
            except NotApplied as error:
                if not isinstance(error, UserChanged) or attempt == _MAX_CHANGE_ATTEMPTS - 1:
                    raise
                continue
            return described
        raise AssertionError  # unreachable, because the last attempt returns or raises


def _describe_account(account: Account, state: StoreState) -> User:
    """Return an account's user for a response, with resolved grants, and each token hash shortened to its public id."""
    user = resolve_grants(account.user, state.databases, state.level.level)
    user.has_password = bool(account.password_hash)
    for info in user.tokens:
        info.id = info.id[:TOKEN_ID_CHARACTERS]
    return user


def _require_account(account: Account | None, name: str) -> Account:
    if account is None:
        raise UnknownUser(user=name)
    return account


def _may_manage(user: User) -> bool:
    """Return whether the caller may manage `user`.

    A caller who is restricted to certain databases may only manage users with a subset of its databases and rights.
    """
    caller = CALLER.get()
    if caller is None or not caller.databases:
        return True
    managed = Caller.from_user(user)
    # An empty set means all databases.
    if not (managed.databases and managed.databases <= caller.databases and managed.rights <= caller.rights):
        return False
    return all(_includes_grant(caller.grants.get(name), managed.grants.get(name)) for name in managed.databases)


def _includes_grant(own: DatabaseGrant | None, other: DatabaseGrant | None) -> bool:
    """Return whether a grant opens all that another grant for the same name does. None opens all with that name."""
    if own is None or other is None:
        return own is None
    return set(other.database_ids) <= set(own.database_ids) and (own.pending or not other.pending)


def _check_caller_may_manage(user: User) -> None:
    if (caller := CALLER.get()) is not None and not _may_manage(user):
        raise NotAllowed(user=caller.name, right=f"to manage `{user.name}`, whose databases or rights exceed their own")


def _check_password_unchanged(account: Account, verified_account: Account | None) -> None:
    """Fail if the password was changed, or the user was locked, after this call verified the password.

    Changing a password revokes all tokens. Without this check, an attacker who knows the old password could still get
    a token just after the change. `verified_account` is None if the call did not involve a password.
    """
    if verified_account is None:
        return
    if account.user.locked or account.password_hash != verified_account.password_hash:
        raise LogInFailed(user=account.user.name)


def _validate_user(user: User) -> None:
    if unknown := [role for role in user.roles if role not in ROLE_RIGHTS]:
        raise InvalidRequest(detail=f"role {unknown[0]} does not exist")
    if len(user.roles) > len(ROLE_RIGHTS):
        raise InvalidRequest(detail="a role is specified twice")
    if len(user.databases) > USER_DATABASES:
        raise InvalidRequest(
            detail=f"a user can be restricted to at most {USER_DATABASES} databases, "
            f"but {len(user.databases)} were specified"
        )


class PasswordHasher:
    """Hashes passwords with limited concurrency, to bound CPU time and memory. Raises TooManyLogIns when overloaded."""

    def __init__(self, admission: AdmissionController) -> None:
        def build_error(_pool: Pool, _detail: str) -> NotApplied:
            return TooManyLogIns(retry_ms=1_000)

        self._log_ins = admission.create_pool("log_ins", LOG_INS, build_error, unauthenticated_share=1)
        self._hashes = admission.create_pool("password_hashes", PASSWORD_HASHES, build_error, unauthenticated_share=1)

    async def verify(self, password: str, password_hash: str, principal: Principal, context: Context) -> bool:
        """Return whether a password matches a hash."""
        return await self._run_in_slot(partial(_verify_password, password, password_hash), principal, context)

    async def validate_and_hash(self, password: str, context: Context) -> str:
        """Return the hash of a new password. Raise InvalidRequest if the password is too short or too long."""
        if len(password) not in _PASSWORD_CHARACTERS:
            raise InvalidRequest(
                detail=f"the password must have at least {_PASSWORD_CHARACTERS.start} characters, "
                f"and at most {_PASSWORD_CHARACTERS[-1]}"
            )
        return await self._run_in_slot(partial(_hash_password, password), PRINCIPAL.get(), context)

    async def _run_in_slot[Result](self, work: Callable[[], Result], principal: Principal, context: Context) -> Result:
        with self._log_ins.acquire(principal, connection=context.peer()) as log_in:
            with EvictableBlock(log_in):
                slot = await self._hashes.wait_and_acquire(principal, _HASH_WAIT_S)
            return await slot.run_in_thread(work)


def _hash_password(password: str) -> str:
    hasher = Argon2id(salt=os.urandom(16), length=32, iterations=_PASSES, lanes=1, memory_cost=_MEMORY_KIB)
    return hasher.derive_phc_encoded(password.encode())


def _verify_password(password: str, password_hash: str) -> bool:
    try:
        Argon2id.verify_phc_encoded(password.encode(), password_hash)
    except InvalidKey:
        return False
    return True


def _generate_dummy_password_hash() -> str:
    """Return a random Argon2id hash that matches no password."""
    salt, digest = (base64.b64encode(os.urandom(size)).decode().rstrip("=") for size in (16, 32))
    return f"$argon2id$v=19$m={_MEMORY_KIB},t={_PASSES},p=1${salt}${digest}"
