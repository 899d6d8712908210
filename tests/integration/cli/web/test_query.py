"""The rows of `quiesce.v1.Query`, and the parameters that its callers send."""

import asyncio
import threading
import time
from collections.abc import Generator
from decimal import Decimal
from pathlib import Path
from typing import Any, cast

import pytest

from dev.harness.waiting import async_until
from quiesce.client import AsyncClient
from quiesce.errors import DeadlineExceeded, NotAuthenticated
from quiesce.limits import HTTP_STATEMENT_S
from quiesce.records import RID, Document, RecordKind
from quiesce.sql.rows import ComputedRow, RecordRow, SqlRow
from quiesce.v1.query_pb2 import CommandRequest, SelectRequest
from quiesce_cli.web.capacity import WebCapacity
from quiesce_cli.web.query import QueryService, row_to_message
from quiesce_cli.web.server import WebServer
from quiesce_cli.web.sessions import WebSessions
from quiesce_core.server.certificates import create_authority
from tests.support.cluster.database import NAME, SqlDatabase
from tests.support.tools.asgi import LOGGED_IN, send_request


def test_record_row_has_its_id_and_stored_body() -> None:
    row = row_to_message(RecordRow(RID(6, 0), 2, Document({"@class": "Person", "paid": Decimal("1.50")})))
    assert (row.id.cluster, row.id.position, row.version) == (6, 0, 2)
    assert row.body == b'{"@class":"Person","paid":1.50,"@fieldTypes":"paid=c"}'
    blob = row_to_message(RecordRow(RID(6, 1), 1, Document(value=b"\0"), RecordKind.BLOB))
    assert (blob.kind, blob.body) == (RecordKind.BLOB, b"\0")


def test_a_computed_row_may_have_any_names_and_records_in_it_are_links() -> None:
    ada = RecordRow(RID(6, 0), 1, Document(name="Ada"))
    row = row_to_message(ComputedRow({"max(a, b)": Decimal(1), "who": [ada], "@rid": RID(6, 0), "n": 1 << 40}))
    assert not row.HasField("id")
    assert row.body == (
        b'{"max(a, b)":1,"who":["#6:0"],"@rid":"#6:0","n":1099511627776,"@fieldTypes":"who=z,@rid=x,n=l"}'
    )


class FakeServicerContext:
    """A call with metadata."""

    def __init__(self, **metadata: str) -> None:
        self._metadata = tuple(metadata.items())

    def peer(self) -> str:
        return "ipv4:127.0.0.1:50000"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return self._metadata


@pytest.mark.parametrize(
    "sent", [{}, {"authorization": "Bearer "}, {"authorization": "Bearer  "}, {"authorization": "x"}]
)
async def test_a_call_without_a_token_never_has_the_rights_of_this_process(
    sent: dict[str, str], tmp_path: Path
) -> None:
    service = QueryService(
        WebSessions(), WebCapacity(""), "localhost:1", AsyncClient("localhost:1", ca=create_authority(tmp_path))
    )
    with pytest.raises(NotAuthenticated):
        await service.Command(CommandRequest(), cast("Any", FakeServicerContext(authorization=sent)))


async def test_query_times_out_and_holds_its_slot_until_its_thread_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    has_begun = threading.Event()
    may_end = threading.Event()

    def wait(*_: object) -> Generator[SqlRow]:
        has_begun.set()
        may_end.wait()
        yield ComputedRow({"n": 1})

    monkeypatch.setattr("quiesce_cli.web.query.execute_query", wait)
    capacity = WebCapacity("")
    service = QueryService(WebSessions(), capacity, "localhost:1", AsyncClient("localhost:1", ca=""))
    selecting = asyncio.ensure_future(anext(service.Select(SelectRequest(), cast("Any", FakeServicerContext()))))
    await async_until(has_begun.is_set)
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: time.monotonic() + HTTP_STATEMENT_S)
    await asyncio.sleep(0.1)
    assert capacity.statements.used == 1
    may_end.set()
    with pytest.raises(DeadlineExceeded):
        await selecting
    await async_until(lambda: not capacity.statements.used)


@pytest.mark.parametrize(
    ("statement", "parameters", "body"),
    [
        ("SELECT 1 AS a", b"", b'{"a":1}'),
        ("SELECT ? AS a, ? AS b", b' [1, "#6:0"]', b'{"a":1,"b":"#6:0","@fieldTypes":"b=x"}'),
        (
            "SELECT :at AS a",
            b'{"at": 1766534400000, "@fieldTypes": "at=t"}',
            b'{"a":1766534400000,"@fieldTypes":"a=t"}',
        ),
    ],
)
async def test_parameters_are_a_list_or_an_object_with_types(
    client: AsyncClient, statement: str, parameters: bytes, body: bytes
) -> None:
    service = QueryService(WebSessions(), WebCapacity(""), "", client)
    request = SelectRequest(database="d", statement=statement, parameters=parameters)
    batches = service.Select(request, cast("Any", FakeServicerContext()))
    assert [row.body async for batch in batches for row in batch.rows] == [body]


def test_grpc_and_http_check_new_properties_and_warn_of_violators() -> None:
    database = SqlDatabase()
    database.run("CREATE CLASS Item", "INSERT INTO Item SET price = 19.99")

    async def change_schema() -> None:
        async with database.cluster.connect() as client:
            server = WebServer(client, "", "localhost:2480")
            path = f"/command/{NAME}/sql"
            refused = await send_request(server, "POST", path, LOGGED_IN, b"CREATE PROPERTY Item.price INTEGER")
            assert "does not fit 1 stored record (#6:0)" in refused.error
            created = await send_request(server, "POST", path, LOGGED_IN, b"CREATE PROPERTY Item.price DOUBLE (MAX 5)")
            assert "19.99 is above the maximum of 5" in created.json["warnings"][0]

            service = QueryService(WebSessions(), WebCapacity(""), "", client)
            request = CommandRequest(database=NAME, statement="ALTER PROPERTY Item.price MAX 4")
            response = await service.Command(request, cast("Any", FakeServicerContext()))
            assert "19.99 is above the maximum of 4" in response.warnings[0]

    # Virtual time would jump to the timeout while the statement runs in its thread.
    asyncio.run(change_schema())


def test_new_record_of_a_discarded_transaction_has_no_id() -> None:
    assert not row_to_message(RecordRow(RID(6, -2), 0, Document(a=1))).HasField("id")
