"""Who may call what: rights of methods and roles, limits to databases, and the tokens that daemons sign."""

import asyncio
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import Message

from dev.harness.protocol import list_methods
from dev.harness.waiting import async_until
from quiesce.errors import (
    CertificateRejected,
    LogInFailed,
    NoLeader,
    NotAllowed,
    NotAuthenticated,
    OutcomeUnknown,
    QuiesceError,
)
from quiesce.limits import STREAM_GRACE_S
from quiesce.rpc.credentials import AUTHORIZATION, BEARER
from quiesce.v1.access_pb2 import (
    RIGHT_PURGE,
    RIGHT_READ,
    RIGHT_RESTORE,
    RIGHT_RETENTION,
    RIGHT_SCHEMA,
    RIGHT_UNSPECIFIED,
    RIGHT_WRITE,
    ROLE_ADMIN,
    ROLE_BACKUP,
    ROLE_DEVELOPER,
    ROLE_OPERATOR,
    ROLE_PURGER,
    ROLE_READER,
    ROLE_WRITER,
)
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_ACCESS, AUDIT_CHAIN_CALLS
from quiesce.v1.databases_pb2 import DropDatabaseRequest, PublishDatabaseRequest
from quiesce.v1.drill_job_pb2 import Assertion
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.node_pb2 import MemberList, NodeReplacement
from quiesce.v1.policies_pb2 import CreatePolicyRequest, PolicySpec, UpdatePolicyRequest
from quiesce.v1.records_pb2 import CombineRequest, GetRequest, WriteRequest
from quiesce.v1.users_pb2 import LogInRequest, SetPasswordRequest, User
from quiesce_coordinator.api.callers import CallerCache
from quiesce_core.schema.accounts import ALL_RIGHTS, ROLE_RIGHTS
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server import signed_tokens
from quiesce_core.server.access import (
    CALLER,
    Authorizer,
    Caller,
    MethodAccess,
    get_required_right,
    read_bearer_token,
    require_right,
)
from quiesce_core.server.certificates import create_authority, issue_certificate
from quiesce_core.server.daemon_certificate import ON_BEHALF_OF_VARIABLE, DaemonCertificate, list_retired_node_ids
from tests.support.core.user_directory import FakeUserDirectory
from tests.support.virtual_time import in_virtual_time


def test_every_method_states_its_right() -> None:
    assert not [method for method in list_methods() if get_required_right(method) == RIGHT_UNSPECIFIED]


def test_unknown_method_is_refused_for_everyone() -> None:
    assert get_required_right("/quiesce.v1.Records/Steal") == RIGHT_UNSPECIFIED
    with pytest.raises(NotAllowed):
        Caller("admin", ALL_RIGHTS).require_right(RIGHT_UNSPECIFIED)


def test_only_one_role_may_purge_and_backups_do_not_delete() -> None:
    assert [role for role, rights in ROLE_RIGHTS.items() if RIGHT_PURGE in rights] == [ROLE_PURGER]
    assert RIGHT_RETENTION not in ROLE_RIGHTS[ROLE_BACKUP]


def test_a_user_is_limited_to_databases_and_never_reads_the_coordinators_state() -> None:
    ada = Caller.from_user(User(name="ada", roles=[ROLE_WRITER], databases=["shop"]))
    ada.authorize_request(GetRequest(database="shop"), RIGHT_READ)
    for database in ("other", SYSTEM):
        with pytest.raises(NotAllowed, match=database):
            ada.authorize_request(GetRequest(database=database), RIGHT_READ)
    with pytest.raises(NotAllowed, match=SYSTEM):
        Caller.from_user(User(name="bob", roles=[ROLE_WRITER])).authorize_request(
            WriteRequest(database=SYSTEM), RIGHT_WRITE
        )


@pytest.mark.parametrize(
    "method",
    [
        *("Backups/Create", "Drills/Run", "Policies/Apply", "Policies/Create", "Policies/Update"),
        *("Node/AcquireLease", "Snapshots/Unpin", "Snapshots/AcceptRepository", "Audit/List"),
    ],
)
def test_user_of_one_database_cannot_use_what_belongs_to_the_cluster(method: str) -> None:
    right = get_required_right(f"/quiesce.v1.{method}")
    roles = list(ROLE_RIGHTS)
    Caller.from_user(User(roles=roles)).require_right(right)
    with pytest.raises(NotAllowed, match="in all databases"):
        Caller.from_user(User(roles=roles, databases=["shop"])).require_right(right)


