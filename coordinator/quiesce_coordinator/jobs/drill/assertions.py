"""Assertions are user-defined queries that must return true on the data that a drill restored.

`assertion_process.py` runs them. This module has few imports, because the code for policies needs it too.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from quiesce.errors import InvalidRequest, QuiesceError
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
    """Validate and convert the assertions in a request. Their SQL is not parsed here.

    Raises:
        InvalidRequest, InvalidDatabaseName: there are too many, or one is incomplete.
    """
    if len(messages) > ASSERTIONS:
        raise InvalidRequest(detail=f"it contains {len(messages)} assertions, but the limit is {ASSERTIONS}")
    for message in messages:
        check_database_name(message.database)
        if message.database == SYSTEM:
            raise InvalidRequest(
                detail=f"assertions cannot use database `{SYSTEM}`, because snapshots do not include it"
            )
        if not message.query.strip():
            raise InvalidRequest(detail=f"the assertion on database `{message.database}` has no query")
    return tuple(DrillAssertion(message.database, message.query) for message in messages)


def check_assertion_syntax(assertion: Assertion) -> None:
    """Check that an assertion is a SELECT, so that a mistake shows before the first drill. Raises InvalidRequest."""
    # Imported here, because the SQL engine is slow to import, and most policies have no assertions.
    from quiesce.sql.parsing.parser import parse_statement
    from quiesce.sql.syntax import Select

    subject = f"the assertion on database `{assertion.database}`"
    try:
        statement = parse_statement(assertion.query)
    except QuiesceError as error:
        raise InvalidRequest(detail=f"{subject} is not valid SQL: {error.message().removesuffix('.')}") from None
    if not isinstance(statement, Select):
        raise InvalidRequest(detail=f"{subject} must be a SELECT statement")
