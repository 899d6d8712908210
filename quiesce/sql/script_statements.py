"""The syntax tree of the statements that only scripts have: BEGIN, COMMIT, ROLLBACK, LET and RETURN."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from quiesce.sql.syntax import Expression, RecordStatement, Select


@dataclass(frozen=True, slots=True)
class Begin:
    """BEGIN: opens a transaction."""


@dataclass(frozen=True, slots=True)
class Commit:
    """COMMIT [RETRY n]. After a conflict, the statements of the transaction run again, at most `retries` times."""

    retries: int = 0


@dataclass(frozen=True, slots=True)
class Rollback:
    """ROLLBACK: discards the changes of the transaction."""


@dataclass(frozen=True, slots=True)
class Let:
    """LET: stores the rows of a statement, or a value, in a variable. `name` begins with `$`."""

    name: str
    source: Select | RecordStatement | Expression


@dataclass(frozen=True, slots=True)
class Return:
    """RETURN: the result of a script."""

    source: Select | Expression | None = None


ControlStatement: TypeAlias = Begin | Commit | Rollback | Let | Return
