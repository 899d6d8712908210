"""Runs the steps in both databases of the production fixture, and compares its backups, restores and standby."""

import contextlib
import itertools
import json
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from pathlib import Path
from random import Random
from typing import NamedTuple

from dev.harness.daemon import Daemon
from dev.harness.standby import read_newest_status, wait_for_indexes, wait_for_standby
from dev.harness.waiting import until
from quiesce import RID, Coordinator, Database, Record, create, errors
from quiesce.records.changes import ChangePosition, WatchToken
from tests.robustness.graphs.actions import EDGE_CLASSES, HUBS, MIN_VERTICES, ActionGenerator
from tests.robustness.graphs.model import (
    Action,
    Call,
    Changes,
    Edge,
    Graph,
    Outcome,
    Vertex,
    apply_changes,
    build_graph,
    find_new_versions,
    find_serial_order,
    is_whole,
    select_edges,
)
from tests.support.client.watch_example import load_watch_example
from tests.support.e2e.production import DATABASES, POLICY, Production, wait_for_site_archive
from tests.support.e2e.second_site import compute_content_id

_THREADS = 4
_ACTIONS_PER_STEP = 8
_STEPS_BETWEEN_EVENTS = 3
_SCRIPT_EDGES = 300
_WAIT_S = 60
_REFUSALS = (
    errors.UnknownRecord,
    errors.UnknownVertexKey,
    errors.StaleVersion,
    errors.EdgeFieldChanged,
    errors.VertexHasEdges,
)


class UndoCandidate(NamedTuple):
    """A write whose undo has no conflict. `inverse` takes it back, and `token` lies before it."""

    inverse: Changes
    token: WatchToken


