"""Converts between errors and job results.

A job handler returns its result as a partial `Job` that contains only the final state, and the error or the report.
The runner merges that result into the stored job.
"""

from quiesce.errors import (
    ConstraintViolated,
    DuplicateKey,
    InvalidDocument,
    QuiesceError,
    UnfitValue,
    build_error_from_reason,
)
from quiesce.v1.jobs_pb2 import JOB_STATE_CANCELLED, JOB_STATE_FAILED, Job, JobError

# These errors can contain record values.
_RECORD_ERRORS = (ConstraintViolated, DuplicateKey, InvalidDocument, UnfitValue)
_MAX_FIELD_CHARACTERS = 2_000


def build_failure(error: QuiesceError, *, cancelled: bool = False, shows_records: bool = False) -> Job:
    """Return the result of a failed or cancelled job.

    `shows_records` marks the error for redaction. It is set automatically if the error or any of its causes can contain
    record values.
    """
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
    """Rebuild the error of a job that failed or was cancelled."""
    return build_error_from_reason(job.error.reason, job.error.fields, message=job.error.message)
