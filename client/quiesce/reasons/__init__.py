"""The errors that have no class of their own: `raise reasons.unknown_user(user=name)`.

Each module has the rows of one subject. A row names the class that it raises, its message and its remedy. It is
declared as a function whose parameters are the fields, so that mypy checks each use: see `declaration.py`.

The rows of all packages are here, because only the reason and the fields travel: the receiver builds the message.
A remedy never refers to a page of the documentation, because an installed package does not include those.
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

    If the reason is unknown, because the server is newer, the result is a plain QuiesceError. Only then `retryable` is
    used.
    """
    if reason in ERROR_KINDS:
        return ERROR_KINDS[reason](**fields)
    error = QuiesceError(detail=f"{reason} {fields}")
    error.retryable = retryable
    return error


def list_error_kinds() -> list[ErrorKind]:
    """Return every error class and every row, by name."""
    return sorted(ERROR_KINDS.values(), key=lambda kind: kind.name)


def build_disk_error(operation: str, path: object, error: OSError) -> DiskFailed:
    """Return the error for an `operation` that failed on the disk."""
    kind = no_space_on_device if error.errno in (errno.ENOSPC, errno.EDQUOT) else DiskFailed
    return kind(operation=operation, path=path, detail=error.strerror or error)
