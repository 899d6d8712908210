"""Every form of statement on 2,000 vertices and 2,000 edges of 100 kB, on a real node."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster, free_ports
from quiesce import Client
from quiesce.errors import BatchTooLarge
from tests.support.e2e.console_scripts import run
from tests.support.e2e.web import SQL, Web, build_patient_web_daemon, wait_for_web
from tests.support.large_records import create_graph, format_ids, list_changes, list_queries

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]
COUNT = 2_000
QUERIES = [*list_queries(COUNT), ("SELECT rid.n FROM index:P.n", COUNT)]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, size=1) as cluster:
        with cluster.client() as client:
            client.users.create("ada", password="correct horse", roles=["developer"])  # noqa: S106
            client.create_database("shop")
            create_graph(client.database("shop").command, COUNT, 100_000)
        yield cluster


@pytest.fixture
def web(node: Cluster, tmp_path: Path) -> Iterator[Web]:
    [port] = free_ports(1)
    log = tmp_path / "web.log"
    daemon = build_patient_web_daemon(["--cluster", node.addresses, "--listen", f"127.0.0.1:{port}"], log)
    daemon.start()
    try:
        wait_for_web(daemon)
        yield Web(port)
    finally:
        daemon.stop()


def test_statements_in_transactions_and_over_http(node: Cluster, web: Web) -> None:
    """One test, because the 400 MB take long to write. HTTP runs the library's code, with stricter limits."""
    schema_changes = "CREATE PROPERTY P.text STRING UNSAFE; CREATE PROPERTY P.next LINK; CREATE INDEX P.next NOTUNIQUE"
    assert "is consistent" in run(node, "--database", "shop", "-c", f"{schema_changes}; CHECK DATABASE")
    with node.client() as client:
        check_queries(client, web)
        check_changes(client, web)


def check_queries(client: Client, web: Web) -> None:
    with client.database("shop").transaction() as transaction:
        transaction.command("UPDATE #6:5 SET m = 1")
        assert sum(1 for _ in transaction.query("TRAVERSE members FROM Hub")) == COUNT + 1
    for text, count in QUERIES:
        assert len(web.rows(text)) == count, text[:200]
    for body in (f"SELECT FROM {format_ids(COUNT)}", {"command": "SELECT FROM Has LIMIT 500", "mode": "graph"}):
        assert "32 MiB" in str(web.ask("POST", SQL, body)[1])


def check_changes(client: Client, web: Web) -> None:
    shop = client.database("shop")
    with pytest.raises(BatchTooLarge):
        shop.command("CREATE EDGE Has FROM #7:0 TO (SELECT FROM P LIMIT 500)")
    for text, count in list_changes(COUNT):
        with suppress(BatchTooLarge), shop.transaction() as transaction:
            assert transaction.command(text).count == count, text[:200]
            transaction.rollback()
        rows = web.rows(text)
        assert rows[0].get("count", len(rows)) == count, text[:200]
    assert web.rows("SELECT FROM Has") == web.rows("SELECT FROM P") == []
    shop.command("DROP CLASS P UNSAFE")
