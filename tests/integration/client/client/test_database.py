"""The handle of a database: options of statements, record operations in transactions, and retries after conflicts."""

import asyncio
import inspect
import pickle
from collections.abc import Iterator
from datetime import timedelta
from unittest.mock import AsyncMock, Mock

import pytest

from quiesce import RID, AsyncCoordinator, Coordinator, Record, create, delete, errors, expect, expect_free_key, update
from quiesce.client import AsyncClient, AsyncDatabase, Client, Database
from quiesce.client.raw import AsyncRawClient
from quiesce.client.sql.transactions import AsyncTransaction, Transaction
from tests.support.cluster import InProcessCluster

BY_NAME = "SELECT FROM Person WHERE name = ?"
INCREMENT = "UPDATE Person SET visits = visits + 1"
NEW_ALAN = create({"name": "Alan"}, class_name="Person")


@pytest.fixture
def nodes() -> Iterator[InProcessCluster]:
    with InProcessCluster() as cluster:
        yield cluster


@pytest.fixture
def shop(nodes: InProcessCluster) -> Iterator[Database]:
    with nodes.client() as client:
        shop = client.create_database("shop")
        shop.create_class("Person", properties={"name": "STRING"})
        shop.create_index("Person", ["name"], unique=True)
        yield shop


@pytest.fixture
def ada(shop: Database) -> Record:
    return shop.command("INSERT INTO Person SET name = 'Ada', visits = 0").records[0]


def test_exist_ok_keeps_the_database(nodes, ada) -> None:
    with nodes.client() as client:
        assert client.create_database("shop", exist_ok=True).get_one(str(ada.rid)) == ada
        assert client.list_databases()[0].classes["Person"].record_count == 1
        with pytest.raises(errors.DatabaseExists):
            client.create_database("shop")


WRITE_BACKS = {
    "update": lambda shop, rid, fields: shop.write([update(rid, fields)]),
    "change": lambda shop, rid, fields: shop.change(rid, lambda _: fields),
    "transaction": lambda shop, rid, fields: shop.run_transaction(lambda tx: tx.write([update(rid, fields)])),
    "content": lambda shop, rid, fields: shop.command(f"UPDATE {rid} CONTENT ?", [fields]),
    "merge": lambda shop, rid, fields: shop.run_transaction(lambda tx: tx.command(f"UPDATE {rid} MERGE ?", [fields])),
}


@pytest.mark.parametrize("route", WRITE_BACKS)
def test_writing_back_a_record_keeps_a_concurrent_write(shop, ada, route: str) -> None:
    write_back = WRITE_BACKS[route]
    shop.command(INCREMENT)
    for stale in ({**ada, "name": "Eve"}, {"@class": "Person", "@version": 1.0, "name": "Eve"}):
        with pytest.raises(errors.StaleVersion):
            write_back(shop, ada.rid, stale)
    with pytest.raises(errors.InvalidRequest, match="`@version` must be"):
        write_back(shop, ada.rid, {**ada, "@version": "2"})
    write_back(shop, ada.rid, {**shop.get_one(ada.rid), "name": "Eve"})
    assert shop.get_one(ada.rid) == {**ada, "@version": 3, "name": "Eve", "visits": 1}

    # The version of another record is no precondition.
    [alan] = shop.write([NEW_ALAN])
    write_back(shop, alan.rid, shop.get_one(ada.rid) | {"name": "Copy"})
    assert shop.get_one(alan.rid)["name"] == "Copy"


def test_single_value_is_refused_as_parameters(shop, ada) -> None:
    for parameters in ("A", ada.rid, 5, {"A"}):
        with pytest.raises(errors.InvalidRequest, match="`parameters` must be a list"):
            shop.query(BY_NAME, parameters)


def test_placeholders_of_other_drivers_get_a_hint(shop) -> None:
    for placeholder in ("%s", "%(name)s"):
        with pytest.raises(errors.InvalidStatement, match=r"`\?` or `:name`"):
            list(shop.query(BY_NAME.replace("?", placeholder), ["Ada"]))


def test_partial_updates_are_refused_with_a_remedy(shop, ada) -> None:
    with pytest.raises(errors.InvalidRequest, match="Pass all fields"):
        shop.change(ada.rid, lambda _: {"$set": {"visits": 1}})
    with pytest.raises(errors.InvalidRequest, match="Pass all fields"):
        update(ada.rid, {"@class": "Person", "$inc": {"visits": 1}})
    without_class = [update(ada.rid, {"visits": 1})]
    with pytest.raises(errors.InvalidDocument, match='Add `"@class": "Person"`'):
        shop.write(without_class)
    with pytest.raises(errors.InvalidDocument, match='Add `"@class": "Person"`'):
        shop.run_transaction(lambda tx: tx.write(without_class))
    assert shop.get_one(ada.rid) == ada


def test_pickling_a_client_names_the_remedy(shop) -> None:
    clients = [kind("127.0.0.1") for kind in (Client, AsyncClient, Coordinator, AsyncCoordinator)]
    for value in (shop, *clients):
        with pytest.raises(TypeError, match="Pass the connection URL"):
            pickle.dumps(value)


