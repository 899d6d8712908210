"""Who may call what: rights of methods and roles, limits to databases, and the tokens that daemons sign."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import Message

from quiesce.certificates import create_authority, issue
from quiesce.errors import LogInFailed, NoLeader, NotAllowed, NotAuthenticated, OutcomeUnknown, QuiesceError
from quiesce.rpc import signed_tokens
from quiesce.rpc.access import ALL, CALLER, ROLES, Caller, Guard, MethodAccess, needed_right
from quiesce.system import SYSTEM
from quiesce.v1.access_pb2 import (
    RIGHT_PURGE,
    RIGHT_READ,
    RIGHT_RETENTION,
    RIGHT_SCHEMA,
    RIGHT_UNSPECIFIED,
    RIGHT_WRITE,
    ROLE_ADMIN,
    ROLE_BACKUP,
    ROLE_DEVELOPER,
    ROLE_PURGER,
    ROLE_READER,
    ROLE_WRITER,
    LogInRequest,
    SetPasswordRequest,
    User,
)
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_ACCESS, AUDIT_CHAIN_CALLS
from quiesce.v1.database_pb2 import DropDatabaseRequest, PublishDatabaseRequest
from quiesce.v1.record_pb2 import CombineRequest, GetRequest, WriteRequest
from scripts.generate_rights import methods
from tests.waiting import until


@pytest.mark.parametrize("method", methods())
def test_every_method_states_its_right(method: str) -> None:
    assert needed_right(method) != RIGHT_UNSPECIFIED


def test_an_unknown_method_is_for_nobody() -> None:
    assert needed_right("/quiesce.v1.Records/Steal") == RIGHT_UNSPECIFIED
    with pytest.raises(NotAllowed):
        Caller("admin", ALL).require(RIGHT_UNSPECIFIED)


def test_only_one_role_may_purge_and_backups_do_not_delete() -> None:
    assert [role for role, rights in ROLES.items() if RIGHT_PURGE in rights] == [ROLE_PURGER]
    assert RIGHT_RETENTION not in ROLES[ROLE_BACKUP]


def test_a_user_is_limited_to_databases_and_never_reads_the_coordinators_state() -> None:
    ada = Caller.of(User(name="ada", roles=[ROLE_WRITER], databases=["shop"]))
    ada.check(GetRequest(database="shop"), RIGHT_READ)
    for database in ("other", SYSTEM):
        with pytest.raises(NotAllowed, match=database):
            ada.check(GetRequest(database=database), RIGHT_READ)
    with pytest.raises(NotAllowed, match=SYSTEM):
        Caller.of(User(name="bob", roles=[ROLE_WRITER])).check(WriteRequest(database=SYSTEM), RIGHT_WRITE)


def test_a_developer_cannot_replace_a_database_of_others() -> None:
    dev = Caller.of(User(name="dev", roles=[ROLE_DEVELOPER], databases=["shop"]))
    dev.check(PublishDatabaseRequest(name="shop"), RIGHT_SCHEMA)
    with pytest.raises(NotAllowed, match="other"):
        dev.check(PublishDatabaseRequest(name="shop", replaces="other"), RIGHT_SCHEMA)


def test_each_part_of_a_combined_call_needs_its_own_right() -> None:
    reader = Caller.of(User(name="ada", roles=[ROLE_READER], databases=["shop"]))
    request = CombineRequest()
    request.parts.add().get.database = "shop"
    reader.check(request, RIGHT_READ)
    request.parts.add().write.database = "shop"
    with pytest.raises(NotAllowed, match="write"):
        reader.check(request, RIGHT_READ)
    mixed = CombineRequest()
    for database in ("shop", "other", "shop"):
        mixed.parts.add().get.database = database
    with pytest.raises(NotAllowed, match="other"):
        reader.check(mixed, RIGHT_READ)


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    create_authority(tmp_path)
    issue(tmp_path, "node-2", tmp_path / "node-2", days=1)
    return tmp_path


def test_a_daemon_proves_its_name(certificates: Path) -> None:
    directory = certificates / "node-2"
    token = signed_tokens.signed(directory / "tls.crt", directory / "tls.key")
    name, expires_s = signed_tokens.verified(token, (certificates / "ca.crt").read_bytes())
    assert name == "node-2"
    assert time.time() < expires_s < time.time() + 3_600


def test_tokens_that_prove_nothing_are_refused(certificates: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory, authority = certificates / "node-2", (certificates / "ca.crt").read_bytes()
    token = signed_tokens.signed(directory / "tls.crt", directory / "tls.key")
    header = jwt.get_unverified_header(token)
    stolen = jwt.encode(
        {"exp": int(time.time()) + 60}, ec.generate_private_key(ec.SECP256R1()), "ES256", headers={"x5c": header["x5c"]}
    )
    unsigned = jwt.encode({"exp": int(time.time()) + 60}, None, "none", headers={"x5c": header["x5c"]})
    for wrong in (stolen, unsigned, "a.b.c", token[:-4] + "AAAA"):
        with pytest.raises(NotAuthenticated):
            signed_tokens.verified(wrong, authority)
    other = certificates / "other"
    create_authority(other)
    with pytest.raises(NotAuthenticated, match="another authority"):
        signed_tokens.verified(token, (other / "ca.crt").read_bytes())
    monkeypatch.setattr(signed_tokens, "_VALID_S", -signed_tokens._LEEWAY_S - 1)
    with pytest.raises(NotAuthenticated, match="expired"):
        signed_tokens.verified(signed_tokens.signed(directory / "tls.crt", directory / "tls.key"), authority)


def test_a_certificate_for_another_purpose_is_not_that_of_a_daemon(
    certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quiesce.certificates.DNS_NAME", "www.example.com")
    issue(certificates, "www", certificates / "www", days=1)
    token = signed_tokens.signed(certificates / "www" / "tls.crt", certificates / "www" / "tls.key")
    with pytest.raises(NotAuthenticated, match="lacks the DNS name `quiesce`"):
        signed_tokens.verified(token, (certificates / "ca.crt").read_bytes())


class FromAddress:
    """The context of a call from an address of IPv6."""

    def peer(self) -> str:
        return "ipv6:%5Bfd00::7%5D:50000"


async def recorded(method: str, request: Message, caller: Caller | None, error: QuiesceError | None = None) -> Any:
    """Return the entry of the audit log for one call, or None."""

    async def handler(*_: object) -> None:
        if error is not None:
            raise error

    guard = Guard(lambda: b"")
    CALLER.set(caller)
    with suppress(QuiesceError):
        await MethodAccess(guard, f"/quiesce.v1.{method}").recorded(handler)(request, FromAddress())
    return next(iter(guard.audit.take()), None)


async def test_the_audit_log_says_who_did_what_from_where() -> None:
    admin, reader = Caller("ada", ROLES[ROLE_ADMIN]), Caller("bob", ROLES[ROLE_READER])
    dropped = await recorded("Databases/Drop", DropDatabaseRequest(name="shop"), admin)
    assert (dropped.chain, dropped.user, dropped.source) == (AUDIT_CHAIN_CALLS, "ada", "fd00::7")
    assert (dropped.call, dict(dropped.subject), dropped.result) == ("Databases/Drop", {"name": "shop"}, "OK")
    # The administrator changes the password of another user, and the reader its own.
    for caller, chain in ((admin, AUDIT_CHAIN_CALLS), (reader, AUDIT_CHAIN_ACCESS)):
        assert (await recorded("Users/SetPassword", SetPasswordRequest(name="bob"), caller)).chain == chain
    assert await recorded("Records/Get", GetRequest(database="shop"), reader) is None


async def test_a_failed_log_in_names_no_user_and_never_a_password() -> None:
    request = LogInRequest(name="ada", password="hunter22")  # noqa: S106
    assert (await recorded("Users/LogIn", request, None)).user == "ada"
    failed = await recorded("Users/LogIn", request, None, LogInFailed(user="ada"))
    assert (failed.chain, failed.user, failed.subject["name"]) == (AUDIT_CHAIN_ACCESS, "", "ada")
    assert "hunter22" not in str(failed)
    # The client asks the leader next, and that call is recorded.
    assert await recorded("Users/LogIn", request, None, NoLeader()) is None


@pytest.mark.parametrize(
    ("method", "expected"),
    [("Records/Scan", NotAuthenticated), ("Records/Combine", OutcomeUnknown), ("Transfers/Import", OutcomeUnknown)],
)
async def test_a_stream_whose_token_ends_denies_no_change(method: str, expected: type[QuiesceError]) -> None:
    guard = Guard(lambda: b"")
    access = MethodAccess(guard, f"/quiesce.v1.{method}")
    CALLER.set(Caller("ada", ROLES[ROLE_ADMIN]))

    class WithoutToken(FromAddress):
        def invocation_metadata(self) -> tuple[()]:
            return ()

    async def serve() -> None:
        with access.stream(WithoutToken()):
            await asyncio.Event().wait()

    serving = asyncio.create_task(serve())
    await until(lambda: guard.streams)
    await next(iter(guard.streams)).check_again()
    with pytest.raises(expected):
        await serving
