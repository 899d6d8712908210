"""The result of a job: a `Job` that has only the final state, and the error or the report."""

from __future__ import annotations

from quiesce import reasons
from quiesce.errors import ConstraintViolated, DuplicateKey, InvalidDocument, QuiesceError, UnfitValue
from quiesce.v1.jobs_pb2 import JOB_STATE_CANCELLED, JOB_STATE_FAILED, Job, JobError

# These errors may quote values of records.
_RECORD_ERRORS = (ConstraintViolated, DuplicateKey, InvalidDocument, UnfitValue)
_MAX_FIELD_CHARACTERS = 2_000


def build_failure(error: QuiesceError, *, cancelled: bool = False, shows_records: bool = False) -> Job:
    """Return the result of a job that ends with an error. The error shows records if one of its causes does."""
    cause: BaseException | None = error
    while cause is not None:
        shows_records |= isinstance(cause, _RECORD_ERRORS)
        cause = cause.__cause__ or cause.__context__
    fields = {name: text[:_MAX_FIELD_CHARACTERS] for name, text in error.fields.items()}
    return Job(
        state=JOB_STATE_CANCELLED if cancelled else JOB_STATE_FAILED,
        error=JobError(reason=error.reason, fields=fields, shows_records=shows_records),
    )


def build_job_error(job: Job) -> QuiesceError:
    """Return the error of a job that has failed or was cancelled."""
    return reasons.build_error_from_reason(job.error.reason, dict(job.error.fields))
