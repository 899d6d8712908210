"""Stores jobs in the system database, as serialized `Job` messages. Each kind of job has its own class and history."""

import contextlib
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import StaleVersion, UnknownRecord
from quiesce.records import RID, RawRecord
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_KIND_DRILL, JOB_KIND_RECOVERY, Job, JobKind
from quiesce_coordinator.cluster_state.document_classes import MessageDocumentClass
from quiesce_coordinator.cluster_state.documents import CachedDocumentStore, StoredDocument
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.shares import interleave_by_owner

# How many finished jobs of each kind are kept in the history.
MAX_ENDED_JOBS = {JOB_KIND_BACKUP: 1_000, JOB_KIND_RECOVERY: 100, JOB_KIND_DRILL: 200}
JOB_CLASSES = {
    JOB_KIND_BACKUP: MessageDocumentClass("Job", Job, attrgetter("id")),
    JOB_KIND_RECOVERY: MessageDocumentClass("Recovery", Job, attrgetter("id")),
    JOB_KIND_DRILL: MessageDocumentClass("Drill", Job, attrgetter("id")),
}


def sort_newest_first(entries: Sequence[StoredDocument[Job]]) -> list[StoredDocument[Job]]:
    """Return the jobs sorted by start time, newest first."""
    return sorted(entries, key=lambda entry: (entry.value.started_ms, entry.value.id), reverse=True)


class _CachedJob(NamedTuple):
    body_hash: int
    job: Job


class JobStore(CachedDocumentStore[Job]):
    """Reads and writes the jobs of one kind. The returned messages are shared, so copy a job before modifying it."""

    def __init__(self, client: DaemonClient, kind: JobKind.ValueType) -> None:
        super().__init__(client, JOB_CLASSES[kind])
        self.kind = kind
        # Caches decoded jobs, so that the periodic reads of an idle coordinator are cheap. Entries are validated by a
        # hash of the record, because a rolled-back cluster reuses record versions.
        self._decoded: dict[RID, _CachedJob] = {}

    async def load_all(self) -> list[StoredDocument[Job]]:
        """Return all jobs, in no particular order, and evict removed jobs from the cache."""
        entries = await super().load_all()
        for rid in self._decoded.keys() - {entry.rid for entry in entries}:
            del self._decoded[rid]
        return entries

    async def list_newest_first(self) -> list[StoredDocument[Job]]:
        """Return all jobs, newest first."""
        return sort_newest_first(await self.load_all())

    def find_prune_horizon_ms(self, entries: Sequence[StoredDocument[Job]]) -> int:
        """Return the time since which no backup job was pruned, or 0. `entries` must be sorted newest first."""
        ended = [entry.value for entry in entries if not is_unfinished(entry.value)]
        limit = MAX_ENDED_JOBS[self.kind]
        return ended[limit - 1].started_ms if len(ended) >= limit else 0

    async def prune(self, entries: Sequence[StoredDocument[Job]]) -> None:
        """Delete finished jobs beyond the history limit. `entries` must be sorted newest first.

        For fairness, the oldest jobs of the user with the most jobs are deleted first. Backups are deleted strictly by
        age instead, because a snapshot after `find_prune_horizon_ms` without a job indicates a rolled-back cluster.
        """
        ended = [entry for entry in entries if not is_unfinished(entry.value)]
        ranked = ended if self.kind == JOB_KIND_BACKUP else interleave_by_owner(ended, lambda entry: entry.value.user)
        for entry in ranked[MAX_ENDED_JOBS[self.kind] :]:
            with contextlib.suppress(StaleVersion, UnknownRecord):
                await self.remove(entry)

    def _decode_record(self, record: RawRecord) -> Job:
        body_hash = hash(record.body)
        if record.rid not in self._decoded or self._decoded[record.rid].body_hash != body_hash:
            self._decoded[record.rid] = _CachedJob(body_hash, super()._decode_record(record))
        return self._decoded[record.rid].job
