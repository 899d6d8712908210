"""One limit for the memory of a statement, whatever allocates it."""

import json
from collections.abc import Callable

import pytest

from quiesce.client import AsyncClient
from quiesce.errors import StatementTooLarge
from quiesce.limits import MEBIBYTE
from quiesce.sql.parsing.tables import get_parser
from quiesce_cli.web import capacity
from quiesce_cli.web.capacity import LimitedStatementThread
from quiesce_cli.web.server import WebServer
from tests.support.client.scripted_servers import ScriptedServers
from tests.support.tools.asgi import LOGGED_IN, send_request

LIMIT = "one statement in `quiesce web`"


@pytest.fixture(autouse=True)
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    # Load the parser now, so that its memory does not count against the first statement.
    get_parser()
    monkeypatch.setattr(capacity, "HTTP_STATEMENT_BYTES", 4 * MEBIBYTE)


def build_text(letter: str, zeros: int) -> str:
    """Return SQL for a text with 10 ** zeros letters."""
    return f"'{letter}'" + f".replace('{letter}', '{letter * 10}')" * zeros


@pytest.mark.parametrize(
    "allocate",
    [lambda: bytes(1 << 40), lambda: [bytes(1_000) for _ in range(10**5)], lambda: [(n,) for n in range(10**7)]],
    ids=["huge", "large", "small"],
)
async def test_each_kind_of_allocation_counts(allocate: Callable[[], object]) -> None:
    with pytest.raises(StatementTooLarge, match=LIMIT):
        await LimitedStatementThread(None).run_statement(allocate)


async def test_memory_that_is_freed_by_any_thread_counts_no_longer() -> None:
    rows = LimitedStatementThread(None).stream_rows(lambda: (bytes(1_000) for _ in range(20_000)))
    assert sum([len(row) async for row in rows]) == 20_000_000


@pytest.mark.parametrize(
    "statement",
    [
        # The engine counts less than 64 MiB for each of these.
        f"SELECT {build_text('a', 7)}.length()",
        # A sort key has four characters for this letter.
        f"SELECT 1 ORDER BY {build_text('ᾂ', 6)}",
    ],
    ids=["text", "sort key"],
)
async def test_a_statement_that_needs_much_memory_is_refused(client: AsyncClient, statement: str) -> None:
    server = WebServer(client, "", "localhost:2480")
    assert LIMIT in (await send_request(server, "POST", "/command/d/sql", LOGGED_IN, statement.encode())).error
    assert (await send_request(server, "POST", "/command/d/sql", LOGGED_IN, b"SELECT 1")).status == 200


async def test_memory_limit_error_warns_about_earlier_writes(client: AsyncClient, cluster: ScriptedServers) -> None:
    steps = [{"type": "script", "script": f"INSERT INTO P SET n = 1; SELECT {build_text('a', 7)}.length()"}]
    body = json.dumps({"operations": steps}).encode()
    answer = await send_request(WebServer(client, "", "localhost:2480"), "POST", "/batch/d", LOGGED_IN, body)
    assert len(cluster.applied) == 1
    assert "may have changed the database" in answer.error
