"""The error catalog, with one module for each topic. Usage: `raise reasons.unknown_user(user=name)`.

Each definition specifies an exception class, a message and a remedy. It is written as an empty function whose
parameters are the error's fields, so that mypy checks every use: see `declaration.py`.

Server errors are defined here too, because the client builds the message from the reason and fields that it receives.
A remedy never refers to a documentation page, because an installed package does not include the documentation.
"""

from __future__ import annotations

import errno

from quiesce.errors import ERROR_KINDS, DiskFailed, ErrorKind, QuiesceError
from quiesce.reasons.access import *
from quiesce.reasons.archive import *
from quiesce.reasons.backups import *
from quiesce.reasons.commands import *
from quiesce.reasons.connections import *
from quiesce.reasons.data import *
from quiesce.reasons.exports import *
from quiesce.reasons.graphs import *
from quiesce.reasons.nodes import *
from quiesce.reasons.policies import *
from quiesce.reasons.recoveries import *
from quiesce.reasons.repositories import *
from quiesce.reasons.restores import *
from quiesce.reasons.standby import *
from quiesce.reasons.statements import *


def build_error_from_reason(reason: str, fields: dict[str, str], *, retryable: bool = False) -> QuiesceError:
    """Rebuild an error that came over the wire.

    If the reason is unknown because the server is newer, the result is a plain QuiesceError. `retryable` is used only
    in that case.
    """
    if reason in ERROR_KINDS:
        return ERROR_KINDS[reason](**fields)
    error = QuiesceError(detail=f"{reason} {fields}")
    error.retryable = retryable
    return error


def list_error_kinds() -> list[ErrorKind]:
    """Return all error classes and reasons, sorted by name."""
    return sorted(ERROR_KINDS.values(), key=lambda kind: kind.name)


def build_disk_error(operation: str, path: object, error: OSError) -> DiskFailed:
    """Convert an OSError to NoSpaceOnDevice if the disk or quota is full, and to DiskFailed otherwise."""
    kind = no_space_on_device if error.errno in (errno.ENOSPC, errno.EDQUOT) else DiskFailed
    return kind(operation=operation, path=path, detail=error.strerror or error)
