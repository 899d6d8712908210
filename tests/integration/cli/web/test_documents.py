"""The operations of a batch on records."""

import msgspec

from quiesce.client import AsyncClient
from quiesce_cli.web.server import WebServer
from tests.support.tools.asgi import LOGGED_IN, AsgiResponse, send_request


async def send_batch(client: AsyncClient, kind: str, *records: dict[str, str]) -> AsgiResponse:
    body = msgspec.json.encode({"operations": [{"type": kind, "record": record} for record in records]})
    return await send_request(WebServer(client, "", "localhost:2480"), "POST", "/batch/d", LOGGED_IN, body)


async def test_batch_cannot_change_the_class_of_a_record(client: AsyncClient) -> None:
    assert "cannot change the class" in (await send_batch(client, "u", {"@rid": "#6:0", "@class": "E"})).error


async def test_link_to_the_temporary_id_of_another_record_is_refused(client: AsyncClient) -> None:
    records = [{"@class": "P", "@rid": rid} for rid in ("#-1:-1", "#-1:-1", "#-1:-2")]
    assert (await send_batch(client, "c", *records)).status == 200
    answer = await send_batch(client, "c", *records, {"@class": "P", "friend": "#-1:-2"})
    assert "#-1:-2 in several records" in answer.error
