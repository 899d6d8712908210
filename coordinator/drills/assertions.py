"""The assertions of a user: queries that must be true in the restored data of a drill.

SQL never runs in a daemon. So this module is also a child process with limited memory. It reads an `AssertionTask` from
standard input, and writes one line of JSON for each assertion: why it has failed, or an empty text.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from quiesce.client import Client
from quiesce.errors import InvalidRequest, QuiesceError
from quiesce.limits import ASSERTION_MEMORY_BYTES, ASSERTION_S, ASSERTIONS
from quiesce.text import format_size
from quiesce.v1.drill_pb2 import Assertion
from quiesce_core.daemon.child_process import limit_own_memory
from quiesce_core.schema.changes import check_database_name
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.daemon_certificate import get_daemon_credentials

if TYPE_CHECKING:
    from quiesce.sql.rows import Row


@dataclass(frozen=True, slots=True)
class DrillAssertion:
    """A SELECT that must return at least one row, and nothing but the value `true`."""

    database: str
    query: str


class AssertionTask(msgspec.Struct, frozen=True):
    """The input of the child process. `address` is that of the temporary node."""

    address: str
    assertions: Sequence[DrillAssertion]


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


def _judge_rows(rows: Iterable[Row]) -> str:
    problem = "it returns no row"
    for row in rows:
        values = [value for _, value in row.items()]
        if not values or not all(isinstance(value, bool) for value in values):
            return "it returns other values than true and false. An example is `SELECT count(*) > 0 FROM V`"
        if not all(values):
            return "it is false"
        problem = ""
    return problem


def check_assertion(client: Client, assertion: DrillAssertion) -> str:
    """Return why an assertion fails, or an empty string. The text has no values of records."""
    try:
        with contextlib.closing(client.query(assertion.database, assertion.query)) as rows:  # type: ignore[type-var]
            return _judge_rows(rows)
    except MemoryError:
        return f"it needs more than {format_size(ASSERTION_MEMORY_BYTES)} of memory"
    except QuiesceError as error:
        # Users without the right `read` see the result, and the message of an error can quote records.
        return f"it fails with {type(error).__name__}. To see the whole error, run it in a console on the snapshot"


def main() -> None:
    """Check the assertions on standard input."""
    limit_own_memory(ASSERTION_MEMORY_BYTES)
    task = msgspec.json.decode(sys.stdin.buffer.read(), type=AssertionTask)
    # Lines of the log must not get between the results.
    results, sys.stdout = sys.stdout.buffer, sys.stderr
    with Client([task.address], timeout_s=ASSERTION_S, **get_daemon_credentials()) as client:
        for assertion in task.assertions:
            results.write(msgspec.json.encode(check_assertion(client, assertion)) + b"\n")
            results.flush()


if __name__ == "__main__":
    main()
