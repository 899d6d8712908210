"""The document of a recovery in the database `system`, and what the coordinator tells its child process."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
from google.protobuf.message import DecodeError

from coordinator.state.documents import DocumentClass
from quiesce.errors import (
    ConstraintViolated,
    DuplicateKey,
    InvalidDocument,
    QuiesceError,
    UnfitValue,
    build_error_from_reason,
)
from quiesce.v1.recovery_pb2 import RECOVERY_STATE_RUNNING, Recovery, RecoveryError
from quiesce_core.repository.protection import Protection

# These errors may quote values of records.
_RECORD_ERRORS = (ConstraintViolated, DuplicateKey, InvalidDocument, UnfitValue)
# The fields of such an error, or of one that wraps it, that have no values.
_NAME_FIELDS = frozenset(("class_name", "database", "index", "job_id", "other", "property", "rid", "where"))
_MAX_FIELD_CHARACTERS = 2_000
HIDDEN_TEXT = "(hidden: this needs the right `read`)"


@dataclass(frozen=True, slots=True)
class RecoveryJob:
    """A state of a job. `message` must never be changed."""

    message: Recovery

    @property
    def id(self) -> str:
        """The id of the job."""
        return self.message.id

    @property
    def started_ms(self) -> int:
        """The start time in Unix milliseconds."""
        return self.message.started_ms

    @property
    def running(self) -> bool:
        """Whether the job has not ended."""
        return self.message.state == RECOVERY_STATE_RUNNING

    def with_fields(self, **fields: Any) -> RecoveryJob:
        """Return a copy with these fields of the message. None clears a field."""
        message = Recovery()
        message.CopyFrom(self.message)
        for name in fields:
            message.ClearField(name)  # type: ignore[arg-type]
        message.MergeFrom(Recovery(**fields))
        return RecoveryJob(message)

    def merge(self, changes: Recovery) -> RecoveryJob:
        """Return a copy with all fields that are set in `changes`."""
        merged = self.with_fields()
        merged.message.MergeFrom(changes)
        return merged


def _decode_job(document: Mapping[str, Any]) -> RecoveryJob:
    try:
        return RecoveryJob(Recovery.FromString(base64.b64decode(document["recovery"])))
    except DecodeError as error:
        raise ValueError(error) from error


RECOVERY_JOBS: DocumentClass[RecoveryJob] = DocumentClass(
    "Recovery",
    key="id",
    encode=lambda job: {"id": job.id, "recovery": base64.b64encode(job.message.SerializeToString()).decode()},
    decode=_decode_job,
)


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
    # The encoded `Recovery`, with the request, the id of the job and the number of this attempt.
    recovery: bytes
    # The record id of the job's document. None: a dry run.
    document: tuple[int, int] | None


def error_to_message(error: QuiesceError, *, shows_records: bool = False) -> RecoveryError:
    """Return an error as it is stored. It shows records if one of its causes does."""
    cause: BaseException | None = error
    while cause is not None:
        shows_records |= isinstance(cause, _RECORD_ERRORS)
        cause = cause.__cause__ or cause.__context__
    fields = {name: text[:_MAX_FIELD_CHARACTERS] for name, text in error.fields.items()}
    return RecoveryError(reason=error.reason(), fields=fields, shows_records=shows_records)


def error_from_message(message: RecoveryError) -> QuiesceError:
    """Return a stored error."""
    return build_error_from_reason(message.reason, dict(message.fields))


def hide_record_values(recovery: Recovery) -> None:
    """Remove everything that only callers with the right `read` may see."""
    if recovery.request.selection.where:
        recovery.request.selection.where = HIDDEN_TEXT
    if recovery.error.shows_records:
        recovery.error.fields.update(dict.fromkeys(recovery.error.fields.keys() - _NAME_FIELDS, HIDDEN_TEXT))
