"""Checks a drill's assertions in a child process with a memory limit, because SQL must never run inside a daemon."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from quiesce.client import Client
from quiesce.errors import QuiesceError
from quiesce.limits import ASSERTION_MEMORY_BYTES, ASSERTION_S
from quiesce.text import format_size
from quiesce_coordinator.jobs.drill.assertions import DrillAssertion
from quiesce_core.daemon.child_memory import cap_at_own_limit
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.daemon.children import ChildProgram
from quiesce_core.server.daemon_certificate import get_daemon_credentials

if TYPE_CHECKING:
    from quiesce.records import Row

ASSERTION_CHECK = ChildProgram(
    "assertions", f"{__name__}:check_assertions", str, ASSERTION_MEMORY_BYTES, may_quote_records=True
)


class AssertionTask(msgspec.Struct, frozen=True):
    """The input of the child process. `address` is where the temporary node listens."""

    address: str
    assertions: Sequence[DrillAssertion]


def _judge_rows(rows: Iterable[Row]) -> str:
    """Return why a query result fails its assertion, or an empty string if there are rows and all values are true."""
    problem = "it returns no row"
    for row in rows:
        values = [value for name, value in row.items() if name not in ("@rid", "@version", "@class")]
        if not values or not all(isinstance(value, bool) for value in values):
            return "it must return only true or false, as in `SELECT count(*) > 0 FROM V`"
        if not all(values):
            return "it is false"
        problem = ""
    return problem


def check_assertion(client: Client, assertion: DrillAssertion) -> str:
    """Return why an assertion fails, or an empty string if it passes. The result never contains record values."""
    try:
        with contextlib.closing(client.database(assertion.database).query(assertion.query)) as rows:  # type: ignore[type-var]
            return _judge_rows(rows)
    except MemoryError:
        return f"it needs more than {format_size(cap_at_own_limit(ASSERTION_MEMORY_BYTES))} of memory"
    except QuiesceError as error:
        # Omit the message, because it can contain record values and users without the `read` right see the result.
        return f"it fails with {error.name}. To see the full error, run the query in a console on the snapshot"


def check_assertions(task: AssertionTask, parent: Parent[str]) -> None:
    """Report the result of `check_assertion` for each assertion. This is the entry point of the child process."""
    with Client([task.address], timeout=ASSERTION_S, **get_daemon_credentials()) as client:
        for assertion in task.assertions:
            parent.report(check_assertion(client, assertion))