def test_sets_and_keys_in_a_result_have_final_ids(shop) -> None:
    def add_alan(tx: Transaction) -> dict[RID, set[RID]]:
        [alan] = tx.write([NEW_ALAN])
        return {alan.rid: {alan.rid}}

    result = shop.run_transaction(add_alan)
    [alan] = shop.scan()
    assert result == {alan.rid: {alan.rid}}


def test_expired_command_changes_nothing(shop, ada) -> None:
    with pytest.raises(errors.StatementTimeout, match="timeout of"):
        shop.command(INCREMENT, timeout=timedelta(microseconds=1))
    assert shop.get_one(ada.rid) == ada


@pytest.mark.parametrize("query", ["SELECT FROM Person", "SELECT FROM Person WHERE name = 'Ada'"])
def test_stale_query_waits_for_min_index(shop, ada, query) -> None:
    assert list(shop.query(query, stale=True, min_index=1)) == [ada]
    with pytest.raises(errors.NotApplied):
        list(shop.query(query, stale=True, min_index=10**9, timeout=0.3))


def test_statements_see_operations_and_the_result_has_final_ids(shop, ada) -> None:
    def replace_ada(tx: Transaction) -> dict[str, RID]:
        new_id = RID(-1, -2)
        alan, _ = tx.write(
            [create({"name": "Alan", "me": new_id}, class_name="Person", temporary_id=new_id), delete(ada.rid)]
        )
        tx.command("UPDATE Person SET born = 1912 WHERE name = 'Alan'")
        assert [person["born"] for person in tx.get([ada.rid, alan.rid]).values()] == [1912]
        assert list(shop.scan(class_name="Person")) == [ada]
        return {"id": alan.rid}

    result = shop.run_transaction(replace_ada)
    [alan] = shop.scan(class_name="Person")
    assert result["id"] == alan.rid == alan["me"]


def test_failed_write_has_no_effect_on_its_transaction(shop, ada) -> None:
    with shop.transaction() as tx, pytest.raises(errors.UnknownRecord):
        tx.write([NEW_ALAN, expect_free_key("Person.name", ["Ada"]), delete(ada.rid), delete(ada.rid)])
    assert list(shop.scan(class_name="Person")) == [ada]


@pytest.mark.parametrize("changes", [[], [NEW_ALAN]])
def test_commit_checks_expectations(shop, ada, changes) -> None:
    def lose_race() -> None:
        with shop.transaction() as tx:
            tx.write([expect(ada.rid, version=ada.version), *changes])
            shop.command(INCREMENT)

    with pytest.raises(errors.StaleVersion):
        lose_race()
    assert not list(shop.query(BY_NAME, ["Alan"]))


def test_lost_race_for_a_key_is_retried(shop) -> None:
    def ensure_alan(tx: Transaction) -> str:
        if list(tx.query(BY_NAME, ["Alan"])):
            return "found"
        tx.write([expect_free_key("Person.name", ["Alan"]), NEW_ALAN])
        shop.write([NEW_ALAN])
        return "created"

    assert shop.run_transaction(ensure_alan) == "found"


def test_endless_conflicts_end_at_the_timeout(shop, ada) -> None:
    with pytest.raises(errors.StaleVersion):
        shop.run_transaction(lambda tx: (tx.write([delete(ada.rid)]), shop.command(INCREMENT)), timeout=0.2)


def test_other_errors_are_not_retried(shop, ada, monkeypatch) -> None:
    def check_single_attempt(operation, error) -> None:
        function = Mock(side_effect=lambda tx: tx.write([operation]))
        with pytest.raises(error):
            shop.run_transaction(function)
        assert function.call_count == 1

    check_single_attempt(delete(RID(ada.rid.cluster, 99)), errors.UnknownRecord)
    check_single_attempt(delete(ada.rid, expected_version=7), errors.StaleVersion)
    check_single_attempt(create({"name": "Ada"}, class_name="Person"), errors.DuplicateKey)
    monkeypatch.setattr(AsyncRawClient, "write", AsyncMock(side_effect=errors.OutcomeUnknown(detail="lost")))
    check_single_attempt(NEW_ALAN, errors.OutcomeUnknown)


def test_concurrent_async_transactions_lose_no_update(nodes, shop, ada) -> None:
    async def count_visit(tx: AsyncTransaction) -> int:
        person = await tx.get_one(ada.rid)
        await tx.write([update(ada.rid, {**person, "visits": person["visits"] + 1})])
        return person["visits"]

    async def count_visits(client: AsyncClient) -> list[int]:
        return await asyncio.gather(*(client.database("shop").run_transaction(count_visit) for _ in range(6)))

    assert sorted(nodes.run_with_client(count_visits)) == list(range(6))
    with pytest.raises(errors.InvalidRequest, match="without `async`"):
        shop.run_transaction(count_visit)


@pytest.mark.parametrize(
    ("blocking", "asynchronous"), [(Client, AsyncClient), (Database, AsyncDatabase), (Transaction, AsyncTransaction)]
)
def test_both_forms_have_the_same_methods_and_docstrings(blocking, asynchronous) -> None:
    # Editors read the source, so a blocking method with its own body needs a copy of the docstring.
    for name, method in inspect.getmembers(asynchronous, inspect.isfunction):
        if not name.startswith("_") and name != "close":
            assert getattr(blocking, name).__doc__ == method.__doc__, name
