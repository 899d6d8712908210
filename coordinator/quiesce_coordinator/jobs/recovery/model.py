"""The input of a recovery's child process, and the redaction of record values in recovery jobs."""

import msgspec

from quiesce.v1.jobs_pb2 import Job
from quiesce_core.repository.storage.protection import Protection

# Error fields that contain only names and ids, never record values, and so need no redaction.
_NAME_FIELDS = frozenset(("class_name", "database", "index", "job_id", "other", "property", "rid", "where"))
HIDDEN_TEXT = "(hidden: requires the `read` right)"


class RecoverySource(msgspec.Struct, frozen=True):
    """Where to read the snapshot: either `repository` and `protection` are set, or `file` and its `passphrase`."""

    repository: str = ""
    protection: Protection = Protection()
    file: str = ""
    # What the user calls it: the name of the repository, or the name of the file on the caller's machine.
    name: str = ""
    passphrase: str = ""


class RecoveryTask(msgspec.Struct, frozen=True):
    """The input of the child process."""

    cluster: list[str]
    source: RecoverySource
    # The encoded `Job`, with the request and the number of this attempt.
    job: bytes
    # The record id of the stored job, or None for a dry run.
    document: tuple[int, int] | None
    # For `latest`: the other configured repositories, and the name of the one to which continuous backup writes.
    other_sources: list[RecoverySource] = []
    continuous_name: str = ""


def hide_record_values(job: Job, replacement: str) -> None:
    """Redact, in place, the parts of a job that may contain record values."""
    if job.recovery.request.selection.where:
        job.recovery.request.selection.where = replacement
    if job.error.shows_records:
        for name in job.error.fields.keys() - _NAME_FIELDS:
            job.error.fields[name] = replacement
