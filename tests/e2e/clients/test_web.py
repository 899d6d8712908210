"""`quiesce web` on a real cluster: several clients work at the same time, and a node fails."""

import asyncio
import base64
import http.client
import json
import os
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import quote

import grpc
import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, free_ports
from dev.harness.daemon import Daemon
from dev.harness.paths import EXAMPLES
from quiesce import AsyncClient
from quiesce.limits import HTTP_IMPORTS_EXPORTS
from quiesce.rpc import from_rpc_error
from quiesce.rpc.conversion import to_protos
from quiesce.rpc.credentials import Metadata
from quiesce.v1 import query_pb2_grpc
from quiesce.v1.query_pb2 import CommandRequest, CommandResponse, SelectRequest
from quiesce_core.orientdb import export_database
from quiesce_core.server.certificates import create_authority, issue_certificate
from tests.support.e2e.web import HEADERS, SQL, Web, wait_for_web

AT = '{"n": 5, "at": 1766534400123, "@fieldTypes": "at=t"}'


@pytest.fixture(scope="module")
def web(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Web]:
    port, grpc_port = free_ports(2)
    log = tmp_path_factory.mktemp("web") / "web.log"
    with cluster.client() as client:
        for name, password, role in (
            ("ada", "correct horse", "developer"),
            ("bob", "battery staple", "reader"),
        ):
            client.users.create(name, password=password, roles=[role])
    daemon = Daemon(["web", "--cluster", cluster.addresses, "--listen", f"127.0.0.1:{port}"], log)
    daemon.arguments += ["--grpc", f"127.0.0.1:{grpc_port}"]
    daemon.start()
    wait_for_web(daemon)
    found = Web(port, grpc_port)
    assert found.ask("POST", "/database/shop/plocal/graph", {"adminPassword": "x"})[0] == 200
    for statement in ("CREATE CLASS Person EXTENDS V", "CREATE CLASS Knows EXTENDS E", "CREATE CLASS Counter"):
        found.rows(statement)
    yield found
    with cluster.client() as client:
        assert any(user.tokens for user in to_protos(client.users.list()))
        assert daemon.stop() == 0, daemon.tail()
        assert not any(user.tokens for user in to_protos(client.users.list())), "tokens of `quiesce web` remain"
    assert "Traceback" not in log.read_text(), log.read_text()


@pytest.mark.long
def test_sql_over_grpc_has_the_rights_of_its_token(web: Web, cluster: Cluster) -> None:
    with cluster.client() as client:
        tokens = [client.users.create_token(name).proto for name in ("ada", "bob")]
    ada, bob = (token.token for token in tokens)

    with grpc.insecure_channel(f"127.0.0.1:{web.grpc_port}") as channel:
        stub = query_pb2_grpc.QueryStub(channel)

        def select(token: str, statement: str, parameters: str = "") -> list[list[Any]]:
            request = SelectRequest(database="shop", statement=statement, parameters=parameters.encode())
            return [list(batch.rows) for batch in stub.Select(request, metadata=bearer(token), timeout=60)]

        def command(token: str, statement: str, parameters: str = "") -> CommandResponse:
            request = CommandRequest(database="shop", statement=statement, parameters=parameters.encode())
            return stub.Command(request, metadata=bearer(token), timeout=60)

        created = command(ada, "INSERT INTO Counter SET n = :n, at = :at", AT)
        assert (created.count, created.created[0].version) == (1, 1)
        ((found,),) = select(bob, "SELECT FROM Counter WHERE at = :at AND n = :n", AT)
        assert found.id.position == created.created[0].position
        assert json.loads(found.body) == {"@class": "Counter", **json.loads(AT)}
        command(ada, f"INSERT INTO Counter (text) VALUES {', '.join(['(?)'] * 100)}", json.dumps(["x" * 5_000] * 100))
        batches = select(bob, "SELECT text FROM Counter WHERE text IS NOT NULL")
        assert (len(batches), sum(map(len, batches))) == (2, 100)
        script = "BEGIN; LET a = INSERT INTO Counter SET n = ?; DELETE FROM $a; COMMIT; RETURN $a[0].n"
        assert [json.loads(row.body) for row in command(ada, script, "[7]").rows] == [{"value": 7}]
        returned = command(ada, "UPDATE Counter SET n = 6 RETURN BEFORE n WHERE at IS NOT NULL")
        assert [json.loads(row.body) for row in returned.rows] == [{"n": 5}]
        for call, reason in (
            (lambda: command(bob, "DELETE FROM Counter RETURN BEFORE"), "NOT_ALLOWED"),
            (lambda: select(ada, "DELETE FROM Counter RETURN BEFORE"), "INVALID_REQUEST"),
            (lambda: command(ada, "BEGIN; DELETE FROM Counter"), "INVALID_TRANSACTION"),
            (lambda: command(bob, "BEGIN; DELETE FROM Counter; COMMIT"), "NOT_ALLOWED"),
            (lambda: command(bob, "DELETE FROM Counter"), "NOT_ALLOWED"),
            (lambda: select("", "SELECT FROM Counter"), "NOT_AUTHENTICATED"),
            (lambda: select("wrong", "SELECT FROM Counter"), "NOT_AUTHENTICATED"),
            (lambda: select(" ", "SELECT FROM Counter"), "NOT_AUTHENTICATED"),
        ):
            with pytest.raises(grpc.RpcError) as refused:
                call()
            assert from_rpc_error(refused.value, addresses="web").reason == reason
        assert command(ada, "DELETE FROM Counter WHERE at IS NOT NULL OR text IS NOT NULL").count == 101
    with cluster.client() as client:
        for name, token in zip(("ada", "bob"), tokens, strict=True):
            client.users.revoke_tokens(name, token.info.id)


