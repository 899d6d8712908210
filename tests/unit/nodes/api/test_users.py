"""Users in the replicated state, and the throttling of password guessing."""

import asyncio
import io
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock
from unittest.mock import Mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dev.harness.waiting import async_until
from quiesce.errors import (
    ClusterReplaced,
    InvalidRequest,
    LogInFailed,
    NoLeader,
    NotAllowed,
    NotApplied,
    PromotionCheckPending,
    ReadOnlyCluster,
    SessionExpired,
    TooManyLogIns,
    UnknownUser,
    UserExists,
)
from quiesce.internal.v1.peer_pb2 import Account, ChangeAccount, Command
from quiesce.limits import LOG_INS
from quiesce.rpc.credentials import AUTHORIZATION, BEARER
from quiesce.v1 import changes_pb2, jobs_pb2, snapshots_pb2, users_pb2  # noqa: F401 - they define the methods
from quiesce.v1.access_pb2 import RIGHT_PUBLIC, ROLE_ADMIN, ROLE_BACKUP, ROLE_PURGER, ROLE_READER
from quiesce.v1.audit_pb2 import ListAuditEntriesRequest
from quiesce.v1.databases_pb2 import ClassDefinition, Database, RecordCluster
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.records_pb2 import READ_CONSISTENCY_STALE, OpenSessionRequest, WriteRequest
from quiesce.v1.users_pb2 import (
    CreateTokenRequest,
    CreateUserRequest,
    ListUsersRequest,
    LogInRequest,
    RevokeTokensRequest,
    SetPasswordRequest,
    TokenInfo,
    UpdateUserRequest,
    User,
    WhoAmIRequest,
)
from quiesce_core.schema.accounts import ALL_RIGHTS, ROLE_RIGHTS
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, Authorizer, Caller, MethodAccess, get_required_right, hash_token
from quiesce_core.server.shares import AdmissionController, Principal
from quiesce_node.api import users
from quiesce_node.api.databases import filter_visible_databases
from quiesce_node.api.users import UsersService
from quiesce_node.api.views import ViewProvider
from quiesce_node.levels import LEVEL
from quiesce_node.raft.timing import BarrierTimer
from quiesce_node.serving.promotion_check import build_pending_error
from quiesce_node.serving.proposals import raise_on_failure
from tests.support.nodes.entries import Replica, command
from tests.support.nodes.records_node import FakeCallContext
from tests.support.nodes.standby import demote
from tests.support.sampling import examples


def change(name: str, expected: int, *, delete: bool = False, locked: bool = False) -> Command:
    account = Account(user=User(name=name, locked=locked))
    return command(change_account={"account": account, "expected_version": expected, "delete": delete})