def test_a_developer_cannot_replace_a_database_of_others() -> None:
    dev = Caller.from_user(User(name="dev", roles=[ROLE_DEVELOPER], databases=["shop"]))
    dev.authorize_request(PublishDatabaseRequest(name="shop"), RIGHT_SCHEMA)
    with pytest.raises(NotAllowed, match="other"):
        dev.authorize_request(PublishDatabaseRequest(name="shop", replaces="other"), RIGHT_SCHEMA)


def test_each_part_of_batched_call_needs_its_own_right() -> None:
    reader = Caller.from_user(User(name="ada", roles=[ROLE_READER], databases=["shop"]))
    request = CombineRequest()
    request.parts.add().get.database = "shop"
    reader.authorize_request(request, RIGHT_READ)
    request.parts.add().write.database = "shop"
    with pytest.raises(NotAllowed, match="write"):
        reader.authorize_request(request, RIGHT_READ)
    mixed = CombineRequest()
    for database in ("shop", "other", "shop"):
        mixed.parts.add().get.database = database
    with pytest.raises(NotAllowed, match="other"):
        reader.authorize_request(mixed, RIGHT_READ)


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    create_authority(tmp_path)
    issue_certificate(tmp_path, "node-2", tmp_path / "node-2", days=1)
    return tmp_path


def test_signed_token_authenticates_daemon(certificates: Path) -> None:
    directory = certificates / "node-2"
    token = signed_tokens.sign_token(directory / "tls.crt", directory / "tls.key")
    name, expires_s = signed_tokens.verify_token(token, (certificates / "ca.crt").read_bytes())
    assert name == "node-2"
    assert time.time() < expires_s < time.time() + 3_600


async def authenticate(authorizer: Authorizer, token: str) -> Caller:
    context: Any = SimpleNamespace(invocation_metadata=lambda: ((AUTHORIZATION, BEARER + token),))
    return await authorizer.authenticate_caller(read_bearer_token(context), context, nullcontext, confirmed=True)


async def test_child_process_of_a_coordinator_names_its_user(
    certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ON_BEHALF_OF_VARIABLE, "olga")
    token = DaemonCertificate(certificates / "node-2").get_signed_token()
    caller = await authenticate(Authorizer((certificates / "ca.crt").read_bytes), token)
    assert (caller.name, caller.on_behalf_of) == ("node-2", "olga")