class CheckedDatabase:
    """A database, its model, and the copy that a watch keeps. Each step ends with a comparison of all three."""

    def __init__(self, site: Production, database: Database, random: Random) -> None:
        self._site = site
        self._database = database
        self._random = random
        database.create_class("Member", extends="V", properties={"number": "INTEGER"})
        database.create_index("Member", ["number"], unique=True)
        for class_name in EDGE_CLASSES:
            database.create_class(class_name, extends="E")
        vertices = range(len(HUBS) + MIN_VERTICES)
        database.write([create({"number": number, "value": 0}, class_name="Member") for number in vertices])
        self._numbers = itertools.count(len(vertices))
        self._model: Graph = dict.fromkeys(vertices, Vertex(0))
        # The last stored state of each record, also after its deletion.
        self._records: dict[int, Record] = {}
        self._undo_candidates: list[UndoCandidate] = []
        self._watch = load_watch_example()(database)
        self._copy, self._copy_token = next(self._watch)
        self._token = self._copy_token
        self._check()

    def close(self) -> None:
        self._watch.close()

    def _log(self, text: str) -> None:
        # The line is one string with its end, so that the lines of threads do not mix.
        print(f"{time.strftime('%T')} {self._database.name}: {text}\n", end="")

    def _read_graph(self) -> Graph:
        """Return the stored graph, which must be whole, and must equal the copy of the watch."""
        scan = self._database.scan()
        records = {record.rid: record for record in scan}
        assert scan.watch_token
        self._token = scan.watch_token
        members = {rid: record for rid, record in records.items() if record.class_name in ("Member", *EDGE_CLASSES)}
        graph = build_graph(members)
        self._records |= {record["number"]: record for record in members.values()}
        while _list_contents(self._copy) != _list_contents(records):
            assert self._copy_token.position < self._token.position, "the watch has a wrong copy"
            self._copy, self._copy_token = next(self._watch)
        return graph

    def _check(self) -> None:
        differences = self._read_graph().items() ^ self._model.items()
        assert not differences, f"only in the database or only in the model: {differences}"

    def _change_model(self, changes: Changes, *, undoable_after: WatchToken | None = None) -> None:
        new_versions = find_new_versions(self._model, changes)

        def is_in_conflict(inverse: Changes) -> bool:
            # A later link is a conflict only at a vertex that the undo would delete.
            return any(number in (new_versions if old is None else changes) for number, old in inverse.items())

        self._undo_candidates = [write for write in self._undo_candidates if not is_in_conflict(write.inverse)]
        if changes and undoable_after:
            inverse = {number: self._model.get(number) for number in changes}
            self._undo_candidates.append(UndoCandidate(inverse, undoable_after))
        self._model = apply_changes(self._model, changes)

    def _create_generator(self) -> ActionGenerator:
        return ActionGenerator(self._database, self._model, self._records, self._random, self._numbers)

    def run_actions(self, fault: Callable[[], None] | None = None) -> None:
        """Run concurrent actions. The fault strikes when the first of them has ended."""
        self._log("concurrent actions")
        token = self._token
        actions = self._create_generator().generate(_ACTIONS_PER_STEP)
        with ThreadPoolExecutor(_THREADS) as threads:
            futures = [threads.submit(self._call, action, has_fault=fault is not None) for action in actions]
            if fault:
                wait(futures, return_when=FIRST_COMPLETED)
                fault()
        calls = [future.result() for future in futures]
        graph = self._read_graph()
        order = find_serial_order(self._model, calls, graph)
        assert order is not None, (
            f"no order explains the outcomes and the changes {graph.items() ^ self._model.items()}"
        )
        # Several orders may fit, so only writes whose changes are the same in all of them can be undone.
        # For example, either of two deleted vertices may have taken the edge between them.
        deleted_vertices = self._model.keys() - select_edges(self._model).keys() - graph.keys()
        for changes in order:
            is_alone = all(other is changes or changes.keys().isdisjoint(other) for other in order)
            self._change_model(changes, undoable_after=token if is_alone and len(deleted_vertices) < 2 else None)
        if any(call.outcome is Outcome.UNKNOWN for call in calls):
            self._undo_candidates.clear()

    def _call(self, action: Action, *, has_fault: bool) -> Call:
        began_s = time.monotonic()
        reason = ""
        try:
            outcome = Outcome.APPLIED if action.run() else Outcome.REFUSED
        except errors.QuiesceError as error:
            reason = error.reason
            if isinstance(error, _REFUSALS):
                outcome = Outcome.REFUSED
            elif has_fault and isinstance(error, errors.OutcomeUnknown):
                outcome = Outcome.UNKNOWN
            elif has_fault and isinstance(error, errors.Unavailable | errors.TransactionAborted):
                outcome = Outcome.ABORTED
            else:
                error.add_note(action.text)
                raise
        self._log(f"  {action.text}: {outcome.name} {reason}")
        return Call(action, outcome, began_s, time.monotonic())

    def kill_node(self) -> None:
        leader = self._site.leader()
        node = leader if self._random.random() < 0.7 else self._random.choice(self._site.followers())
        self._log(f"kill node {node}, while node {leader} leads")
        self.run_actions(fault=self._site.nodes[node].kill)
        self._site.start(self._site.nodes[node])
        self._site.wait_until_serving()
        self._site.wait_for_coordinator()

    def kill_client(self) -> None:
        """Kill a console that creates edges at a new vertex. The graph must contain a prefix of its script."""
        vertex = next(self._numbers)
        self._log(f"kill a client that links {vertex}")
        self._database.command(f"CREATE VERTEX Member SET number = {vertex}, value = 0")
        self._change_model({vertex: Vertex(0)})
        self._check()
        rid = self._records[vertex].rid
        edge = Edge(EDGE_CLASSES[0], vertex, HUBS[0], 0)
        numbers = list(itertools.islice(self._numbers, _SCRIPT_EDGES))
        generator = self._create_generator()
        with self._run_console([generator.format_create_edge(number, edge) for number in numbers]):
            until(lambda: self._database.get([rid])[rid].version > 3, _WAIT_S, "the console creates edges")
        graph = self._read_graph()
        prefix = numbers[: len(graph) - len(self._model)]
        assert graph == apply_changes(self._model, dict.fromkeys(prefix, edge)), "this is no prefix of the script"
        # The last write of the client may still arrive. Without its vertex, it must be refused.
        self._database.command(f"DELETE VERTEX {rid}")
        self._change_model({vertex: None})
        self._check()

    @contextlib.contextmanager
    def _run_console(self, statements: list[str]) -> Iterator[None]:
        script = self._site.operator / "edges.sql"
        script.write_text(";\n".join(statements))
        arguments = ["console", "--database", self._database.name, str(script)]
        console = Daemon(arguments, script.with_suffix(".log"), environment=self._site.environment)
        console.start()
        try:
            yield
        finally:
            console.kill()

    def undo(self) -> None:
        """Undo some earlier writes, while the hubs get more edges."""
        inverse: Changes = {}
        statement_ids: list[int] = []
        while not statement_ids:
            self.run_actions()
            for write in self._random.sample(self._undo_candidates, min(6, len(self._undo_candidates))):
                if is_whole(apply_changes(self._model, {**inverse, **write.inverse})):
                    inverse = {**inverse, **write.inverse}
                    statement_ids.append(self._find_statement(write))
        self._log(f"undo to {inverse}")
        generator = self._create_generator()
        edge = Edge(self._random.choice(EDGE_CLASSES), *HUBS, 0)
        with (
            Coordinator(self._site.coordinator_address, timeout=_WAIT_S, **self._site.credentials) as coordinator,
            ThreadPoolExecutor(1) as threads,
        ):
            job = coordinator.recoveries.undo(*statement_ids, database=self._database.name, allow_steps=True)
            undoing = threads.submit(job.wait)
            while not wait([undoing], 0.1).done:
                number = next(self._numbers)
                self._database.command(generator.format_create_edge(number, edge))
                self._change_model({number: edge})
            undoing.result()
        self._change_model(inverse)
        self._check()

    def _find_statement(self, write: UndoCandidate) -> int:
        """Return the id of the only statement since the token that has changed these records by more than links."""
        rids = {self._records[number].rid for number in write.inverse}
        for event in self._database.watch(after=write.token, progress=True):
            if rids == {changed.rid for changed in event.records if changed.action != "link"}:
                return event.statement_id
            if event.token.position >= self._token.position:
                break
        raise AssertionError(f"no event has exactly the records {rids}, and link changes for their neighbours")