def bearer(token: str) -> Metadata:
    return (("authorization", f"Bearer {token}"),) if token else ()


def operation(kind: str, record: dict[str, Any]) -> dict[str, Any]:
    return {"type": kind, "record": record}


def test_fetch_plans_are_refused(web: Web) -> None:
    for path in ("/document/shop/9:0/lk:1", "/query/shop/sql/SELECT%201/20/*:-1"):
        assert "The fetch plan" in str(web.ask("GET", path)[1])
    assert web.ask("GET", "/query/shop/sql/SELECT%201/20/*:0")[0] == 200


@pytest.mark.long
def test_exactly_one_concurrent_update_wins_per_version(web: Web) -> None:
    created = web.ask("POST", "/document/shop", {"@class": "Counter", "n": 0})[1]
    path = f"/document/shop/{created['@rid'][1:]}"

    def count(_: int) -> int:
        applied = 0
        while applied < 10:
            found = web.ask("GET", path)[1]
            status, content = web.ask("PUT", path, found | {"n": found["n"] + 1})
            assert status in (200, 409), content
            applied += status == 200
        return applied

    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(count, range(4))) == 40
    assert web.ask("GET", path)[1]["n"] == 40


@pytest.mark.long
def test_concurrent_upserts_create_each_record_once_and_lose_no_change(web: Web) -> None:
    for statement in ("CREATE CLASS Page", "CREATE PROPERTY Page.url INTEGER", "CREATE INDEX Page.url UNIQUE"):
        web.rows(statement)
    upsert = "UPDATE Page SET hits += 1 UPSERT RETURN AFTER hits WHERE url = {}"
    forms = (upsert, f"BEGIN; LET page = {upsert}; COMMIT RETRY 100; RETURN $page")
    with ThreadPoolExecutor(4) as pool:
        for url in range(10):
            answers = pool.map(web.rows, [form.format(url) for form in forms * 2])
            assert sorted(row["hits"] for [row] in answers) == [1, 2, 3, 4]
    assert web.rows("SELECT count(*) AS n, min(hits) AS hits FROM Page") == [{"n": 10, "hits": 4}]
    assert web.ask("GET", f"/query/shop/sql/{quote(upsert.format(0))}")[0] >= 400


