"""A fast path for queries that need only one read. It skips opening a view, which would cost more than the read.

Such a query is planned with the database definition that was cached from an earlier view. The node serves the read only
if that definition is still current, so the schema and the records are as consistent as they would be in a view.
Otherwise the query restarts with a view, which replaces the cached definition, and with it all cached plans.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NoReturn

from quiesce.errors import QuiesceError
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.known_definitions import KnownDefinition
from quiesce.sql.rows import SqlRow
from quiesce.sql.syntax import ClassTarget, FunctionCall, MemberAccess, MethodCall, RecordTarget, Select
from quiesce.sql.variables import walk_syntax_tree
from quiesce.unicode import to_lower_case

# Sends a request to any serving node, and returns the response.
type Send = Callable[[Any], Awaitable[Any]]
# Rows are buffered until the query finishes, because a second read would force it to restart with a view.
_MAX_ROWS = 1_000
_MAX_ROW_BYTES = 4 << 20


class ViewNeeded(Exception):
    """A query cannot be completed with one read. It has not returned any rows yet, and must restart with a view."""


def may_need_one_read(select: Select) -> bool:
    """Guess whether a single read can satisfy a query. A wrong guess only costs time."""
    if isinstance(select.target, RecordTarget):
        may_be_short = len(select.target.ids) <= _MAX_ROWS
    else:
        may_be_short = isinstance(select.target, ClassTarget) and (select.where is not None or bool(select.order_by))
    return may_be_short and not any(
        _reads_other_records(node) for node in walk_syntax_tree(select) if node is not select
    )


def _reads_other_records(node: object) -> bool:
    if isinstance(node, FunctionCall | MethodCall):
        return to_lower_case(node.name) in (*GRAPH_FUNCTIONS, "expand")
    return isinstance(node, Select | MemberAccess)


async def send_single_read(send: Send, definition: KnownDefinition, request: Any) -> Any:
    """Send a read that was planned with a cached definition, and return its response.

    Raises:
        ViewNeeded: the definition is outdated.
    """
    request.database = definition.schema.name
    request.definition_digest = definition.digest
    response = await send(request)
    if not response.has_same_definition:
        raise ViewNeeded
    return response


class SingleRead:
    """A stand-in for NodeView that allows a single read. Any other read raises ViewNeeded."""

    def __init__(self, definition: KnownDefinition, send: Send) -> None:
        self._definition = definition
        self._send = send
        self._has_sent = False
        # Whether the node has confirmed that the cached definition is current.
        self._is_confirmed = False
        self._call_error: QuiesceError | None = None

    def collect_rows(self, run_query: Callable[[], Iterable[SqlRow]]) -> list[SqlRow]:
        """Run a query that reads through this object, and return all of its rows.

        Raises:
            ViewNeeded: the query needs more reads, its result is too large, or the cached definition may be outdated.
            QuiesceError: the read failed, or the query failed even though the definition is current.
        """
        rows = []
        size_bytes = 0
        try:
            for row in run_query():
                rows.append(row)
                size_bytes += row.size
                if len(rows) > _MAX_ROWS or size_bytes > _MAX_ROW_BYTES:
                    raise ViewNeeded
        except QuiesceError as error:
            if self._is_confirmed or error is self._call_error:
                raise
            # An outdated definition may have caused the error, so fall back to a view.
        if not self._is_confirmed:
            raise ViewNeeded
        return rows

    async def call_unary(self, select_method: Any, request: Any) -> Any:  # noqa: ARG002
        """Send the query's one read, and check that the cached definition is still current."""
        if self._has_sent:
            raise ViewNeeded
        self._has_sent = True
        try:
            response = await send_single_read(self._send, self._definition, request)
        except QuiesceError as error:
            self._call_error = error
            raise
        self._is_confirmed = True
        return response

    def call_stream(self, select_method: Any, request: Any) -> NoReturn:  # noqa: ARG002
        """Raise ViewNeeded, because a scan always requires a view."""
        raise ViewNeeded
