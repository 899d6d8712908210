"""The writes that were acknowledged, and whether a snapshot has exactly those before its log position."""

import random
import threading
from dataclasses import dataclass, field
from pathlib import Path

from quiesce import RID, Client
from quiesce.errors import OutcomeUnknown, QuiesceError
from quiesce.records import create, update
from quiesce_core.repository import RecoveryPoint, open_repository
from quiesce_core.snapshot.manifest import Manifest
from tests.support.e2e.people import DATABASE, person
from tests.support.repository.verification import verify_snapshot


@dataclass(eq=False)
class RecordingWriter(threading.Thread):
    """Creates people and changes some of them; keeps the log index of every answer."""

    client: Client
    first: int
    created: dict[int, tuple[RID, int]] = field(default_factory=dict)
    changed: dict[RID, int] = field(default_factory=dict)
    unknown: set[int] = field(default_factory=set)
    failures: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        super().__init__(daemon=True)
        self.ended = threading.Event()
        self._random = random.Random(self.first)

    def run(self) -> None:
        number = self.first
        while not self.ended.wait(0.05):
            number += 1
            try:
                answer = self.client.database(DATABASE).write([create(person(number), class_name="Person")])
                rid = answer[0].rid
                self.created[number] = (rid, answer.log_index)
                if self._random.random() < 0.3:
                    fields = {"@class": "Person", **person(number, seen=True)}
                    self.changed[rid] = self.client.database(DATABASE).write([update(rid, fields)]).log_index
            except OutcomeUnknown:
                self.unknown.add(number)
            except QuiesceError as error:
                self.failures.append(error.message())

    def wrong(self, found: dict[RID, int], log_position: int) -> list[str]:
        """Return the differences between the acknowledged writes and a snapshot, given as versions by record id."""
        complaints = []
        # The writer still runs. Copying the dict is atomic, but iterating over it is not.
        for number, (rid, index) in self.created.copy().items():
            if (rid in found) is not (index <= log_position):
                complaints.append(f"person {number} of index {index} is {'there' if rid in found else 'missing'}")
                continue
            change = self.changed.get(rid)
            known = rid in found and number not in self.unknown and change is not None
            if known and (found[rid] > 1) is not (self.changed[rid] <= log_position):
                complaints.append(f"{rid} has version {found[rid]}, and its change index {change}")
        return complaints


def contents(repository: Path, snapshot_id: str) -> tuple[Manifest, dict[RID, int]]:
    """Check every object of a snapshot, and return its manifest and the version of every record of the database.

    Raises:
        QuiesceError: it does not restore.
    """
    opened = open_repository(repository)
    verify_snapshot(opened, snapshot_id)
    manifest = opened.read_manifest(snapshot_id)
    database = RecoveryPoint(opened, manifest).open_database(DATABASE)
    records = (record for page in database.read_pages(database.list_pages()) for record in page)
    return manifest, {RID(record.cluster, record.position): record.version for record in records}


def judge(repository: Path, snapshot_id: str, writers: list[RecordingWriter]) -> list[str]:
    """Return the faults of a snapshot. It must have exactly the writes before its log position."""
    try:
        manifest, found = contents(repository, snapshot_id)
    except QuiesceError as error:
        return [f"{snapshot_id}: {error.message()}"]
    return [
        f"{snapshot_id}, mark {manifest.log_position.index}: {text}"
        for writer in writers
        for text in writer.wrong(found, manifest.log_position.index)
    ]