async def test_cached_token_is_refused_after_authority_change(
    certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = certificates / "node-2"
    trusted = [certificates / "ca.crt"]
    token = signed_tokens.sign_token(directory / "tls.crt", directory / "tls.key", 3_600)
    authorizer = Authorizer(lambda: trusted[-1].read_bytes())
    assert (await authenticate(authorizer, token)).name == "node-2"
    create_authority(certificates / "new")
    trusted.append(certificates / "new" / "ca.crt")
    later_s = time.time() + 11
    monkeypatch.setattr(time, "time", lambda: later_s)
    with pytest.raises(NotAuthenticated):
        await authenticate(authorizer, token)


def test_invalid_signed_tokens_are_refused(certificates: Path) -> None:
    directory = certificates / "node-2"
    authority = (certificates / "ca.crt").read_bytes()
    token = signed_tokens.sign_token(directory / "tls.crt", directory / "tls.key")
    header = jwt.get_unverified_header(token)
    other_key = jwt.Key.load(ec.generate_private_key(ec.SECP256R1()), "ES256")
    stolen = jwt.encode({"exp": int(time.time()) + 60}, other_key, headers={"x5c": header["x5c"]})
    unsigned = jwt.encode({"exp": int(time.time()) + 60}, None, "none", headers={"x5c": header["x5c"]})
    for wrong in (stolen, unsigned, "a.b.c", token[:-4] + "AAAA"):
        with pytest.raises(NotAuthenticated):
            signed_tokens.verify_token(wrong, authority)
    other = certificates / "other"
    create_authority(other)
    with pytest.raises(NotAuthenticated, match="untrusted authority"):
        signed_tokens.verify_token(token, (other / "ca.crt").read_bytes())
    expired = signed_tokens.sign_token(directory / "tls.crt", directory / "tls.key", -600)
    with pytest.raises(NotAuthenticated, match="expired"):
        signed_tokens.verify_token(expired, authority)


def test_certificate_without_daemon_dns_name_is_refused(certificates: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_core.server.certificates.DNS_NAME", "www.example.com")
    issue_certificate(certificates, "www", certificates / "www", days=1)
    token = signed_tokens.sign_token(certificates / "www" / "tls.crt", certificates / "www" / "tls.key")
    with pytest.raises(NotAuthenticated, match="does not contain the DNS name `quiesce`"):
        signed_tokens.verify_token(token, (certificates / "ca.crt").read_bytes())


class FakePeerContext:
    """The context of a call from an IPv6 address."""

    def peer(self) -> str:
        return "ipv6:%5Bfd00::7%5D:50000"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return ()


async def audit_call(method: str, request: Message, caller: Caller | None, error: QuiesceError | None = None) -> Any:
    """Return the entry of the audit log for one call, or None."""

    async def handler(*_: object) -> None:
        if error is not None:
            raise error

    guard = Authorizer(lambda: b"")
    CALLER.set(caller)
    with suppress(QuiesceError):
        await MethodAccess(guard, f"/quiesce.v1.{method}").wrap_with_audit(handler)(request, FakePeerContext())
    return next(iter(guard.audit.pop_batch()), None)


async def test_audit_entry_has_user_call_and_source() -> None:
    admin = Caller("ada", ROLE_RIGHTS[ROLE_ADMIN])
    reader = Caller("bob", ROLE_RIGHTS[ROLE_READER])
    dropped = await audit_call("Databases/Drop", DropDatabaseRequest(name="shop"), admin)
    assert (dropped.chain, dropped.user, dropped.source) == (AUDIT_CHAIN_CALLS, "ada", "fd00::7")
    assert (dropped.call, dict(dropped.subject), dropped.result) == ("Databases/Drop", {"name": "shop"}, "OK")
    # The administrator changes the password of another user, and the reader its own.
    for caller, chain in ((admin, AUDIT_CHAIN_CALLS), (reader, AUDIT_CHAIN_ACCESS)):
        assert (await audit_call("Users/SetPassword", SetPasswordRequest(name="bob"), caller)).chain == chain
    assert await audit_call("Records/Get", GetRequest(database="shop"), reader) is None


async def test_an_assertion_needs_the_right_to_read_its_database_and_is_audited() -> None:
    assertions = [Assertion(database="shop", query="SELECT a = 'secret' FROM V")]
    spec = PolicySpec(assertions=assertions)
    operator_rights = ROLE_RIGHTS[ROLE_OPERATOR]
    reading_rights = operator_rights | ROLE_RIGHTS[ROLE_READER]
    for method, request in (
        ("Policies/Create", CreatePolicyRequest(spec=spec)),
        ("Policies/Update", UpdatePolicyRequest(spec=spec)),
        ("Drills/Run", RunDrillRequest(assertions=assertions)),
    ):
        required_right = get_required_right(f"/quiesce.v1.{method}")
        operator = Caller("olga", operator_rights)
        operator.authorize_request(type(request)(), required_right)
        with pytest.raises(NotAllowed, match="read"):
            operator.authorize_request(request, required_right)
        caller = Caller("olga", reading_rights)
        caller.authorize_request(request, required_right)
        assert dict((await audit_call(method, request, caller)).subject) == {"assertions": "database=shop query=hidden"}


async def test_a_failed_log_in_names_no_user_and_never_a_password() -> None:
    request = LogInRequest(name="ada", password="hunter22")  # noqa: S106
    assert (await audit_call("Users/LogIn", request, None)).user == "ada"
    failed = await audit_call("Users/LogIn", request, None, LogInFailed(user="ada"))
    assert (failed.chain, failed.user, failed.subject["name"]) == (AUDIT_CHAIN_ACCESS, "", "ada")
    assert "hunter22" not in str(failed)
    # The client asks the leader next, and that call is recorded.
    assert await audit_call("Users/LogIn", request, None, NoLeader()) is None


def build_context_with_token() -> Any:
    metadata = ((AUTHORIZATION, f"{BEARER}token"),)
    return SimpleNamespace(invocation_metadata=lambda: metadata, peer=FakePeerContext().peer)


@pytest.mark.parametrize(
    ("method", "used_right", "expected"),
    [
        ("Records/Scan", RIGHT_READ, NotAuthenticated),
        ("Records/Combine", RIGHT_READ, NotAuthenticated),
        ("Records/Combine", RIGHT_WRITE, OutcomeUnknown),
        ("OrientDbFiles/Import", RIGHT_WRITE, OutcomeUnknown),
    ],
)
async def test_token_expiry_in_mutating_stream_is_not_reported_as_not_applied(
    method: str, used_right: Any, expected: type[QuiesceError]
) -> None:
    guard = Authorizer(lambda: b"")
    expired = NotAuthenticated(detail="the token has expired")
    guard.users = FakeUserDirectory(AsyncMock(side_effect=[Caller("ada", ROLE_RIGHTS[ROLE_ADMIN]), expired]))
    access = MethodAccess(guard, f"/quiesce.v1.{method}")
    await access.authorize_call(build_context_with_token())
    require_right(used_right)

    async def serve() -> None:
        with access.track_stream(FakePeerContext()):
            await asyncio.Event().wait()

    serving = asyncio.create_task(serve())
    await async_until(lambda: guard.streams)
    await next(iter(guard.streams)).reauthorize()
    with pytest.raises(expected):
        await serving


@in_virtual_time
async def test_running_export_survives_long_applies_but_not_a_lasting_partition() -> None:
    clock = asyncio.get_running_loop().time
    ada = Caller("ada", ROLE_RIGHTS[ROLE_READER])

    async def confirm_token(*_: object) -> Caller:
        # The cluster admits the call, and answers once more shortly before the grace ends.
        if clock() not in (0, STREAM_GRACE_S):
            raise NoLeader
        return ada

    guard = Authorizer(lambda: b"")
    guard.users = FakeUserDirectory(confirm_token)
    access = MethodAccess(guard, "/quiesce.v1.OrientDbFiles/Export")
    await access.authorize_call(build_context_with_token())
    checks = asyncio.create_task(guard.reauthorize_streams())
    with pytest.raises(NoLeader), access.track_stream(FakePeerContext()):
        await asyncio.sleep(3 * STREAM_GRACE_S)
    checks.cancel()
    assert 2 * STREAM_GRACE_S < clock() < 2 * STREAM_GRACE_S + 10


def test_restore_right_skips_token_confirmation_only_for_restores() -> None:
    unconfirmed = {
        method
        for method in list_methods()
        if get_required_right(method) == RIGHT_RESTORE and not MethodAccess(None, method).needs_confirmed_token
    }
    assert unconfirmed == {"/quiesce.v1.Snapshots/PlanRestore", "/quiesce.v1.Snapshots/Restore"}


@pytest.mark.parametrize(
    ("member_ids", "removed_ids", "successor_ids", "retired_ids"),
    [
        ([1], [2], [], {2}),
        ([1], [2], [1002], set()),
        ([1, 2002], [2, 1002], [1002, 2002], set()),
        ([1], [2, 1002], [1002], {2, 1002}),
    ],
)
def test_removed_node_is_retired_unless_it_has_a_successor(
    member_ids: list[int], removed_ids: list[int], successor_ids: list[int], retired_ids: set[int]
) -> None:
    replacements = [NodeReplacement(successor_id=successor_id) for successor_id in successor_ids]
    assert list_retired_node_ids(member_ids, removed_ids, replacements) == retired_ids


async def test_key_of_a_retired_node_can_only_learn_of_its_removal(certificates: Path) -> None:
    token = DaemonCertificate(certificates / "node-2").get_signed_token()
    context: Any = SimpleNamespace(
        invocation_metadata=lambda: ((AUTHORIZATION, BEARER + token),), peer=lambda: "ipv4:127.0.0.1:1"
    )
    authorizer = Authorizer((certificates / "ca.crt").read_bytes)
    create_user = MethodAccess(authorizer, "/quiesce.v1.Users/Create")
    await create_user.authorize_call(context)

    authorizer.users = CallerCache(SimpleNamespace())
    authorizer.users.update_members(MemberList(removed_node_ids=[2]))
    with pytest.raises(CertificateRejected, match="node 2, which was removed"):
        await create_user.authorize_call(context)
    await MethodAccess(authorizer, "/quiesce.v1.Node/ListMembers").authorize_call(context)
