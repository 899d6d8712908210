"""Edges at popular vertices, bulk loading, and scans: three nodes, and OrientDB's server.

Scans go through HTTP in both systems, as in `sql_statements.py`. For edges, Quiesce uses its Python client. The fixed
cost of `quiesce web` would make a large vertex look more like a small one than it is.
"""

# ruff: noqa: S608

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence, Sized
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from random import Random

from dev.benchmarks.estimates import Estimate
from dev.benchmarks.measure import OPERATION_TIMEOUT_S, Findings, Plan, Run
from dev.benchmarks.sql_statements import HttpSqlServer, RequestFailed, load_vertices, run_servers, time_statements
from dev.harness.archiving import turn_on
from dev.harness.cluster import Cluster
from dev.harness.standby import read_newest_status
from quiesce import RID, Database, Key, QuiesceError, create, create_edge
from quiesce.v1.records_pb2 import Operation

SCANS = {
    "scan": "SELECT count(*) AS n FROM P WHERE x = 5",
    "group": "SELECT g, count(*) AS n, sum(x) AS total FROM P GROUP BY g",
}
THREADS = 16
WRITER_COUNTS = (32, 64)
FIRST_NEIGHBOURS = 20
_DATABASE = "graph"
_EDGES_PER_STATEMENT = 500
_RECORDS_PER_WRITE = 1_000
EDGES_PER_SOURCE = 10
# A round of a bulk load takes only seconds, so one flush of the store can distort it.
_BULK_ROUNDS_FACTOR = 2
_STATEMENTS_PER_ROUND = 30
# Above 40 edges, OrientDB keeps the links of a vertex in a tree, where concurrent writers do not conflict.
_TREE_EDGES = 50
# 20 MB for 10,000 edges.
_CHANGE_LOG_GOAL_BYTES_PER_EDGE = 2_000
# These rounds are not counted. They fill the caches, and let Java compile OrientDB's code.
_WARM_UP_ROUNDS = {"quiesce": 1, "orientdb": 8}

# Runs a statement, and returns its rows.
Execute = Callable[[str], Sized]


class Graph:
    """The graph in one system. `connect` opens a connection for one thread."""

    def __init__(self, connect: Callable[[], AbstractContextManager[Execute]], rids: Sequence[str], plan: Plan) -> None:
        self._connect = connect
        self._plan = plan
        self._sources = itertools.cycle(rids)
        # The targets come from the other end of the list, so they have no edges yet.
        self._targets = itertools.cycle(reversed(rids))
        self._hub = self._build_hub(plan.hub_edges)
        self._many_neighbours = self._build_hub(plan.hub_neighbours)
        self._few_neighbours = self._build_hub(FIRST_NEIGHBOURS)

    def _build_hub(self, edge_count: int) -> str:
        hub = next(self._targets)
        with self._connect() as execute:
            for first in range(0, edge_count, _EDGES_PER_STATEMENT):
                sources = itertools.islice(self._sources, min(_EDGES_PER_STATEMENT, edge_count - first))
                execute(f"CREATE EDGE K FROM [{', '.join(sources)}] TO {hub}")
        return hub

    def _build_statements(self, count: int, target: str | None = None) -> list[str]:
        """Return statements that create one edge each. Without `target`, each edge goes to a different vertex."""
        return [f"CREATE EDGE K FROM {next(self._sources)} TO {target or next(self._targets)}" for _ in range(count)]

    def measure_round(self) -> dict[str, float]:
        """Return the latencies and the rates of one round."""
        edge_count = self._plan.concurrent_edges
        return {
            "first_edge_ms": self._time_statements(self._build_statements(_STATEMENTS_PER_ROUND), row_count=1),
            "hub_edge_ms": self._time_statements(self._build_statements(_STATEMENTS_PER_ROUND, self._hub), row_count=1),
            "few_neighbours_ms": self._time_first_neighbours(self._few_neighbours),
            "many_neighbours_ms": self._time_first_neighbours(self._many_neighbours),
            "different_vertices_rate": self._run_concurrently(self._build_statements(edge_count), THREADS).rate,
            "one_vertex_rate": self.add_edges_to_one_vertex(edge_count, THREADS).rate,
        }

    def _time_first_neighbours(self, vertex: str) -> float:
        query = f"SELECT expand(in('K')) FROM {vertex} LIMIT {FIRST_NEIGHBOURS}"
        return self._time_statements([query] * _STATEMENTS_PER_ROUND, row_count=FIRST_NEIGHBOURS)

    def _time_statements(self, statements: Sequence[str], *, row_count: int) -> float:
        """Run statements one at a time, and return their mean latency in milliseconds."""
        with self._connect() as execute:
            began_s = time.perf_counter()
            for statement in statements:
                if len(execute(statement)) != row_count:
                    raise RuntimeError(f"expected {row_count} rows from: {statement}")
            return (time.perf_counter() - began_s) * 1_000 / len(statements)

    def add_edges_to_one_vertex(self, edge_count: int, thread_count: int) -> Run:
        """Add single edges to a small vertex. The amount of the result counts those that succeeded."""
        return self._run_concurrently(self._build_statements(edge_count, self._build_hub(_TREE_EDGES)), thread_count)

    def _run_concurrently(self, statements: Sequence[str], thread_count: int) -> Run:
        # The clock starts when all threads have logged in.
        start_times: list[float] = []
        connected = threading.Barrier(thread_count, lambda: start_times.append(time.perf_counter()))

        def run_share(thread: int) -> int:
            succeeded = 0
            with self._connect() as execute:
                connected.wait(OPERATION_TIMEOUT_S)
                for statement in statements[thread::thread_count]:
                    with suppress(QuiesceError, RequestFailed):
                        succeeded += len(execute(statement))
            return succeeded

        with ThreadPoolExecutor(thread_count) as threads:
            succeeded = sum(threads.map(run_share, range(thread_count)))
        return Run(time.perf_counter() - start_times[0], succeeded)