def test_a_change_of_an_account_that_has_changed_is_refused(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(change("ada", 0))
    version = replica.state.store.state.accounts["ada"].version
    assert version == replica.state.applied[0]
    assert replica.apply_refused(change("ada", 0))[0] == "USER_CHANGED"
    # Two changes in one entry: the second one has not seen the first.
    first, second = replica(change("ada", version, locked=True), change("ada", version))
    assert (first.HasField("done"), second.failure.reason) == (True, "USER_CHANGED")
    assert replica.state.store.state.accounts["ada"].user.locked


def test_accounts_survive_a_restart_and_a_deleted_one_does_not_return(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(change("ada", 0))
    replica.apply_ok(change("bob", 0))
    replica.apply_ok(change("ada", replica.state.store.state.accounts["ada"].version, delete=True))
    replica.state.close()
    again = Replica(tmp_path)
    assert list(again.state.store.state.accounts) == ["bob"]


def test_second_of_two_concurrent_changes_cannot_remove_the_last_administrator(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    deletions = []
    for name in ("ada", "bob"):
        account = Account(user=User(name=name, roles=[ROLE_ADMIN]))
        replica.apply_ok(command(change_account={"account": account}))
        version = replica.state.store.state.accounts[name].version
        deletion = ChangeAccount(account=account, expected_version=version, delete=True, keeps_administrator=True)
        deletions.append(command(change_account=deletion))

    first, second = replica(*deletions)
    assert (first.HasField("done"), second.failure.reason) == (True, "LAST_ADMINISTRATOR")

    # Below level 5, the command lacks the field, so the state machine must not apply the rule.
    deletions[1].change_account.keeps_administrator = False
    replica.apply_ok(deletions[1])


@pytest.mark.parametrize(
    ("password_hash", "expires_ms", "is_refused"),
    [("", 1, True), ("", 1 << 60, True), ("", 0, False), ("hash", 1, False)],
    ids=["expired token", "expiring token", "permanent token", "password"],
)
def test_successor_of_the_last_administrator_needs_credentials_that_never_expire(
    tmp_path: Path, password_hash: str, expires_ms: int, is_refused: bool
) -> None:
    replica = Replica(tmp_path)
    last = Account(user=User(name="ada", roles=[ROLE_ADMIN], tokens=[TokenInfo(id="2")]))
    successor = User(name="bob", roles=[ROLE_ADMIN], tokens=[TokenInfo(id="1", expires_ms=expires_ms)])
    for account in (last, Account(user=successor, password_hash=password_hash)):
        replica.apply_ok(command(change_account={"account": account}))

    version = replica.state.store.state.accounts["ada"].version
    deletion = ChangeAccount(account=last, expected_version=version, delete=True, keeps_administrator=True)
    [outcome] = replica(command(change_account=deletion))
    assert outcome.failure.reason == ("LAST_ADMINISTRATOR" if is_refused else "")


def test_first_admin_is_created_only_once(tmp_path: Path) -> None:
    """A leader with the original configuration may propose the creation again, at any time."""
    creation = command(change_account={"account": Account(user=User(name="first-admin")), "is_first_admin": True})
    replica = Replica(tmp_path)
    replica.apply_ok(creation)
    replica.apply_ok(change("first-admin", replica.state.store.state.accounts["first-admin"].version, delete=True))
    assert replica.apply_refused(creation)[0] == "USER_CHANGED"
    replica.state.close()
    restarted = Replica(tmp_path)
    assert restarted.apply_refused(creation)[0] == "USER_CHANGED"
    assert not restarted.state.store.state.accounts


class FakeLeader:
    """The calls and the proposals of a node that leads."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.admission = AdmissionController("")

    def check_cluster_id(self, _: object) -> None:
        pass

    def check_accepts_writes(self) -> None:
        pass

    async def wait_for_earlier_leaders(self, _timeout_s: float) -> None:
        pass

    async def propose(self, *, change_account: ChangeAccount, timeout_s: float) -> None:
        raise_on_failure(self._replica(command(change_account=change_account))[0])


class FakeContext:
    def invocation_metadata(self) -> tuple[()]:
        return ()

    def peer(self) -> str:
        return "ipv4:127.0.0.1:50000"

    def time_remaining(self) -> float:
        return 5.0


async def test_old_password_is_rejected_if_changed_during_verification(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(change("ada", 0))

    def change_password(*_: object) -> None:
        # An administrator changes the password while the old one is being verified.
        replica.apply_ok(command(change_account={"account": account, "expected_version": account.version}))

    monkeypatch.setattr(users, "Argon2id", Mock(wraps=users.Argon2id, verify_phc_encoded=change_password))
    leader: Any = FakeLeader(replica)
    service = UsersService(leader, leader, leader, replica.state)
    context = cast("Any", FakeContext())
    CALLER.set(Caller("ada", ALL_RIGHTS))
    for number, call in enumerate((service.LogIn, service.SetPassword)):
        account = Account()
        account.CopyFrom(replica.state.store.state.accounts["ada"])
        account.password_hash = f"new {number}"
        request: Any = (LogInRequest, SetPasswordRequest)[number](name="ada", password="old enough")  # noqa: S106
        with pytest.raises(LogInFailed):
            await call(request, context)
        held = replica.state.store.state.accounts["ada"]
        assert (held.password_hash, len(held.user.tokens)) == (f"new {number}", 0)


async def test_token_hashes_are_hidden_and_tokens_are_revoked_by_id(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(change("ada", 0))
    leader: Any = FakeLeader(replica)
    service = UsersService(leader, leader, leader, replica.state)
    context = cast("Any", FakeContext())
    CALLER.set(Caller("ada", ALL_RIGHTS))
    first, second = [await service.CreateToken(CreateTokenRequest(user="ada"), context) for _ in range(2)]
    answers = [
        first,
        await service.List(ListUsersRequest(), context),
        await service.WhoAmI(WhoAmIRequest(), context),
        await service.Update(UpdateUserRequest(name="ada", fields={"paths": ["locked"]}), context),
    ]
    for answer in answers:
        assert first.info.id in str(answer)
        assert hash_token(first.token) not in str(answer)
    stored_ids = [info.id for info in replica.state.store.state.accounts["ada"].user.tokens]
    assert stored_ids == [hash_token(first.token), hash_token(second.token)]
    for token_id in (first.info.id, hash_token(second.token)):
        await service.RevokeTokens(RevokeTokensRequest(user="ada", id=token_id), context)
    assert not replica.state.store.state.accounts["ada"].user.tokens


async def test_change_that_is_applied_after_a_demotion_is_refused(tmp_path: Path) -> None:
    """The service is called without its role check, as if the demotion had followed that check."""
    replica = Replica(tmp_path)
    replica.apply_ok(command(raise_level=ClusterLevel(level=LEVEL)))
    leader: Any = FakeLeader(replica)
    service = UsersService(leader, leader, leader, replica.state)
    context: Any = FakeContext()
    CALLER.set(Caller("ada", ALL_RIGHTS))
    credentials = {"name": "ada", "password": "long enough"}
    await service.Create(CreateUserRequest(**credentials), context)
    replica.apply_ok(demote())

    login = await service.LogIn(LogInRequest(**credentials), context)
    with pytest.raises(ReadOnlyCluster):
        await service.RevokeTokens(RevokeTokensRequest(user="ada"), context)
    with pytest.raises(ReadOnlyCluster):
        await service.CreateToken(CreateTokenRequest(user="ada"), context)
    context.invocation_metadata = lambda: [(AUTHORIZATION, BEARER + login.token)]
    await service.RevokeTokens(RevokeTokensRequest(), context)
    assert not replica.state.store.state.accounts["ada"].user.tokens


async def test_replaced_cluster_serves_stale_reads_only_with_its_keys(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    promotion_check = Mock(is_holding=True, wait_to_read=mock.AsyncMock(side_effect=build_pending_error()))
    consensus = Mock()
    reads = ViewProvider(consensus, replica.state, promotion_check)

    async def read_as(caller: Caller) -> None:
        CALLER.set(caller)
        (await reads.open_view(READ_CONSISTENCY_STALE, 1, for_user_data=True)).close()

    administrator = Caller.from_user(User(name="ada", roles=[ROLE_ADMIN]))
    with pytest.raises(PromotionCheckPending):
        await read_as(administrator)
    await read_as(Caller("key-holder", ALL_RIGHTS))

    # After the check, the node must catch up, because it may not have applied the demotion yet.
    promotion_check.wait_to_read.side_effect = None
    consensus.await_read_barrier = mock.AsyncMock(side_effect=NoLeader())
    with pytest.raises(NoLeader):
        await read_as(administrator)
    promotion_check.is_holding = False

    replica.apply_ok(demote())
    await read_as(administrator)
    replica.apply_ok(demote("c2"))
    with pytest.raises(ClusterReplaced):
        await read_as(administrator)
    await read_as(Caller("key-holder", ALL_RIGHTS))


async def test_a_session_belongs_to_the_user_who_has_opened_it(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    nothing = cast("Any", None)
    reads = ViewProvider(nothing, replica.state, nothing)
    opened = [
        replica.apply_ok(command(open_session={}, session_owner=owner))[0].open_session.session_id
        for owner in ("ada", "")
    ]
    replica.reopen()
    for name in ("ada", "bob"):
        CALLER.set(Caller(name, ALL_RIGHTS))
        reads.check_session_owner(WriteRequest(session_id=opened[1]))
        reads.check_session_owner(WriteRequest())
    with pytest.raises(SessionExpired):
        reads.check_session_owner(WriteRequest(session_id=opened[0]))
    CALLER.set(Caller("ada", ALL_RIGHTS))
    reads.check_session_owner(WriteRequest(session_id=opened[0]))


async def test_session_that_is_not_opened_yet_is_refused_after_the_node_has_caught_up(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    context = cast("Any", FakeCallContext())
    opening = command(open_session=OpenSessionRequest(client="ada\nshop"))
    # The id of a session opened by the next log entry. The log index is stored above the low 16 bits.
    next_id = replica.apply_ok(opening)[0].open_session.session_id + (1 << 16)
    consensus = mock.Mock(await_read_barrier=mock.AsyncMock(side_effect=lambda **_: replica.apply_ok(opening)))
    reads = ViewProvider(consensus, replica.state, mock.Mock())
    CALLER.set(Caller("ada", ALL_RIGHTS))
    with pytest.raises(SessionExpired):
        reads.check_session_owner(WriteRequest(session_id=next_id))
    for _ in range(2):
        await reads.wait_for_session(next_id, context)
        reads.check_session_owner(WriteRequest(session_id=next_id))
    assert consensus.await_read_barrier.await_count == 1


_SCOPES = st.lists(st.sampled_from(["a", "b", "c"]), unique=True)
_USERS = st.builds(User, roles=st.lists(st.sampled_from(sorted(ROLE_RIGHTS)), unique=True), databases=_SCOPES)
_ADMINS = st.builds(
    User,
    name=st.just("limited"),
    roles=st.sampled_from([[ROLE_ADMIN], [ROLE_ADMIN, ROLE_PURGER]]),
    databases=_SCOPES.filter(bool),
)


def list_permissions(user: User) -> set[tuple[int, str]]:
    """Return each right of a user with each database. The name `later` stands for those that will be created."""
    caller = Caller.from_user(user)
    return {
        (right, name) for right in caller.rights for name in ("a", "b", "c", "later") if caller.can_use_database(name)
    }


class AccountsInMemory(FakeLeader):
    """A leader whose state has only accounts."""

    def __init__(self, *initial_users: User) -> None:
        self.accounts = {user.name: Account(user=user) for user in initial_users}
        self.store = SimpleNamespace(state=self)
        self.level = ClusterLevel()
        self.databases: dict[str, Any] = {}
        self.admission = AdmissionController("")

    async def propose(self, *, change_account: ChangeAccount, timeout_s: float) -> None:
        name = change_account.account.user.name
        self.accounts = self.accounts | {name: change_account.account}
        if change_account.delete:
            del self.accounts[name]


@settings(max_examples=examples(200), deadline=None)
@given(admin=_ADMINS, other=_USERS, wanted=_USERS, fields=st.sets(st.sampled_from(["roles", "databases", "locked"])))
@example(
    admin=User(name="limited", roles=[ROLE_ADMIN], databases=["a"]),
    other=User(roles=[ROLE_ADMIN]),
    wanted=User(databases=["a"]),
    fields={"databases"},
)
def test_limited_administrator_reaches_nothing_beyond_its_own_permissions(
    admin: User, other: User, wanted: User, fields: set[str]
) -> None:
    other.name = "other"
    other.tokens.add(id="1")

    async def try_method(method: Any, name: str) -> None:
        leader: Any = AccountsInMemory(admin, other)
        before = leader.accounts
        request_type = getattr(users_pb2, method.input_type.name)
        values = {"name": name, "user": wanted if method.name == "Update" else name, "password": "long enough"}
        values |= {"roles": wanted.roles, "databases": wanted.databases, "fields": {"paths": ["locked", *fields]}}
        request = request_type(**{key: values[key] for key in values if key in method.input_type.fields_by_name})
        CALLER.set(Caller.from_user(admin))
        try:
            await getattr(UsersService(leader, leader, leader, leader), method.name)(request, FakeContext())
        except NotAllowed:
            assert leader.accounts == before
            # It manages all users within its own permissions.
            assert not list_permissions(other) | list_permissions(wanted) <= list_permissions(admin)
        except NotApplied as error:
            if not isinstance(error, UnknownUser | UserExists):
                raise
            return
        for account in (before.get(name), leader.accounts.get(name)):
            if account is not None and leader.accounts is not before:
                assert list_permissions(account.user) <= list_permissions(admin), (method.name, name)

    async def try_all() -> None:
        for method in users_pb2.DESCRIPTOR.services_by_name["Users"].methods:
            if get_required_right(f"/quiesce.v1.Users/{method.name}") != RIGHT_PUBLIC:
                for name in ("limited", "other", "new"):
                    await try_method(method, name)

    async def hash_quickly(_hasher: object, password: str, *_: object) -> str:
        return password

    with mock.patch.object(users.PasswordHasher, "validate_and_hash", hash_quickly):
        asyncio.run(try_all())


@pytest.mark.parametrize("name", ["coordinator", "Coordinator-2", "node-1", "daemon", "first-admin", "key-holder"])
async def test_user_cannot_have_the_name_of_a_daemon(name: str) -> None:
    leader: Any = AccountsInMemory()
    with pytest.raises(InvalidRequest, match="reserved"):
        await UsersService(leader, leader, leader, leader).Create(CreateUserRequest(name=name), leader)


async def test_node_that_is_cut_off_stops_trusting_its_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    node: Any = AccountsInMemory(User(name="ada", roles=[ROLE_ADMIN], tokens=[{"id": hash_token("secret")}]))
    now_s = 0.0
    has_majority = True
    barriers = BarrierTimer()

    async def open_view(*_: object) -> io.BytesIO:
        if not has_majority:
            raise NoLeader
        barriers.confirmed_at_s = now_s
        return io.BytesIO()

    async def is_admitted(method: str) -> bool:
        context: Any = SimpleNamespace(invocation_metadata=lambda: [(AUTHORIZATION, f"{BEARER}secret")])
        try:
            await MethodAccess(guard, f"/quiesce.v1.{method}").authorize_call(context)
        except NoLeader:
            return False
        return True

    monkeypatch.setattr(users, "time", SimpleNamespace(monotonic=lambda: now_s))
    node.open_view = open_view
    guard = Authorizer(lambda: b"")
    guard.users = users.UserTokens(node, node, barriers)
    assert await is_admitted("Records/Scan")
    now_s = users.TOKEN_TRUST_S
    has_majority = False
    assert await is_admitted("Records/Scan")
    now_s += 1
    for method in ("Records/Scan", "Records/Get", "Records/OpenView", "Records/Combine", "Changes/Watch", "Users/List"):
        assert not await is_admitted(method)
    for method in ("Node/GetStatus", "Node/ReleaseSpace", "Jobs/List", "Snapshots/Restore"):
        assert await is_admitted(method)
    has_majority = True
    assert await is_admitted("Records/Scan")


def test_a_list_has_only_the_databases_of_the_caller() -> None:
    clusters = [RecordCluster(id=9, name="v", records=70)]
    databases = [
        Database(name=name, classes=[ClassDefinition(name="V")], clusters=clusters) for name in ("a", "b", SYSTEM)
    ]

    def seen(*roles: Any, only: tuple[str, ...] = ()) -> dict[str, int]:
        caller = Caller.from_user(User(name="ada", roles=roles, databases=only))
        return {database.name: len(database.classes) for database in filter_visible_databases(caller, databases)}

    assert seen() == {}
    assert seen(ROLE_READER) == {"a": 1, "b": 1}
    assert seen(ROLE_READER, only=("b",)) == {"b": 1}
    assert seen(ROLE_BACKUP) == {"a": 0, "b": 0}
    # A monitoring user sees sizes, but not definitions.
    backup = Caller.from_user(User(name="ada", roles=[ROLE_BACKUP]))
    assert list(filter_visible_databases(backup, databases)[0].clusters) == [RecordCluster(id=9, records=70)]
    assert (
        len(filter_visible_databases(Caller("coordinator", ALL_RIGHTS), databases))
        == len(filter_visible_databases(None, databases))
        == 3
    )


async def test_cancelled_log_in_keeps_its_slot_until_its_hash_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    admission = AdmissionController("")
    hashed = list[str]()
    finish = threading.Event()
    hasher = users.PasswordHasher(admission)
    context = cast("Any", FakeCallContext())

    def verify_slowly(password: bytes, _hash: str) -> None:
        hashed.append(password.decode())
        finish.wait(60)

    monkeypatch.setattr(users, "Argon2id", Mock(verify_phc_encoded=verify_slowly))

    async def log_in(address: str) -> asyncio.Task[bool]:
        task = asyncio.create_task(hasher.verify(address, "", Principal.from_address(address), context))
        await asyncio.sleep(0)
        return task

    try:
        for _ in range(5):
            (task := await log_in("flood")).cancel()
            await asyncio.wait([task])
        flood = [await log_in("flood") for _ in range(2 * LOG_INS)]
        other = await log_in("other")
        await async_until(lambda: "other" in hashed)
        assert sorted(hashed) == ["flood", "other"]
    finally:
        finish.set()
    assert await other
    results = await asyncio.gather(*flood, return_exceptions=True)
    assert 0 < results.count(True) < LOG_INS
    assert all(result is True or isinstance(result, TooManyLogIns) for result in results)
    await async_until(lambda: not any(pool.used for pool in admission))


async def test_limited_administrator_sees_no_names_of_other_databases() -> None:
    admin = User(name="limited", roles=[ROLE_ADMIN], databases=["mine"])
    leader: Any = AccountsInMemory(admin, User(name="all"), User(name="both", databases=["mine", "other"]))
    CALLER.set(caller := Caller.from_user(admin))
    listed = await UsersService(leader, leader, leader, leader).List(ListUsersRequest(), FakeContext())
    assert [user.name for user in listed.users] == ["limited"]
    with pytest.raises(NotAllowed):
        caller.authorize_request(ListAuditEntriesRequest(), get_required_right("/quiesce.v1.Audit/List"))
