"""The statement ids under which undos and partial recoveries write.

The high bits are a hash of the job id, so that all attempts of a job write under the same id. The low 20 bits mark the
statement as an undo or a recovery. The statements that an undo reverts are stored separately, in `Change.undoes` or
`Change.undoes_period`.
"""

import hashlib

# From this cluster level on, an undo can change the schema, and identify its statements by a period instead of a list.
UNDO_LEVEL = 5
# From this cluster level on, a definition can contain `unfinished_undo`.
UNDO_MARKER_LEVEL = 6

_SUFFIX_MASK = (1 << 20) - 1
# Clients store the current hour in the suffix. The following values correspond to hours in the year 2089.
_RECOVERY = 0xFFFFD
_UNDO = 0xFFFFE
# Archives from before 0.6.0 may use this suffix for an undo of several statements.
_OLD_UNDO = 0xFFFFF


def derive_undo_id(job_id: str) -> int:
    """Return the statement id for the writes of a job that undoes statements."""
    return _derive_id(job_id, _UNDO)


def derive_recovery_id(job_id: str) -> int:
    """Return the statement id for the writes of a partial recovery job."""
    return _derive_id(job_id, _RECOVERY)


def is_recovery(statement_id: int) -> bool:
    """Return whether a statement is a partial recovery."""
    return statement_id & _SUFFIX_MASK == _RECOVERY


def is_undo(statement_id: int) -> bool:
    """Return whether a statement is an undo."""
    return statement_id & _SUFFIX_MASK in (_UNDO, _OLD_UNDO)


def is_job_statement(statement_id: int) -> bool:
    """Return whether a statement is an undo or a partial recovery."""
    return is_undo(statement_id) or is_recovery(statement_id)


def _derive_id(job_id: str, suffix: int) -> int:
    job_hash = int.from_bytes(hashlib.blake2b(job_id.encode(), digest_size=8).digest())
    return job_hash & ~_SUFFIX_MASK | suffix