@pytest.mark.long
def test_subqueries_of_each_row_scan_the_view_of_their_query(web: Web) -> None:
    web.rows("CREATE CLASS Step")
    # The answer of a scan has several messages, so a LIMIT ends it early.
    for first in range(0, 3_000, 500):
        web.rows(
            "INSERT INTO Step (n, text) VALUES "
            + ", ".join(f"({n}, '{'x' * 1_000}')" for n in range(first, first + 500))
        )
    following = "(SELECT n FROM Step WHERE n > $parent.$current.n LIMIT 2)"
    rows = web.rows(
        f"SELECT $next.n AS n FROM Step LET $next = {following} WHERE n > 4 AND $next.size() > 0 AND n < 8 UNWIND n"
    )
    assert [row["n"] for row in rows] == [6, 7, 7, 8, 8, 9]
    query = f"SELECT {following}.n AS n FROM Step WHERE n > 0 LIMIT 2"
    for statement in (query, f"BEGIN; LET rows = {query}; COMMIT; RETURN $rows"):
        assert web.rows(statement) == [{"n": [2, 3]}, {"n": [3, 4]}]
    [schema] = web.rows("SELECT FROM metadata:schema")
    assert "Step" in [definition["name"] for definition in schema["classes"]]


def test_a_batch_with_a_transaction_is_applied_completely_or_not_at_all(web: Web) -> None:
    ada, bob = (web.rows(f"INSERT INTO Person SET name = '{name}'")[0] for name in ("Ada", "Bob"))
    web.rows(f"CREATE EDGE Knows FROM {ada['@rid']} TO {bob['@rid']}")
    changes = [
        operation("c", {"@class": "Person", "name": "Cy"}),
        operation("u", {"@class": "Person", "@rid": ada["@rid"], "name": "Ada Lovelace"}),
        operation("d", {"@rid": bob["@rid"], "@version": 1}),
    ]
    # The edge has given Bob another version.
    status, content = web.ask("POST", "/batch/shop", {"transaction": True, "operations": changes})
    assert (status, "OConcurrentModification" in content["errors"][0]["content"]) == (409, True)
    assert [row["name"] for row in web.rows("SELECT name FROM Person ORDER BY name")] == ["Ada", "Bob"]
    # Leave out Ada's update, because deleting the edge also modifies her record.
    changes = [changes[0], operation("d", {"@rid": bob["@rid"]})]
    assert web.ask("POST", "/batch/shop", {"transaction": True, "operations": changes}) == (200, {"result": []})
    assert web.rows("SELECT name, out().size() AS n FROM Person ORDER BY name") == [
        {"name": "Ada", "n": 0},
        {"name": "Cy", "n": 0},
    ]
    assert web.rows("SELECT FROM Knows") == []


def test_http_requests_use_rights_of_caller(web: Web) -> None:
    bob = f"Basic {base64.b64encode(b'bob:battery staple').decode()}"
    assert web.ask("POST", SQL, "SELECT count(*) AS n FROM Person", Authorization=bob)[0] == 200
    assert web.ask("POST", SQL, "INSERT INTO Person SET name = 'no'", Authorization=bob)[0] == 401
    wrong = f"Basic {base64.b64encode(b'bob:wrong').decode()}"
    assert web.ask("GET", "/connect/shop", Authorization=wrong)[0] == 401


def test_a_transaction_of_records_and_statements_is_one_write(web: Web) -> None:
    for statement in ("CREATE CLASS Item", "CREATE PROPERTY Item.n INTEGER (MAX 1)"):
        web.rows(statement)
    web.rows(f"INSERT INTO Item (n) VALUES {'(0), ' * 600}(1)")

    def run_batch(*operations: dict[str, Any], transaction: bool = True) -> tuple[int, Any]:
        return web.ask("POST", "/batch/shop", {"transaction": transaction, "operations": operations})

    def script(text: str, **parameters: Any) -> dict[str, Any]:
        return {"type": "script", "script": text, "parameters": parameters}

    # The last record breaks the constraint.
    assert run_batch(script("UPDATE Item SET n = n + 1"))[0] == 500
    assert run_batch(script("DELETE FROM Item; SELEC 2"), transaction=False)[0] == 400
    assert run_batch(script("DELETE FROM Item; CREATE CLASS Other"))[0] == 500
    assert web.rows("SELECT count(*) AS items, sum(n) AS n FROM Item") == [{"items": 601, "n": 1}]
    change = script("BEGIN; LET changed = UPDATE Item SET n = :n; COMMIT RETRY 3; RETURN $changed", n=0)
    assert run_batch(operation("c", {"@class": "Item"}), change) == (200, {"result": [{"count": 602}]})
    [item] = web.rows("SELECT FROM Item LIMIT 1")
    for version, transaction in ((3, True), (4, False)):
        replace = operation("u", {"@rid": item["@rid"], "n": 1})
        assert run_batch(replace, transaction=transaction)[1]["result"] == [item | {"n": 1, "@version": version}]
    assert web.ask("POST", SQL, "UPDATE Item SET n = 1")[1]["batches"] == 2
    assert web.rows("BEGIN; DELETE FROM Item; COMMIT") == [{"operation": "commit"}]


