"""Queries that need only one read of an index. They open no view, which would cost more than the read.

Such a query is planned with the definition that an earlier view has brought. The node answers its read only if this
definition is still the current one. So definition and records belong to one state, as in a view.
"""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NamedTuple, NoReturn

from quiesce.errors import QuiesceError
from quiesce.records.schema import Schema
from quiesce.sql.expressions.graph import GRAPH_FUNCTIONS
from quiesce.sql.rows import SqlRow
from quiesce.sql.syntax import ClassTarget, FunctionCall, MemberAccess, MethodCall, Select
from quiesce.sql.variables import walk_syntax_tree
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import LookupRequest, ReadRangesRequest

# The rows wait in memory until the query has ended without a second read.
_MAX_ROWS = 1_000
_MAX_ROW_BYTES = 4 << 20


class ViewNeeded(Exception):
    """A query cannot be answered with one read. It has delivered nothing, and must begin again with a view."""


class KnownDefinition(NamedTuple):
    """The definition of a database in an earlier view. Its numbers of records are out of date."""

    schema: Schema
    digest: bytes

    @classmethod
    def from_view(cls, database: Database, digest: bytes) -> KnownDefinition:
        """Keep a copy of a definition, because the statement of the view may change its own."""
        return cls(Schema(copy.deepcopy(database)), digest)


def may_need_one_read(select: Select) -> bool:
    """Guess whether one read of an index can answer a query. A wrong guess only costs time."""
    return (
        isinstance(select.target, ClassTarget)
        and (select.where is not None or bool(select.order_by))
        and not any(_reads_other_records(node) for node in walk_syntax_tree(select) if node is not select)
    )


def _reads_other_records(node: object) -> bool:
    if isinstance(node, FunctionCall | MethodCall):
        return to_lower_case(node.name) in (*GRAPH_FUNCTIONS, "expand")
    return isinstance(node, Select | MemberAccess)


class SingleRead:
    """Stands for a NodeView, but allows only one read of an index. All other reads raise ViewNeeded.

    Args:
        definition: what the query is planned with.
        send: sends a request to any node that serves, and returns the answer.
    """

    def __init__(self, definition: KnownDefinition, send: Callable[[Any, Any], Awaitable[Any]]) -> None:
        self._definition = definition
        self._send = send
        self._has_sent = self._is_confirmed = False
        self._call_error: QuiesceError | None = None

    def collect_rows(self, run_query: Callable[[], Iterable[SqlRow]]) -> list[SqlRow]:
        """Return all rows of a query that reads through this object.

        Raises:
            ViewNeeded: the query needs more reads, or its definition is not confirmed.
            QuiesceError: the read has failed, or the query has failed with the current definition.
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
        if not self._is_confirmed:
            raise ViewNeeded
        return rows

    async def call_unary(self, select_method: Any, request: Any) -> Any:
        """Send the only read."""
        if self._has_sent or not isinstance(request, LookupRequest | ReadRangesRequest):
            raise ViewNeeded
        self._has_sent = True
        request.database = self._definition.schema.name
        request.definition_digest = self._definition.digest
        try:
            response = await self._send(select_method, request)
        except QuiesceError as error:
            self._call_error = error
            raise
        if not response.has_same_definition:
            raise ViewNeeded
        self._is_confirmed = True
        return response

    def call_stream(self, select_method: Any, request: Any) -> NoReturn:  # noqa: ARG002
        """Refuse a scan."""
        raise ViewNeeded
