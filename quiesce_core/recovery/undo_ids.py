"""The statement id of an undo says what it undoes. So the archive shows which writes cancel each other.

From its highest bits, the id has a hash of the job, a hash of the undone ids, and a suffix that marks it as an undo.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection

_JOB_BITS, _UNDONE_BITS, _SUFFIX_BITS = 16, 28, 20
_MARK_BITS = _UNDONE_BITS + _SUFFIX_BITS
# The ids of clients have the hour in these bits. These hours are in the year 2089.
_RECOVERY, _ONE_STATEMENT, _SEVERAL_STATEMENTS = 0xFFFFD, 0xFFFFE, 0xFFFFF


def derive_undo_id(statement_ids: Collection[int], job_id: str) -> int:
    """Return the statement id for the writes of a job that undoes some statements."""
    return _hash(job_id.encode(), _JOB_BITS) << _MARK_BITS | _derive_mark(statement_ids)


def derive_recovery_id(job_id: str) -> int:
    """Return the statement id for the writes of all attempts of a job that recovers a part. It is never an undo."""
    return _hash(job_id.encode(), _JOB_BITS + _UNDONE_BITS) << _SUFFIX_BITS | _RECOVERY


def is_recovery(statement_id: int) -> bool:
    """Return whether a statement is the recovery of a part."""
    return statement_id % (1 << _SUFFIX_BITS) == _RECOVERY


def is_undo(statement_id: int) -> bool:
    """Return whether a statement is an undo."""
    return statement_id % (1 << _SUFFIX_BITS) in (_ONE_STATEMENT, _SEVERAL_STATEMENTS)


def undoes_several(statement_id: int) -> bool:
    """Return whether a statement is the undo of several statements. Its id is too short to name each of them."""
    return statement_id % (1 << _SUFFIX_BITS) == _SEVERAL_STATEMENTS


def may_undo(undo_id: int, statement_id: int) -> bool:
    """Return whether an undo is that of a statement, or of several unknown statements."""
    return undoes_several(undo_id) or undo_id % (1 << _MARK_BITS) == _derive_mark([statement_id])


class UndoChain:
    """Recognises the undos of some statements, the undos of these undos, and so on."""

    def __init__(self, statement_ids: Collection[int]) -> None:
        self._marks = {_derive_mark(statement_ids), *(_derive_mark([statement_id]) for statement_id in statement_ids)}

    def try_add(self, statement_id: int) -> bool:
        """Return whether a statement belongs to the chain. Pass the statements in the order of the archive."""
        if is_member := statement_id % (1 << _MARK_BITS) in self._marks:
            self._marks.add(_derive_mark([statement_id]))
        return is_member


def _derive_mark(statement_ids: Collection[int]) -> int:
    encoded_ids = b"".join(statement_id.to_bytes(8) for statement_id in sorted(statement_ids))
    suffix = _ONE_STATEMENT if len(statement_ids) == 1 else _SEVERAL_STATEMENTS
    return _hash(encoded_ids, _UNDONE_BITS) << _SUFFIX_BITS | suffix


def _hash(data: bytes, bits: int) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest()) % (1 << bits)
