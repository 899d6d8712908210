"""A small database of people, and writers that keep what was acknowledged to them."""

import random
import threading
from dataclasses import dataclass, field

from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.errors import OutcomeUnknown, QuiesceError
from quiesce.records import create, update
from quiesce.v1.databases_pb2 import ClassDefinition, IndexDefinition, IndexField, PropertyDefinition, SchemaChange

DATABASE = "people"
# Without a pause between their writes, writers would take most of the processor from what is tested.
_SHORT_PAUSE_S = 0.02
# For scenarios that run for minutes. Even one fast writer keeps a third of a processor busy in the daemons.
LONG_PAUSE_S = 0.25


def person(number: int, **more: object) -> dict[str, object]:
    return {"number": number, "name": f"Person {number}", **more}


def make_database(client: Client, people: int = 0, *, database: str = DATABASE) -> list[RID]:
    """Create the class Person with a unique index on `number`, and so many of them."""
    client.create_database(database)
    number = PropertyDefinition(name="number", type="INTEGER")
    fields = [IndexField(name="number", key_type="INTEGER", by=IndexField.BY_VALUE)]
    unique = IndexDefinition(
        name="Person.number", type="UNIQUE", class_name="Person", fields=fields, maintained=True, algorithm="CELL_BTREE"
    )
    client.raw.alter_schema(
        database,
        [
            SchemaChange(create_class=ClassDefinition(name="Person", properties=[number])),
            SchemaChange(create_index=unique),
        ],
    )
    return write_people(client, people, database=database)


def write_people(client: Client, count: int, *, database: str = DATABASE) -> list[RID]:
    """Create so many people, numbered from 0."""
    made: list[RID] = []
    for first in range(0, count, 500):
        numbers = range(first, min(first + 500, count))
        answer = client.database(database).write([create(person(n), class_name="Person") for n in numbers])
        made += [record.rid for record in answer]
    return made


def contents(client: Client, database: str = DATABASE, *, stale: bool = False) -> dict[RID, tuple[int, bytes]]:
    """Return every record of a database, as (version, body)."""
    return {record.rid: (record.version, record.body) for record in client.database(database).scan(stale=stale)}


@dataclass(eq=False)
class Writer(threading.Thread):
    """Writes one person after another until `ended` is set. Each has its own number."""

    client: Client
    first: int
    pause_s: float = _SHORT_PAUSE_S
    acknowledged: dict[int, RID] = field(default_factory=dict)
    changed: dict[RID, int] = field(default_factory=dict)
    failures: list[QuiesceError] = field(default_factory=list)

    def __post_init__(self) -> None:
        super().__init__(daemon=True)
        self.ended = threading.Event()
        self._random = random.Random(self.first)

    def run(self) -> None:
        number = self.first
        while not self.ended.is_set():
            try:
                rid = self.client.database(DATABASE).write([create(person(number), class_name="Person")])[0].rid
                self.acknowledged[number] = rid
                if self._random.random() < 0.5:
                    version = (
                        self.client.database(DATABASE)
                        .write([update(rid, {"@class": "Person", **person(number, seen=True)})])[0]
                        .version
                    )
                    self.changed[rid] = version
            except OutcomeUnknown:
                pass
            except QuiesceError as error:
                self.failures.append(error)
            number += 1
            self.ended.wait(self.pause_s)

    def end(self) -> None:
        self.ended.set()
        self.join(60)
        assert not self.is_alive(), "the writer hangs"

    def check(self, found: dict[RID, tuple[int, bytes]]) -> None:
        """Check that no acknowledged write is lost."""
        for number, rid in self.acknowledged.items():
            assert rid in found, f"person {number}, acknowledged as {rid}, is lost"
            version, body = found[rid]
            assert f'"number":{number},'.encode() in body.replace(b" ", b"")
            assert version >= self.changed.get(rid, 1), f"a change of {rid} is lost"


def hammer(client: Client, count: int = 4, pause_s: float = _SHORT_PAUSE_S) -> list[Writer]:
    """Start writers."""
    writers = [Writer(client, first=1_000_000 * (n + 1), pause_s=pause_s) for n in range(count)]
    for writer in writers:
        writer.start()
    return writers


def advanced(writers: list[Writer], by: int = 10) -> None:
    """Wait until every writer has got so many more answers."""
    goals = [len(writer.acknowledged) + by for writer in writers]

    def further() -> bool:
        return all(len(writer.acknowledged) >= goal for writer, goal in zip(writers, goals, strict=True))

    until(further, 60, "writes are acknowledged")


def check_all(writers: list[Writer], found: dict[RID, tuple[int, bytes]]) -> None:
    """Check that no acknowledged write is lost, and that none was applied twice."""
    numbers = [body for _, body in found.values() if b'"Person' in body]
    assert len(numbers) == len({_number(body) for body in numbers}), "a write was applied twice"
    for writer in writers:
        assert writer.acknowledged, "the writer was never answered: the test shows nothing"
        writer.check(found)


def _number(body: bytes) -> bytes:
    return body.split(b'"number":')[1].split(b",")[0]
