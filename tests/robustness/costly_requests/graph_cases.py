"""Cases in which the node edits vertices. The request is small, and the work depends on the stored records."""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, ClassVar

from quiesce.internal.v1.peer_pb2 import Command
from quiesce.limits import BATCH_OPERATIONS, RECORD_BYTES
from quiesce.v1 import databases_pb2 as db
from quiesce.v1.records_pb2 import Operation
from tests.support.nodes import entries

_VERTICES = 6
_EDGES = 7
_MAX_STORED_BYTES = 48 << 20
_FILL_BYTES = 100_000
# Leaves space for new links.
_LARGEST = RECORD_BYTES - 300_000


def _join(pattern: str, count: int) -> str:
    return ",".join(map(pattern.format, range(max(count, 1))))


# The fields of a vertex, by their approximate size.
_CONTENTS: dict[str, Callable[[int], str]] = {
    "links": lambda size: '"out_":[{}],"@fieldTypes":"out_=g"'.format(_join('"#7:{}"', size // 12)),
    "escaped links": lambda size: '"out_":[{}],"@fieldTypes":"out_=g"'.format(_join(r'"\u00237:{}"', size // 17)),
    "repeated links": lambda size: '"out_":[{}],"@fieldTypes":"out_=g"'.format(_join('"#7:0",null', size // 12)),
    "fields": lambda size: _join('"in_{:x}":0', size // 13),
    "bags": lambda size: '{},"@fieldTypes":"{}"'.format(
        _join('"in_{:x}":[]', size // 25), _join("in_{:x}=g", size // 25)
    ),
    "single links": lambda size: '{},"@fieldTypes":"{}"'.format(
        _join('"out_{:x}":"#7:0"', size // 31), _join("out_{:x}=x", size // 31)
    ),
    "types": lambda size: '"in_x":0,"@fieldTypes":"{}"'.format(_join("=", size // 2)),
}
_CHOICES: dict[str, tuple[Any, ...]] = {
    "command": (
        "create edge",
        "edge by key",
        "move edge",
        "delete edge",
        "unlink",
        "update vertex",
        "delete vertex",
        "delete with edges",
        "compare vertex",
    ),
    "content": tuple(_CONTENTS),
    "size": (1, 1_000, 16_000, 120_000, 240_000, 500_000, _LARGEST),
    "vertices": (1, 2, 4, 100, 2 * BATCH_OPERATIONS),
    "operations": (1, 2, 100, BATCH_OPERATIONS),
    "rule": ("none", "bounds", "index"),
}


@dataclass(frozen=True)
class GraphCase:
    """One measurement. Edge n connects the vertices 2n and 2n + 1, modulo the number of vertices."""

    group: ClassVar[str] = "graph writes"

    command: str
    content: str = "links"
    size: int = 1
    vertices: int = 2 * BATCH_OPERATIONS
    operations: int = BATCH_OPERATIONS
    # What the schema says about the edge field `out_`.
    rule: str = "none"

    def mutate(self, rng: random.Random, count: int) -> GraphCase:
        """Return the case with other values for up to `count` parameters."""
        names = rng.sample(sorted(_CHOICES), min(count, len(_CHOICES)))
        return replace(self, **{name: rng.choice(_CHOICES[name]) for name in names}).fit()

    def fit(self) -> GraphCase:
        """Return the case without vertices that no operation uses, or that take too long to store."""
        return replace(self, vertices=min(self.vertices, 4 * self.operations, _MAX_STORED_BYTES // self.size))

    def prepare(self) -> Iterator[Command]:
        """Yield the commands before the measured one. They import the graph, which need not be whole."""
        yield entries.new_database(importing=True)
        declared = db.PropertyDefinition(name="out_", type="LINKLIST", max="9999999")
        yield entries.alter(
            db.SchemaChange(create_cluster=db.RecordCluster(id=_VERTICES, name="v")),
            db.SchemaChange(create_cluster=db.RecordCluster(id=_EDGES, name="e")),
            entries.new_class("V", cluster_ids=[_VERTICES], properties=[] if self.rule == "none" else [declared]),
            entries.new_class("E", cluster_ids=[_EDGES]),
        )
        if self.command == "edge by key":
            yield entries.alter(entries.new_index("V", "k"))
        if self.rule == "index":
            yield entries.alter(entries.new_index("V", "out_", kind="NOTUNIQUE", fields=[db.IndexField(name="out_")]))
        content = _CONTENTS[self.content](self.size)
        records = [
            (number, 1, f'{{"@class":"V","k":"{number}",{content}}}'.encode()) for number in range(self.vertices)
        ]
        step = max(_FILL_BYTES // len(records[0][2]), 1)
        for start in range(0, self.vertices, step):
            yield entries.write(entries.fill(_VERTICES, *records[start : start + step]))
        edges = ((number, 1, entries.body("E", **self._build_ends(number))) for number in range(self.operations))
        yield entries.write(entries.fill(_EDGES, *edges))
        yield entries.command(publish_database={"name": "people"})

    def build_command(self) -> Command:
        """Return the measured command."""
        if self.command == "unlink":
            links = [{"cluster": _VERTICES, "position": number} for number in range(3 * self.operations)]
            return entries.write(Operation(unlink={"cluster": _VERTICES, "links": links}))
        return entries.write(*map(self._build_operation, range(self.operations)))

    def _build_ends(self, edge: int) -> dict[str, str]:
        return {end: f"#{_VERTICES}:{(2 * edge + side) % self.vertices}" for side, end in enumerate(("out", "in"))}

    def _build_operation(self, number: int) -> Operation:
        match self.command:
            case "create edge":
                return entries.create("E", **self._build_ends(number))
            case "move edge":
                return entries.update(_EDGES, number, entries.body("E", **self._build_ends(number + 1)))
            case "delete edge":
                return entries.delete(_EDGES, number)
            case "update vertex":
                return entries.update(_VERTICES, number % self.vertices, entries.body("V"))
            case "delete vertex":
                return entries.delete(_VERTICES, number)
            case "delete with edges":
                return Operation(delete={"cluster": _VERTICES, "position": number, "with_edges": True})
            case "compare vertex":
                operation = entries.update(_VERTICES, number, entries.body("V"), version=2)
                operation.update.expected_body = entries.body("V", k=str(number))
                return operation
        operation = entries.create("E")
        for side, vertex_key in enumerate((operation.create.out_key, operation.create.in_key)):
            vertex_key.index_name = "V.k"
            vertex_key.key = b'["%d"]' % ((2 * number + side) % self.vertices)
        return operation


KNOWN_GRAPH_CASES = (
    GraphCase("create edge"),
    GraphCase("edge by key"),
    GraphCase("move edge", rule="index"),
    GraphCase("create edge", size=_LARGEST),
    GraphCase("create edge", "fields", 120_000),
    GraphCase("create edge", "types", _LARGEST),
    GraphCase("move edge", size=_LARGEST, operations=1, rule="bounds"),
    GraphCase("move edge", size=500_000, operations=1, rule="index"),
    GraphCase("move edge", "single links", 240_000),
    GraphCase("delete edge", "repeated links", _LARGEST),
    GraphCase("delete with edges", size=120_000, vertices=1),
    GraphCase("compare vertex", "bags", 240_000),
    GraphCase("unlink"),
    GraphCase("unlink", "escaped links", _LARGEST, operations=2),
    GraphCase("update vertex", "bags", 240_000, vertices=1),
    GraphCase("delete vertex", "single links", 240_000, operations=100),
)