def _list_contents(records: Mapping[RID, Record]) -> dict[RID, tuple[int, bytes]]:
    return {rid: (record.version, record.body) for rid, record in records.items()}


def run_scenario(site: Production, standby: Production, seed: int, round_count: int) -> None:
    """Run rounds that each have two undos, two kills, and a backup that is compared with a restore and the standby."""
    print(f"seed {seed}")
    random = Random(seed)
    with site.connect_application() as client, contextlib.ExitStack() as cleanup:
        databases = [CheckedDatabase(site, client.database(name), Random(f"{seed} {name}")) for name in DATABASES]
        for database in databases:
            cleanup.callback(database.close)
        for round_number in range(round_count):
            events = [database.undo for database in databases]
            events += [random.choice(databases).kill_node, random.choice(databases).kill_client]
            random.shuffle(events)
            for event in events:
                for database in databases * _STEPS_BETWEEN_EVENTS:
                    database.run_actions()
                event()
            _compare_content_ids(site, standby, databases, site.operator / f"restored-{round_number}")


def _compare_content_ids(
    site: Production, standby: Production, databases: list[CheckedDatabase], directory: Path
) -> None:
    """Take a backup, and compare it with the standby. After more writes, restore the position before the backup."""
    position = ChangePosition.from_message(read_newest_status(site).change_log.last)
    snapshot = site.run_json("backup", "--policy", POLICY)["snapshot"]
    content_id = snapshot["content_id"]

    wait_for_standby(site, standby)
    wait_for_indexes(standby)
    [host] = standby.hosts.values()
    host.daemons["node"].stop()
    assert compute_content_id(host.data) == content_id, "the standby differs from the backup"
    standby.start(host.daemons["node"])

    for database in databases:
        database.run_actions()
    wait_for_site_archive(site)
    options = ("--repository", site.repository, "--data", str(directory), "--nodes", "1", "--output", "json")
    output = site.run("restore", "--at", str(position), *options, QUIESCE_KEY_FILE=str(site.kit))
    assert json.loads(output.splitlines()[-1])["snapshot_id"] != snapshot["id"], "the restore has applied no changes"
    assert compute_content_id(directory / "node-1") == content_id, "the restore differs from the backup"
