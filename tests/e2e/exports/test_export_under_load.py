"""P2: an export under full write load contains exactly the store at its log index, and delays no client."""

import json
import random
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.errors import QuiesceError
from quiesce.records import create, delete, update
from quiesce.v1.databases_pb2 import ClassDefinition, SchemaChange
from quiesce_core.orientdb import ExportReader

WRITERS = 4
EXPORTS = 2
BATCH = 20
RESTING = 10_000


@dataclass
class Change:
    """An acknowledged change: the log index, and the new value of the record, or None if it was deleted."""

    index: int
    value: int | None


@dataclass(eq=False)
class Writer(threading.Thread):
    """Continuously creates, updates and deletes records in batches, and remembers each acknowledged change."""

    client: Client
    seed: int
    history: dict[RID, list[Change]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    answers: int = 0

    def __post_init__(self) -> None:
        super().__init__(daemon=True)
        self.ended = threading.Event()
        self._random = random.Random(self.seed)
        self._alive: list[RID] = []

    def run(self) -> None:
        number = self.seed * 1_000_000
        while not self.ended.is_set():
            number += BATCH
            try:
                self._create(number)
                self._change(number)
            except QuiesceError as error:
                self.failures.append(error.message())
            self.answers += 1

    def _create(self, number: int) -> None:
        values = [number + n for n in range(BATCH)]
        made = self.client.database("load").write(
            [create({"v": value, "w": -value}, class_name="Thing") for value in values]
        )
        for value, record in zip(values, made, strict=True):
            self._note(record.rid, made.log_index, value)
        self._alive += [record.rid for record in made]

    def _change(self, number: int) -> None:
        self._random.shuffle(self._alive)
        changed = self._alive[:BATCH]
        gone = self._alive[BATCH : BATCH + 5]
        values = [-number - n for n in range(len(changed))]
        fields = [{"@class": "Thing", "v": value, "w": -value} for value in values]
        answer = self.client.database("load").write([*map(update, changed, fields, strict=True), *map(delete, gone)])
        for rid, value in zip(changed, values, strict=True):
            self._note(rid, answer.log_index, value)
        for rid in gone:
            self._note(rid, answer.log_index, None)
        del self._alive[BATCH : BATCH + 5]

    def _note(self, rid: RID, index: int, value: int | None) -> None:
        self.history.setdefault(rid, []).append(Change(index, value))

    def expected(self, index: int) -> dict[RID, int]:
        """Return the values of this writer's records as of a log index."""
        found: dict[RID, int] = {}
        for rid, changes in self.history.items():
            last = [one.value for one in changes if one.index <= index][-1:]
            if last and last[0] is not None:
                found[rid] = last[0]
        return found


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path / "cluster") as running:
        yield running


def rest(client: Client) -> dict[RID, int]:
    """Write records that do not change later, so that an export takes longer. Return their values by id."""
    found: dict[RID, int] = {}
    for first in range(0, RESTING, 1000):
        numbers = range(first, first + 1000)
        answer = client.database("load").write([create({"v": n, "w": -n}, class_name="Thing") for n in numbers])
        found |= {record.rid: n for n, record in zip(numbers, answer, strict=True)}
    return found


def exported(cluster: Cluster, path: Path) -> tuple[int, dict[RID, int]]:
    """Export, and return the index and each record's value."""
    answer = quiesce("export", "load", str(path), "--cluster", cluster.addresses, "--output", "json", timeout_s=300)
    assert answer.code == 0, answer.error
    found: dict[RID, int] = {}
    with ExportReader(path) as reader:
        for part in reader:
            for record in part if isinstance(part, list) else []:
                if record.cluster > 0:
                    fields = json.loads(record.body)
                    # Both fields must come from the same write.
                    assert fields["v"] == -fields["w"]
                    found[RID(record.cluster, record.position)] = int(fields["v"])
    return int(json.loads(answer.output.strip().splitlines()[-1])["index"]), found


def test_export_under_load_matches_store_at_its_log_index(cluster: Cluster, tmp_path: Path) -> None:
    with cluster.client() as client:
        client.create_database("load")
        client.raw.alter_schema("load", [SchemaChange(create_class=ClassDefinition(name="Thing"))])
        resting = rest(client)
        writers = [Writer(cluster.client(), seed) for seed in range(1, WRITERS + 1)]
        for writer in writers:
            writer.start()
        exports: list[tuple[int, dict[RID, int]]] = []
        indexes_under_load: set[int] = set()

        def export_once_more() -> bool:
            before = [writer.answers for writer in writers]
            exports.append(exported(cluster, tmp_path / f"{len(exports)}.json.gz"))
            # All exports are compared, but only those count during which each writer wrote.
            if all(writer.answers > was for writer, was in zip(writers, before, strict=True)):
                indexes_under_load.add(exports[-1][0])
            return len(indexes_under_load) == EXPORTS

        until(export_once_more, 30, f"{EXPORTS} exports under load")
        for writer in writers:
            writer.ended.set()
        for writer in writers:
            writer.join(60)
            assert not writer.is_alive()
            assert writer.failures == []
            writer.client.close()
        for index, found in exports:
            expected = {rid: value for writer in writers for rid, value in writer.expected(index).items()}
            assert found == resting | expected