def _connect_client(database: Database) -> AbstractContextManager[Execute]:
    """All threads share one client, as the guide recommends."""

    def execute(statement: str) -> Sized:
        if statement.startswith("SELECT"):
            return list(database.query(statement))
        return database.command(statement).records

    return nullcontext(execute)


@contextmanager
def _connect_http(server: HttpSqlServer) -> Iterator[Execute]:
    with closing(HttpSqlServer(server.port, server.pids)) as connection:
        connection.run(_DATABASE, "SELECT 1 AS one")
        yield partial(connection.run, _DATABASE)


async def measure(plan: Plan, directory: Path) -> Findings:
    """Load the same vertices into both systems, scan them, and then add edges."""
    findings = Findings()
    with run_servers(plan, directory) as (cluster, servers), cluster.client(timeout_s=OPERATION_TIMEOUT_S) as client:
        for server in servers.values():
            load_vertices(server, _DATABASE, plan.small_records)
        _measure_scans(servers, plan, findings)

        database = client.database(_DATABASE)
        rids = [record.rid for record in database.scan(class_name="P")]
        graphs = {"quiesce": Graph(partial(_connect_client, database), rids, plan)}
        if orientdb := servers.get("orientdb"):
            # OrientDB may have dropped the connection, because it was idle during our scan.
            orientdb.close()
            orientdb_rids = [row["r"] for row in orientdb.run(_DATABASE, "SELECT @rid AS r FROM P")]
            graphs["orientdb"] = Graph(partial(_connect_http, orientdb), orientdb_rids, plan)
        _measure_edges(graphs, plan, findings)
        _measure_failures(graphs, plan, findings)
        await asyncio.to_thread(turn_on, cluster)
        _measure_change_log(cluster, graphs["quiesce"], plan, findings)
    return findings


def _measure_scans(servers: dict[str, HttpSqlServer], plan: Plan, findings: Findings) -> None:
    for system, server in servers.items():
        time_statements(server, _DATABASE, list(SCANS.values()) * _WARM_UP_ROUNDS[system])
    for _ in range(plan.rounds):
        for name, query in SCANS.items():
            answers = []
            for system, server in servers.items():
                processor_ms, rows = time_statements(server, _DATABASE, [query])
                findings.add(f"{system} {name}", processor_ms=processor_ms)
                answers.append(rows)
            if answers[0] != answers[-1]:
                raise RuntimeError(f"the systems give different rows for: {query}")


def _measure_edges(graphs: dict[str, Graph], plan: Plan, findings: Findings) -> None:
    for system, graph in graphs.items():
        for _ in range(_WARM_UP_ROUNDS[system]):
            graph.measure_round()
    for _ in range(plan.rounds):
        for system, graph in graphs.items():
            findings.add(system, **graph.measure_round())


