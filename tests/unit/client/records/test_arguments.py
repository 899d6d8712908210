"""Wrong arguments: the error names the argument and the value."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from quiesce.client import AsyncCoordinator, Client
from quiesce.errors import InvalidRequest
from quiesce.records import RID, create, delete, expect_free_key, update

ANY: Any = None
ADA = RID(9, 1)


@pytest.fixture(scope="module")
def client() -> Client:
    """A client that never finds a node: wrong arguments are refused before a request is sent."""
    return Client("127.0.0.1:1", timeout=0.1)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda c: c.database("").get([ADA]), "`database` must be a database name, not the str ''"),
        (lambda c: c.database("d").get(ADA), "`ids` must be a list of RIDs .*get_one.*, not the RID #9:1"),
        (lambda c: c.database("d").get(["9"]), r"`ids\[0\]` must be a record id, such as .*, not the str '9'"),
        (lambda c: c.database("d").get([RID(9, -1)]), r"`ids\[0\]` must be a RID with a position between 0 and"),
        (
            lambda c: c.database("d").get([RID(1 << 20, 1)]),
            r"`ids\[0\]` must be a RID with a record cluster between 0 and 32767",
        ),
        (
            lambda c: c.database("d").get([ADA], min_index=-1),
            "`min_index` must be an integer from 0 .* not the int -1",
        ),
        (lambda c: c.database("d").get([ADA], timeout="1"), "`timeout` must be a positive number of seconds"),
        (lambda c: c.database("d").scan(limit=1.5), "`limit` must be an integer .* not the float 1.5"),
        (lambda c: c.database("d").scan(cluster=1 << 70), "`cluster` must be an integer"),
        (lambda c: c.database("d" * 5000), r"`database` must be .* \(at most 4096 characters\), not the str 'd{59}…"),
        (lambda c: c.database("d").lookup("i", ["Ada"]), r"`keys\[0\]` must be a list of values"),
        (lambda c: c.database("d").query(""), "`statement` must be an SQL string"),
        (lambda c: c.database(5).command("DELETE FROM V"), "`database` must be a database name, not the int 5"),
        (lambda c: c.database("d").write([{"name": "Ada"}]), r"`operations\[0\]` must be an operation"),
        (lambda c: c.database("d").change(ADA, {"name": "Ada"}), "`function` must be a function"),
        (lambda c: c.database("d").create_class("C", properties=["a"]), "`properties` must be a dict"),
        (lambda c: c.database("d").create_index("C", "name"), "`fields` must be a list of field names"),
        (lambda c: c.raw.alter_schema("d", ["CREATE CLASS C"]), "`changes` must be"),
        (lambda c: c.admin.remove_node("node 2").proto, "`node_id` must be an integer .* not the str 'node 2'"),
        (lambda _: create("Ada", class_name="P"), "`document` must be a dict"),
        (lambda _: create({}, class_name="P", position="1"), "`position` must be an integer"),
        (lambda _: update(ADA, {}, expected_version=-1), "`expected_version` must be an integer"),
        (lambda _: delete("9"), "`rid` must be a record id"),
        (lambda _: expect_free_key("C.name", "Ada"), "`key` must be a list of values"),
        (lambda _: RID(12), "12 is not a record id"),
        (lambda _: Client("db1:x"), "the address `db1:x` must be a host with an optional port"),
        (
            lambda _: asyncio.run(AsyncCoordinator("localhost:1").snapshots.restore("latest", ANY)),
            "`members` must be a dict",
        ),
        (lambda _: asyncio.run(AsyncCoordinator("localhost:1").backups.create(databases="shop")), "must be a list"),
        (
            lambda _: AsyncCoordinator("localhost:1", timeout=0),
            "`timeout` must be a positive number of seconds",
        ),
    ],
)
def test_the_error_names_the_argument(client: Client, call: Callable[[Any], Any], message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        call(client)