def test_an_export_has_all_records(web: Web, cluster: Cluster, tmp_path: Path) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", web.port, timeout=60)
    connection.request("GET", "/export/shop", headers=HEADERS)
    response = connection.getresponse()
    assert (response.status, response.headers["Content-Disposition"]) == (200, "attachment; filename=shop.gz")
    served = tmp_path / "served.json.gz"
    served.write_bytes(response.read())
    connection.close()
    exported = tmp_path / "exported.json.gz"

    async def export() -> None:
        async with AsyncClient(cluster.addresses) as client:
            await export_database(client.raw, "shop", exported)

    asyncio.run(export())
    assert served.read_bytes() == exported.read_bytes()


def test_an_import_fills_an_empty_database(web: Web) -> None:
    export = (EXAMPLES / "all-types-3.2.34.json.gz").read_bytes()
    assert web.ask("POST", "/database/orders/plocal")[0] == 200
    broken = web.ask("POST", "/import/orders", export[: len(export) // 2])
    assert broken[0] == 400
    assert "The request body is truncated" in broken[1]["errors"][0]["content"]
    assert web.ask("POST", "/import/orders", export)[0] == 200
    classes = {one["name"]: one["records"] for one in web.ask("GET", "/database/orders")[1]["classes"]}
    assert classes["OUser"] == 4
    # It is not empty any more.
    assert web.ask("POST", "/import/orders", export)[0] == 500


@pytest.mark.long
def test_exports_of_disconnected_clients_release_their_slots(web: Web, cluster: Cluster) -> None:
    with cluster.client() as client:
        client.create_database("large")
        client.database("large").command("CREATE CLASS Blob")
        # The content cannot be compressed, and is too large for the buffers between server and client.
        for _ in range(8):
            client.database("large").command("INSERT INTO Blob SET data = :data", {"data": os.urandom(4 << 20)})
    for _ in range(HTTP_IMPORTS_EXPORTS + 1):
        connection = http.client.HTTPConnection("127.0.0.1", web.port, timeout=60)
        connection.request("GET", "/export/large", headers=HEADERS)
        assert connection.getresponse().read(10)
        connection.close()


def test_node_failure_is_invisible_to_clients(web: Web, cluster: Cluster) -> None:
    killed = cluster.followers()[0]
    cluster.nodes[killed].kill()
    for number in range(10):
        assert web.ask("POST", "/document/shop", {"@class": "Counter", "killed": number})[0] == 201
    assert web.rows("SELECT count(*) AS n FROM Counter WHERE killed IS DEFINED") == [{"n": 10}]
    cluster.start()


def test_remote_clients_need_https(cluster: Cluster, tmp_path: Path) -> None:
    authority = create_authority(tmp_path)
    issue_certificate(authority.parent, "web", tmp_path / "web", days=2)
    (port,) = free_ports(1)
    options = ["--cluster", cluster.addresses, "--listen", f"0.0.0.0:{port}"]
    refused = quiesce("web", *options)
    assert (refused.code, "in plain text" in refused.error) == (2, True)
    certificate = ["--certificate", str(tmp_path / "web" / "tls.crt"), "--key", str(tmp_path / "web" / "tls.key")]
    daemon = Daemon(["web", *options, *certificate], tmp_path / "web.log")
    daemon.start()
    wait_for_web(daemon)
    assert f"https://0.0.0.0:{port}/" in daemon.log.read_text()
    trusting = ssl.create_default_context(cafile=authority)
    connection = http.client.HTTPSConnection("localhost", port, timeout=30, context=trusting)
    connection.request("GET", "/ping")
    assert connection.getresponse().read() == b"pong"
    connection.close()
    assert daemon.stop() == 0, daemon.tail()
