"""Queries over HTTP, in processor time: `quiesce web` with three nodes, and OrientDB's server."""

# ruff: noqa: S608

import http.client
import json
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from dev.benchmarks.measure import Findings, Plan
from dev.benchmarks.profile import profiled
from dev.harness.cluster import Cluster
from dev.harness.orientdb.http_servers import ROOT_AUTHORIZATION, run_orientdb_server, run_web_server

_DATABASE = "small"
_TIMEOUT_S = 300
_LOAD_BATCH_RECORDS = 2_000
# Each of the first vertices has ten edges to others of them.
_LINKED_VERTICES = 100
# Until Java has compiled its code, OrientDB gets faster from round to round.
_WARM_UP_ROUNDS = 25


class RequestFailed(Exception):
    """A server has answered with an error."""


class HttpSqlServer:
    """One system. Its connection and its sessions stay open, as those of an application do."""

    def __init__(self, port: int, pids: Sequence[int]) -> None:
        self.port = port
        self.pids = pids
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=_TIMEOUT_S)
        self._cookies: dict[str, str] = {}

    def close(self) -> None:
        """Leave the connection and the sessions. The next request opens new ones."""
        self._cookies.clear()
        self._connection.close()

    def post(self, verb: str, database: str, rest: str, body: str) -> Any:
        """Send a request, and return its answer."""
        headers = dict(ROOT_AUTHORIZATION)
        if database in self._cookies:
            headers["Cookie"] = self._cookies[database]
        self._connection.request("POST", f"/{verb}/{database}{rest}", body.encode(), headers)
        # If a server sends its answer in several parts, a delayed ACK could add 40 ms to the latency.
        self._connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        response = self._connection.getresponse()
        content = response.read()
        if response.status != http.client.OK:
            raise RequestFailed(f"{body[:200]}: {response.status} {content[:500]!r}")
        if verb == "command" and (cookie := response.headers["Set-Cookie"]):
            self._cookies[database] = cookie.partition(";")[0]
        return json.loads(content)

    def run(self, database: str, statement: str) -> list[dict[str, Any]]:
        """Run a statement, and return its rows."""
        rows: list[dict[str, Any]] = self.post("command", database, "/sql/-/-1", statement)["result"]
        return rows

    def read_processor_s(self) -> float:
        """Return the processor time of all processes so far. Linux has a clock for each, in nanoseconds."""
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids)


class StatementKind(NamedTuple):
    """A row of the table. `build` returns the text for a running number and the number of records."""

    build: Callable[[int, int], str]
    # Statements in each round, if the database has 100,000 records.
    repeats: int


def _pick_id(number: int, records: int) -> int:
    return number * 7_919 % (records - 100)


KINDS = {
    "point": StatementKind(lambda n, size: f"SELECT name FROM P WHERE id = {_pick_id(n, size)}", 200),
    "range": StatementKind(
        lambda n, size: f"SELECT id FROM P WHERE id BETWEEN {_pick_id(n, size)} AND {_pick_id(n, size) + 99}", 200
    ),
    "order": StatementKind(lambda *_: "SELECT score FROM P ORDER BY score DESC LIMIT 10", 200),
    "hops": StatementKind(
        lambda n, *_: f"SELECT out('K').out('K').size() AS n FROM P WHERE id = {n % _LINKED_VERTICES}", 100
    ),
}


@contextmanager
def _run_servers(plan: Plan, directory: Path) -> Iterator[dict[str, HttpSqlServer]]:
    """Provide the servers by the name of their system. The first of their `pids` answers HTTP."""
    with ExitStack() as cleanup:
        cluster = cleanup.enter_context(Cluster(directory / "quiesce", stable_leader=False))
        port, web_pid = cleanup.enter_context(run_web_server(cluster, directory))
        servers = {"quiesce": HttpSqlServer(port, [web_pid, *(node.pid for node in cluster.nodes.values())])}
        if "orientdb" in plan.peers:
            port, pid = cleanup.enter_context(run_orientdb_server(directory / "orientdb", heap_mb=1_024))
            servers["orientdb"] = HttpSqlServer(port, [pid])
        for server in servers.values():
            cleanup.enter_context(closing(server))
        yield servers


