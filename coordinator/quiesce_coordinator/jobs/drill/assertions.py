"""The assertions of a user: queries that must be true in the restored data of a drill.

Policies contain them, so this module imports little. `assertion_process.py` runs them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from quiesce.errors import InvalidRequest
from quiesce.limits import ASSERTIONS
from quiesce.v1.drill_job_pb2 import Assertion
from quiesce_core.schema.changes import check_database_name
from quiesce_core.schema.system import SYSTEM


@dataclass(frozen=True, slots=True)
class DrillAssertion:
    """A SELECT that must return at least one row, and nothing but the value `true`."""

    database: str
    query: str


def assertions_from_messages(messages: Sequence[Assertion]) -> tuple[DrillAssertion, ...]:
    """Return the assertions of a request. Their SQL is not parsed here.

    Raises:
        InvalidRequest, InvalidDatabaseName: there are too many, or one is incomplete.
    """
    if len(messages) > ASSERTIONS:
        raise InvalidRequest(detail=f"{len(messages)} assertions are more than {ASSERTIONS}")
    for message in messages:
        check_database_name(message.database)
        if message.database == SYSTEM:
            raise InvalidRequest(detail=f"database `{SYSTEM}` belongs to the coordinators, and is in no snapshot")
        if not message.query.strip():
            raise InvalidRequest(detail=f"the assertion on database `{message.database}` has no query")
    return tuple(DrillAssertion(message.database, message.query) for message in messages)
