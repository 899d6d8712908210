"""The statement ids of undos and recoveries: a hash of the job, so that all attempts share the id, and a suffix.

Which statements an undo reverts is stored in the archive, as `Change.undoes`.
"""

from __future__ import annotations

import hashlib

_SUFFIX_MASK = (1 << 20) - 1
# The ids of clients have the hour in these bits. These hours are in the year 2089.
_RECOVERY = 0xFFFFD
_UNDO = 0xFFFFE
# In older archives, the undo of several statements.
_OLD_UNDO = 0xFFFFF


def derive_undo_id(job_id: str) -> int:
    """Return the statement id for the writes of a job that undoes statements."""
    return _derive_id(job_id, _UNDO)


def derive_recovery_id(job_id: str) -> int:
    """Return the statement id for the writes of a job that recovers a part."""
    return _derive_id(job_id, _RECOVERY)


def is_recovery(statement_id: int) -> bool:
    """Return whether a statement is the recovery of a part."""
    return statement_id & _SUFFIX_MASK == _RECOVERY


def is_undo(statement_id: int) -> bool:
    """Return whether a statement is an undo."""
    return statement_id & _SUFFIX_MASK in (_UNDO, _OLD_UNDO)


def _derive_id(job_id: str, suffix: int) -> int:
    job_hash = int.from_bytes(hashlib.blake2b(job_id.encode(), digest_size=8).digest())
    return job_hash & ~_SUFFIX_MASK | suffix