def _measure_failures(graphs: dict[str, Graph], plan: Plan, findings: Findings) -> None:
    sent = plan.concurrent_edges * plan.long_rounds
    for writer_count in WRITER_COUNTS:
        ours = f"quiesce {writer_count} writers created_edges"
        findings.add(f"{writer_count} writers", sent_edges=sent)
        for system, graph in graphs.items():
            created = graph.add_edges_to_one_vertex(sent, writer_count).amount
            findings.add(f"{system} {writer_count} writers", created_edges=created)
        _add_exact_ratio(findings, ours, f"{writer_count} writers sent_edges")
        if "orientdb" in graphs:
            _add_exact_ratio(findings, ours, f"orientdb {writer_count} writers created_edges")


async def measure_bulk_loads(plan: Plan, directory: Path) -> Findings:
    """Load edges between small vertices, and plain records that have the same fields as these edges."""
    findings = Findings()
    with Cluster(directory / "quiesce") as cluster, cluster.client(timeout_s=OPERATION_TIMEOUT_S) as client:
        database = client.create_database(_DATABASE)
        database.create_class("P", extends="V", properties={"id": "INTEGER"})
        database.create_index("P", ["id"], unique=True)
        database.create_class("K", extends="E")
        rids: list[RID] = []
        for first in range(0, plan.small_records, _RECORDS_PER_WRITE):
            numbers = range(first, first + _RECORDS_PER_WRITE)
            vertices = [create({"id": number, "name": f"Person {number}"}, class_name="P") for number in numbers]
            rids += [vertex.rid for vertex in database.write(vertices)]
        _time_bulk_loads(database, rids, plan, findings)
    return findings


def _choose_ends(random: Random, vertex_count: int, edge_count: int, edges_per_source: int) -> list[tuple[int, int]]:
    """Return the numbers of the source and the target of each edge. Edges with the same source are adjacent."""
    sources = random.choices(range(vertex_count), k=edge_count // edges_per_source)
    return [(source, random.randrange(vertex_count)) for source in sources for _ in range(edges_per_source)]


def _time_bulk_loads(database: Database, rids: Sequence[RID], plan: Plan, findings: Findings) -> None:
    database.create_class("Plain")
    builders: dict[str, Callable[[int, int], Operation]] = {
        "records": lambda source, target: create({"out": rids[source], "in": rids[target]}, class_name="Plain"),
        "edges by id": lambda source, target: create_edge(rids[source], rids[target], class_name="K"),
        "edges by key": lambda source, target: create_edge(Key("P.id", source), Key("P.id", target), class_name="K"),
    }
    random = Random(1)
    # Random order is the worst case, because nearly every edge then rewrites two vertices of its own.
    orders = {"grouped": EDGES_PER_SOURCE, "random": 1}
    for _ in range(plan.rounds * _BULK_ROUNDS_FACTOR):
        for order, name in itertools.product(orders, builders):
            build_operation = builders[name]
            pairs = _choose_ends(random, len(rids), plan.bulk_edges, orders[order])
            began_s = time.perf_counter()
            for first in range(0, len(pairs), _RECORDS_PER_WRITE):
                database.write([build_operation(*pair) for pair in pairs[first : first + _RECORDS_PER_WRITE]])
            findings.add(f"{order} {name}", rate=len(pairs) / (time.perf_counter() - began_s))


def _measure_change_log(cluster: Cluster, graph: Graph, plan: Plan, findings: Findings) -> None:
    before_bytes = read_newest_status(cluster).change_log.bytes
    created = graph.add_edges_to_one_vertex(plan.logged_edges, THREADS).amount
    findings.add(
        "change log",
        added_bytes=read_newest_status(cluster).change_log.bytes - before_bytes,
        goal_bytes=plan.logged_edges * _CHANGE_LOG_GOAL_BYTES_PER_EDGE,
        failed=plan.logged_edges - created,
    )
    _add_exact_ratio(findings, "change log added_bytes", "change log goal_bytes")


def _add_exact_ratio(findings: Findings, numerator: str, denominator: str) -> None:
    """Compare two counts of a single run. They are not estimates, so a single failure misses a goal of none."""
    ratio = findings.samples[numerator][0] / findings.samples[denominator][0]
    findings.ratios[f"{numerator} / {denominator}"] = Estimate(ratio, (ratio, ratio))