async def measure(plan: Plan, directory: Path) -> Findings:
    """Run each kind of statement on both systems in turn, and check that they return the same rows."""
    findings = Findings()
    records = plan.small_records
    with _run_servers(plan, directory) as servers:
        for server in servers.values():
            _load_vertices(server, _DATABASE, records)
            _load_edges(server, _DATABASE)
        if "orientdb" in servers:
            _warm_up(servers["orientdb"], records)
        # The first round is not counted. It fills the caches.
        for round_number in range(plan.rounds + 1):
            for name, kind in KINDS.items():
                count = _count_statements(kind, records)
                numbers = range(round_number * count, (round_number + 1) * count)
                texts = [kind.build(number, records) for number in numbers]
                answers = []
                for system, server in servers.items():
                    profiles = plan.profiles if system == "quiesce" and round_number == plan.rounds else None
                    with profiled(server.pids[0], profiles / f"sql.{name}.profile" if profiles else None):
                        processor_ms, rows = _time_statements(server, _DATABASE, texts)
                    answers.append(rows)
                    if round_number:
                        findings.add(f"{system} {_DATABASE} {name}", processor_ms=processor_ms)
                if answers[0] != answers[-1]:
                    raise RuntimeError(f"the systems give different rows for: {texts[-1]}")
    return findings


def _count_statements(kind: StatementKind, records: int) -> int:
    """Return the statements of a kind in each round. A trial has fewer."""
    return max(1, kind.repeats * min(records + 10_000, 100_000) // 100_000)


def _warm_up(server: HttpSqlServer, records: int) -> None:
    """Repeat all kinds of statement, so that the peer is measured at its best."""
    for number in range(_WARM_UP_ROUNDS * _count_statements(KINDS["point"], records)):
        for kind in KINDS.values():
            server.run(_DATABASE, kind.build(number, records))


def _time_statements(server: HttpSqlServer, database: str, texts: Sequence[str]) -> tuple[float, object]:
    """Return the processor time of one statement in milliseconds, and the last answer in a comparable form."""
    # A server ends connections and sessions that were idle.
    server.close()
    server.run(database, "SELECT 1 AS one")
    began_s = server.read_processor_s()
    for text in texts:
        rows = server.run(database, text)
    processor_ms = (server.read_processor_s() - began_s) * 1_000 / len(texts)
    columns = (sorted(item for item in row.items() if item[0][0] != "@") for row in rows)
    return processor_ms, sorted(columns)


def _load_vertices(server: HttpSqlServer, database: str, records: int) -> None:
    """Create a database with the edge class K, and with indexed vertices of class P."""
    random = Random(1)
    server.close()
    server.post("database", database, "/plocal", "")
    for statement in (
        *("CREATE CLASS P EXTENDS V", "CREATE CLASS K EXTENDS E"),
        *(f"CREATE PROPERTY P.{name} INTEGER" for name in ("id", "score")),
        *("CREATE INDEX P.id UNIQUE", "CREATE INDEX P.score NOTUNIQUE"),
    ):
        server.run(database, statement)
    for first in range(0, records, _LOAD_BATCH_RECORDS):
        vertices = (
            {"@class": "P", "id": n, "score": random.randrange(10**6), "name": f"person {n}"}
            for n in range(first, min(records, first + _LOAD_BATCH_RECORDS))
        )
        operations = [{"type": "c", "record": vertex} for vertex in vertices]
        server.post("batch", database, "", json.dumps({"transaction": True, "operations": operations}))


def _load_edges(server: HttpSqlServer, database: str) -> None:
    random = Random(1)
    rows = server.run(database, f"SELECT @rid AS r, id FROM P WHERE id < {_LINKED_VERTICES} ORDER BY id")
    rids = [row["r"] for row in rows]
    for rid in rids:
        server.run(database, f"CREATE EDGE K FROM {rid} TO [{', '.join(random.sample(rids, 10))}]")
