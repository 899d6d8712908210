"""The documents of jobs. Each has the message `Job`, and each kind of job has its own class and history."""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from google.protobuf.message import DecodeError

from quiesce.client import AsyncClient
from quiesce.errors import StaleVersion, UnknownRecord
from quiesce.records import RID, RawRecord
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_KIND_DRILL, JOB_KIND_RECOVERY, JOB_STATE_RUNNING, Job, JobKind
from quiesce_coordinator.cluster_state.documents import DocumentClass, DocumentStore, StoredDocument
from quiesce_core.server.shares import interleave_by_owner

# How many ended jobs are kept.
MAX_ENDED_JOBS = {JOB_KIND_BACKUP: 1_000, JOB_KIND_RECOVERY: 100, JOB_KIND_DRILL: 200}
JOB_CLASS_NAMES = {JOB_KIND_BACKUP: "Job", JOB_KIND_RECOVERY: "Recovery", JOB_KIND_DRILL: "Drill"}


def is_running(job: Job) -> bool:
    """Return whether a job has not ended."""
    return job.state == JOB_STATE_RUNNING


def decode_job(document: Mapping[str, Any]) -> Job:
    """Return the job in a document. Raises KeyError or ValueError."""
    try:
        return Job.FromString(base64.b64decode(document["message"]))
    except DecodeError as error:
        raise ValueError(error) from error


def _encode_job(job: Job) -> dict[str, Any]:
    return {"id": job.id, "message": base64.b64encode(job.SerializeToString()).decode()}


def define_job_class(kind: JobKind.ValueType) -> DocumentClass[Job]:
    """Return the class of the documents of one kind of job."""
    return DocumentClass(JOB_CLASS_NAMES[kind], "id", _encode_job, decode_job)


def sort_newest_first(entries: Sequence[StoredDocument[Job]]) -> list[StoredDocument[Job]]:
    """Return jobs by their start time, descending."""
    return sorted(entries, key=lambda entry: (entry.value.started_ms, entry.value.id), reverse=True)


class JobStore(DocumentStore[Job]):
    """Reads and writes the jobs of one kind. Readers share the messages, and must copy one before they change it."""

    def __init__(self, client: AsyncClient, kind: JobKind.ValueType) -> None:
        super().__init__(client, define_job_class(kind))
        self.kind = kind
        # Each job with the hash of its record, so that the regular reads of an idle coordinator decode nothing.
        # A version would not do, because it repeats in a cluster that was set back.
        self._decoded: dict[RID, tuple[int, Job]] = {}

    async def load_all(self) -> list[StoredDocument[Job]]:
        """Return all jobs, in no order, and evict removed jobs from the cache."""
        entries = await super().load_all()
        for rid in self._decoded.keys() - {entry.rid for entry in entries}:
            del self._decoded[rid]
        return entries

    async def list_newest_first(self) -> list[StoredDocument[Job]]:
        """Return all jobs, newest first."""
        return sort_newest_first(await self.load_all())

    def find_prune_horizon_ms(self, entries: Sequence[StoredDocument[Job]]) -> int:
        """Return the start time after which `prune` has removed no backup. `entries` must be sorted newest first."""
        ended = [entry.value for entry in entries if not is_running(entry.value)]
        limit = MAX_ENDED_JOBS[self.kind]
        return ended[limit - 1].started_ms if len(ended) >= limit else 0

    async def prune(self, entries: Sequence[StoredDocument[Job]]) -> None:
        """Remove the ended jobs beyond the limit: the oldest of the user with the most. `entries` are newest first."""
        ended = [entry for entry in entries if not is_running(entry.value)]
        for entry in interleave_by_owner(ended, lambda entry: entry.value.user)[MAX_ENDED_JOBS[self.kind] :]:
            with contextlib.suppress(StaleVersion, UnknownRecord):
                await self.remove(entry)

    def _decode_record(self, record: RawRecord) -> Job:
        body_hash = hash(record.body)
        if record.rid not in self._decoded or self._decoded[record.rid][0] != body_hash:
            self._decoded[record.rid] = body_hash, super()._decode_record(record)
        return self._decoded[record.rid][1]
