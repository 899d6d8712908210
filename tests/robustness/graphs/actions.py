"""Random calls through SQL and the record API, each with its effect on the model."""

from collections.abc import Iterator, Mapping
from functools import partial
from random import Random

from quiesce import RID, Database, Key, Record, create, create_edge, delete, update
from quiesce.v1.records_pb2 import Operation
from tests.robustness.graphs.model import Action, Changes, Edge, Graph, Vertex, select_edges

EDGE_CLASSES = ("Follows", "Likes")
# These vertices get most of the edges, and are never deleted.
HUBS = (0, 1)
MIN_VERTICES = 6
MIN_EDGES = 6


class ActionGenerator:
    """Generates the actions of one step. They all rely on the records from before the step, so some will be refused.

    `numbers` gives the numbers of new records, and a different value for each update.
    """

    def __init__(
        self, database: Database, graph: Graph, records: Mapping[int, Record], random: Random, numbers: Iterator[int]
    ) -> None:
        self._database = database
        self._records = records
        self._random = random
        self._numbers = numbers
        self._edges = select_edges(graph)
        self._small_vertices = sorted(graph.keys() - self._edges.keys() - set(HUBS))
        # With few records to choose from, the actions of a step often meet.
        self._contended_vertices = random.sample(self._small_vertices, min(2, len(self._small_vertices)))
        self._contended_edges = random.sample(sorted(self._edges), min(3, len(self._edges)))

    def generate(self, count: int) -> list[Action]:
        kinds = [self.create_edge_in_sql, self.create_edge, self.load_in_bulk, self.create_vertex_in_transaction]
        kinds += [self.replace_vertex, self.replace_vertex_by_copy, self.change_vertex, self.update_vertex_in_sql]
        if len(self._edges) >= MIN_EDGES:
            kinds += [self.delete_edge, self.update_edge, self.move_edge, self.replace_edge_in_transaction]
        if len(self._small_vertices) >= MIN_VERTICES:
            kinds += [self.delete_vertex_in_sql, self.delete_vertex]
        return [kind() for kind in self._random.choices(kinds, k=count)]

    def _choose_vertex(self) -> int:
        return self._random.choice([*HUBS, *self._contended_vertices])

    def _draw_edge(self) -> Edge:
        return Edge(self._random.choice(EDGE_CLASSES), self._choose_vertex(), self._choose_vertex(), 0)

    def _get_rid(self, number: int) -> RID:
        """A vertex that the action itself creates has a temporary id."""
        return self._records[number].rid if number in self._records else RID(-1, -number)

    def format_create_edge(self, number: int, edge: Edge) -> str:
        ends = f"FROM {self._get_rid(edge.source)} TO {self._get_rid(edge.target)}"
        return f"CREATE EDGE {edge.class_name} {ends} SET number = {number}, value = {edge.value}"

    def _build_edge_operation(self, number: int, edge: Edge) -> Operation:
        fields = {"number": number, "value": edge.value}
        if self._random.random() < 0.2:
            ends = {"out": self._get_rid(edge.source), "in": self._get_rid(edge.target)}
            return create(fields | ends, class_name=edge.class_name)
        return create_edge(self._draw_end(edge.source), self._draw_end(edge.target), fields, class_name=edge.class_name)

    def _draw_end(self, number: int) -> RID | Key:
        return Key("Member.number", number) if self._random.random() < 0.5 else self._get_rid(number)

    def _run_sql(self, sql: str) -> object:
        return self._database.command(sql).count

    def _write(self, *operations: Operation) -> bool:
        self._database.write(list(operations))
        return True

    def create_edge_in_sql(self) -> Action:
        number = next(self._numbers)
        edge = self._draw_edge()
        sql = self.format_create_edge(number, edge)
        return Action(f"{sql}: {edge}", partial(self._run_sql, sql), lambda _: {number: edge})

    def create_edge(self) -> Action:
        number = next(self._numbers)
        edge = self._draw_edge()
        run = partial(self._write, self._build_edge_operation(number, edge))
        return Action(f"create {number}: {edge}", run, lambda _: {number: edge})

    def load_in_bulk(self) -> Action:
        vertex = next(self._numbers)
        edges = {next(self._numbers): self._draw_edge() for _ in range(self._random.randrange(6))}
        edges[next(self._numbers)] = self._draw_edge()._replace(source=vertex)
        edges[next(self._numbers)] = self._draw_edge()._replace(target=vertex)
        operations = [create({"number": vertex, "value": 0}, class_name="Member", temporary_id=self._get_rid(vertex))]
        operations += [self._build_edge_operation(number, edge) for number, edge in edges.items()]
        changes: Changes = {vertex: Vertex(0), **edges}
        return Action(f"load {changes}", partial(self._write, *operations), lambda _: changes)

    def delete_edge(self) -> Action:
        number = self._random.choice(self._contended_edges)
        rid = self._get_rid(number)
        if self._random.random() < 0.5:
            return Action(f"delete {number}", partial(self._write, delete(rid)), lambda _: {number: None}, [number])
        sql = f"DELETE EDGE {rid}"
        return Action(f"{sql}: {number}", partial(self._run_sql, sql), lambda _: {number: None}, [number])

    def update_edge(self) -> Action:
        """The new fields omit both ends."""
        number = self._random.choice(self._contended_edges)
        value = next(self._numbers)
        fields = {"@class": self._edges[number].class_name, "number": number, "value": value}
        return Action(
            f"update {number} to {value}",
            partial(self._write, update(self._get_rid(number), fields)),
            lambda graph: {number: graph[number]._replace(value=value)},
            [number],
        )

    def move_edge(self) -> Action:
        number = self._random.choice(self._contended_edges)
        edge = self._draw_edge()._replace(class_name=self._edges[number].class_name, value=next(self._numbers))
        fields = {"value": edge.value, "out": self._get_rid(edge.source), "in": self._get_rid(edge.target)}
        run = partial(self._write, update(self._get_rid(number), self._records[number].document() | fields))
        return Action(f"move {number}: {edge}", run, lambda _: {number: edge}, [number])

    def replace_vertex(self) -> Action:
        """The new fields omit the edges, and the same write adds an edge."""
        number = next(self._numbers)
        edge = self._draw_edge()
        record = self._records[edge.source]
        checks_version = self._random.random() < 0.5
        fields = {"@class": "Member", "number": edge.source, "value": number}
        operations = [
            update(record.rid, fields, expected_version=record.version if checks_version else None),
            self._build_edge_operation(number, edge),
        ]
        self._random.shuffle(operations)
        changes: Changes = {edge.source: Vertex(number), number: edge}
        return Action(
            f"replace and link {changes}, {checks_version=}",
            partial(self._write, *operations),
            lambda _: changes,
            [edge.source],
            stale_copy=edge.source if checks_version else None,
            checks_version=checks_version,
        )

    def replace_vertex_by_copy(self) -> Action:
        """The new fields list the edges from before the step."""
        number = self._choose_vertex()
        value = next(self._numbers)
        record = self._records[number]
        checks_version = self._random.random() < 0.3
        version = record.version if checks_version else None
        return Action(
            f"replace {number} by a copy with {value}, {checks_version=}",
            partial(self._write, update(record.rid, {**record, "value": value}, expected_version=version)),
            lambda _: {number: Vertex(value)},
            [number],
            stale_copy=number,
            checks_version=checks_version,
        )

    def change_vertex(self) -> Action:
        number = self._choose_vertex()
        value = next(self._numbers)
        run = partial(self._database.change, self._get_rid(number), lambda _: {"number": number, "value": value})
        return Action(f"change {number} to {value}", run, lambda _: {number: Vertex(value)}, [number])

    def update_vertex_in_sql(self) -> Action:
        number = self._choose_vertex()
        value = next(self._numbers)
        clause = self._random.choice([f"SET value = {value}", f'CONTENT {{"number": {number}, "value": {value}}}'])
        sql = f"UPDATE Member {clause} WHERE number = {number}"
        return Action(sql, partial(self._run_sql, sql), lambda _: {number: Vertex(value)}, [number])

    def delete_vertex_in_sql(self) -> Action:
        number = self._random.choice(self._contended_vertices)
        sql = f"DELETE VERTEX Member WHERE number = {number}"
        return Action(sql, partial(self._run_sql, sql), partial(_delete_with_edges, number), [number])

    def delete_vertex(self) -> Action:
        """Delete only the vertex, or also the edges that it had before the step."""
        vertex = self._random.choice(self._contended_vertices)
        changes = _delete_with_edges(vertex, self._edges) if self._random.random() < 0.5 else {vertex: None}
        run = partial(self._write, *(delete(self._get_rid(number)) for number in changes))
        return Action(f"delete {list(changes)}", run, lambda _: changes, list(changes))

    def create_vertex_in_transaction(self) -> Action:
        """It is not retried, because it must not conflict with other edges at the same vertex."""
        vertex = next(self._numbers)
        number = next(self._numbers)
        edge = self._draw_edge()._replace(source=vertex)

        def run() -> bool:
            with self._database.transaction() as transaction:
                [source] = transaction.command(f"CREATE VERTEX Member SET number = {vertex}, value = 0").records
                sql = f"CREATE EDGE {edge.class_name} FROM ? TO ? SET number = {number}, value = 0"
                transaction.command(sql, [source.rid, self._get_rid(edge.target)])
            return True

        changes: Changes = {vertex: Vertex(0), number: edge}
        return Action(f"transaction {changes}", run, lambda _: changes)

    def replace_edge_in_transaction(self) -> Action:
        old = self._random.choice(self._contended_edges)
        new = next(self._numbers)
        edge = self._draw_edge()
        operation = self._build_edge_operation(new, edge)

        def run() -> bool:
            with self._database.transaction() as transaction:
                if not transaction.command(f"DELETE EDGE {self._get_rid(old)}").count:
                    return False
                transaction.write([operation])
            return True

        changes = {old: None, new: edge}
        return Action(f"transaction {changes}", run, lambda _: changes, [old], stale_copy=old)


def _delete_with_edges(vertex: int, graph: Graph) -> Changes:
    edges = [number for number, edge in select_edges(graph).items() if vertex in (edge.source, edge.target)]
    return dict.fromkeys([*edges, vertex])
