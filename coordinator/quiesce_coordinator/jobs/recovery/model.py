"""What the coordinator tells the child process of a recovery, and what it hides from callers."""

from __future__ import annotations

import msgspec

from quiesce.v1.jobs_pb2 import Job
from quiesce_core.repository.storage.protection import Protection

# The fields of an error about records, or of one that wraps it, that have no values.
_NAME_FIELDS = frozenset(("class_name", "database", "index", "job_id", "other", "property", "rid", "where"))
HIDDEN_TEXT = "(hidden: this needs the right `read`)"


class RecoverySource(msgspec.Struct, frozen=True):
    """Where the snapshot is: in a repository with this protection, or in a file with this passphrase."""

    repository: str = ""
    protection: Protection = Protection()
    file: str = ""
    # The name of the file on the caller's machine, for errors.
    file_name: str = ""
    passphrase: str = ""


class RecoveryTask(msgspec.Struct, frozen=True):
    """The input of the child process."""

    cluster: list[str]
    source: RecoverySource
    # The encoded `Job`, with the request and the number of this attempt.
    job: bytes
    # The record id of the job's document. None: a dry run.
    document: tuple[int, int] | None


def hide_record_values(job: Job) -> None:
    """Remove everything that only callers with the right `read` may see."""
    if job.recovery.request.selection.where:
        job.recovery.request.selection.where = HIDDEN_TEXT
    if job.error.shows_records:
        job.error.fields.update(dict.fromkeys(job.error.fields.keys() - _NAME_FIELDS, HIDDEN_TEXT))
