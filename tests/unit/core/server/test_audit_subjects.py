"""The audit log says what was done, and has no secrets and no records."""

import asyncio
import contextlib
import re
from collections.abc import Iterator

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from dev.harness.protocol import list_methods
from quiesce.errors import LogInFailed, UnknownDatabase
from quiesce.v1.access_pb2 import RIGHT_SCHEMA, ROLE_ADMIN, ROLE_PURGER
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_ACCESS
from quiesce.v1.databases_pb2 import AlterSchemaRequest, DropDatabaseRequest
from quiesce.v1.orientdb_files_pb2 import ImportHeader
from quiesce.v1.records_pb2 import ScanRequest
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce.v1.users_pb2 import CreateUserRequest, LogInRequest
from quiesce_core.schema.accounts import ALL_RIGHTS
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, Authorizer, Caller, MethodAccess, authorize_stream_header
from quiesce_core.server.audit.subjects import SECRET_FIELDS, describe_request


def test_a_subject_has_the_fields_of_the_request() -> None:
    request = CreateUserRequest(name="eve", password="hunter22", roles=[ROLE_ADMIN, ROLE_PURGER], databases=["a", "b"])  # noqa: S106
    assert describe_request(request) == {
        "name": "eve",
        "password": "hidden",
        "roles": "admin,purger",
        "databases": "a,b",
    }
    recovery = RecoverRequest(database="shop", selection={"classes": ["P"], "where": "pin = 1234"}, replace=True)
    assert describe_request(recovery) == {"database": "shop", "selection": "classes=P where=hidden", "replace": "true"}


def test_long_subject_is_truncated_and_shows_item_count() -> None:
    changes = [{"drop_class": "Person"}, *[{"create_class": {"name": "x" * 5_000}}] * 999]
    text = describe_request(AlterSchemaRequest(database="shop", changes=changes))["changes"]
    assert text.startswith("drop_class=Person,create_class=(name=xxx")
    assert text.endswith("… (1,000 in all)")
    assert len(text) < 1_100


def test_no_request_has_a_secret_that_the_log_would_show() -> None:
    def list_fields(message: Descriptor, seen: set[Descriptor]) -> Iterator[FieldDescriptor]:
        if message not in seen:
            seen.add(message)
            for field in message.fields:
                yield from list_fields(field.message_type, seen) if field.message_type else (field,)

    seen = set[Descriptor]()
    pool = descriptor_pool.Default()
    methods = [pool.FindMethodByName(method.strip("/").replace("/", ".")) for method in list_methods()]
    texts = {
        field.name
        for method in methods
        for field in list_fields(method.input_type, seen)
        if field.type == FieldDescriptor.TYPE_STRING
    }
    suspects = {name for name in texts if re.search("pass|secret|token|credential|private|_key$", name)}
    # The id of a token is public.
    assert suspects - SECRET_FIELDS == {"page_token", "token_ids"}


class Call:
    """A context whose address is lost when the call is cancelled, as in gRPC."""

    def __init__(self, forwarded: str = "") -> None:
        self.address = "ipv4:10.0.0.7:5000"
        self._forwarded = forwarded

    def peer(self) -> str:
        return self.address

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return [("x-forwarded-for", self._forwarded)]


async def call(
    guard: Authorizer, method: str, request: object, error: BaseException | None = None, **options: str
) -> None:
    async def handler(request: object, context: Call) -> None:
        context.address = ""
        if not isinstance(request, Message):
            authorize_stream_header(ImportHeader(database="shop"), RIGHT_SCHEMA)
        if error is not None:
            raise error

    CALLER.set(None if isinstance(request, LogInRequest) else Caller("ada", ALL_RIGHTS))
    with contextlib.suppress(asyncio.CancelledError), contextlib.suppress(LogInFailed, UnknownDatabase):
        await MethodAccess(guard, f"/quiesce.v1.{method}").wrap_with_audit(handler)(request, Call(**options))


async def test_even_a_cancelled_export_has_an_entry_and_equal_scans_share_one() -> None:
    guard = Authorizer(lambda: b"")
    for position in range(2):
        await call(guard, "Records/Scan", ScanRequest(database="a", whole_database=True), asyncio.CancelledError())
        await call(guard, "Records/Scan", ScanRequest(database="b", class_name="P", view=position, limit=position))
        await call(guard, "Records/Scan", ScanRequest(database=SYSTEM, whole_database=True))
    assert [(entry.subject["database"], entry.result) for entry in guard.audit.pop_batch()] == [
        (database, "STARTED") for database in "aba"
    ]


async def test_an_import_names_its_database() -> None:
    guard = Authorizer(lambda: b"")
    await call(guard, "OrientDbFiles/Import", iter(()))
    assert [dict(entry.subject) for entry in guard.audit.pop_batch()] == [{"database": "shop"}]


async def test_calls_without_an_effect_are_counted_outside_the_chain_of_administrators() -> None:
    guard = Authorizer(lambda: b"")
    for _ in range(50):
        await call(guard, "Databases/Drop", DropDatabaseRequest(name="x"), UnknownDatabase(database="x"))
    assert [(entry.chain, entry.user, entry.count) for entry in guard.audit.pop_batch()] == [
        (AUDIT_CHAIN_ACCESS, "ada", 50)
    ]


async def test_failed_log_ins_record_name_peer_address_and_forwarded_address() -> None:
    guard = Authorizer(lambda: b"")
    await call(guard, "Users/LogIn", LogInRequest(name="a"), LogInFailed(user="a"), forwarded="192.0.2.1")
    await call(guard, "Users/LogIn", LogInRequest(name="b"), LogInFailed(user="b"), forwarded="192.0.2.1")
    await call(guard, "Users/LogIn", LogInRequest(name="c"), asyncio.CancelledError(), forwarded="1.1.1.1 via 2.2.2.2")
    assert [(entry.subject["name"], entry.source) for entry in guard.audit.pop_batch()] == [
        ("a", "192.0.2.1 via 10.0.0.7"),
        ("b", "192.0.2.1 via 10.0.0.7"),
        ("c", "10.0.0.7"),
    ]
