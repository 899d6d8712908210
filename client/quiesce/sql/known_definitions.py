"""The database definitions that a client has seen last. A request that relies on one carries a digest to verify it."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING

from quiesce.caching import cached_attribute
from quiesce.records.schema import Schema
from quiesce.records.screening import OperationScreen
from quiesce.v1.databases_pb2 import Database

if TYPE_CHECKING:
    from quiesce.sql.reads.lookups import PlanCache

_MAX_DEFINITIONS = 64


class KnownDefinition:
    """A cached definition, and what was derived from it. Its record counts may be out of date."""

    def __init__(self, database: Database, digest: bytes = b"") -> None:
        # The statement that uses a view may modify the view's definition.
        self.schema = Schema(copy.deepcopy(database))
        # The digest of the whole definition. It is empty unless the definition came from a view.
        self.digest = digest
        self.screen = OperationScreen(self.schema)

    @cached_attribute
    def plans(self) -> PlanCache:
        """The plans of lookups."""
        # Deferred, because the SQL engine is slow to import.
        from quiesce.sql.reads.lookups import PlanCache

        return PlanCache(self.schema)


class KnownDefinitions:
    """The definitions by database name."""

    def __init__(self) -> None:
        # Least recently added first.
        self._definitions: dict[str, KnownDefinition] = {}

    def get(self, name: str) -> KnownDefinition | None:
        """Return the definition that was added last, if any."""
        return self._definitions.get(name)

    def get_for_query(self, name: str) -> KnownDefinition | None:
        """Return the definition if a node can verify all of it, which a query without a view requires."""
        known = self._definitions.get(name)
        return known if known is not None and known.digest else None

    def add(self, name: str, database: Database, digest: bytes = b"") -> KnownDefinition:
        """Cache a definition. If it is already cached under the same digest, its plans are kept."""
        known = self._definitions.pop(name, None)
        if known is None or not digest or known.digest != digest:
            known = KnownDefinition(database, digest)
        self._definitions[name] = known
        if len(self._definitions) > _MAX_DEFINITIONS:
            del self._definitions[next(iter(self._definitions))]
        return known
