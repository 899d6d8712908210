"""The client library of Quiesce, a replicated record store that backs itself up while it serves.

`Client` and `AsyncClient` read and write the records of a cluster. `create`, `update`, `delete`, `expect` and
`expect_free_key` make the operations of a write. `quiesce.records` has the types of values that Python lacks. Every
error is a `QuiesceError`; `quiesce.errors` defines them. `Coordinator` and `AsyncCoordinator` manage backups.

This package is a distribution of its own. It must stay pure Python, and import nothing that only Unix has.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from quiesce.client import AsyncClient, AsyncCoordinator, Client, Coordinator
    from quiesce.errors import DuplicateKey, NotApplied, OutcomeUnknown, QuiesceError, StaleVersion
    from quiesce.records import RID, Document, Record, create, delete, expect, expect_free_key, update

    __version__: str

__all__ = [
    "RID",
    "AsyncClient",
    "AsyncCoordinator",
    "Client",
    "Coordinator",
    "Document",
    "DuplicateKey",
    "NotApplied",
    "OutcomeUnknown",
    "QuiesceError",
    "Record",
    "StaleVersion",
    "__version__",
    "create",
    "delete",
    "expect",
    "expect_free_key",
    "update",
]


# The names that are not from `quiesce.client`.
_MODULE_BY_NAME = {
    **dict.fromkeys(("DuplicateKey", "NotApplied", "OutcomeUnknown", "QuiesceError", "StaleVersion"), "errors"),
    **dict.fromkeys(
        ("RID", "Document", "Record", "create", "delete", "expect", "expect_free_key", "update"), "records"
    ),
}


def _import_attribute(name: str) -> Any:
    """Import a name on first use: gRPC takes 200 ms to import, and the command and the workers start without it."""
    if name == "__version__":
        from importlib.metadata import version

        return version("quiesce")
    if name in __all__:
        return getattr(importlib.import_module(f"quiesce.{_MODULE_BY_NAME.get(name, 'client')}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


# A type checker that sees `__getattr__` accepts the import of any name, even a misspelled one.
if not TYPE_CHECKING:
    __getattr__ = _import_attribute
