"""The Python client for Quiesce, a replicated record store that backs itself up while it serves requests.

* `Client` connects to a cluster, and its `Database` handles run SQL, transactions and record operations.
  `create`, `create_edge`, `update` and `delete` build the operations of a write.
* `Row` and `Record` are dicts, and `to_json` serializes them. `quiesce.records` defines the value types that have no
  Python equivalent.
* `Coordinator` takes, schedules and restores backups. `quiesce.models` describes its results.
* Every error is a `QuiesceError`. The common ones are exported here, and `quiesce.errors` provides a class for every
  error that a docstring lists under "Raises". The `reason` attribute identifies the exact error.

For asyncio, use `AsyncClient` and `AsyncCoordinator`, which have the same methods.

An idle client can be used after a fork. If a process forks during a call, scan, watch or transaction, every call in
the child raises `UnsafeFork`.

Example:
    >>> with quiesce.Client(f"quiesce://{address}") as client:
    ...     library = client.create_database("library", exist_ok=True)
    ...     _ = library.command("CREATE CLASS Book IF NOT EXISTS")
    ...     _ = library.command("INSERT INTO Book SET title = ?", ["Emma"])
    ...     [book["title"] for book in library.query("SELECT FROM Book")]
    ['Emma']
"""

# This package is distributed separately. It must remain pure Python and must not import Unix-only modules.
# The aliases keep these names out of the completions that editors offer after `quiesce.`.
import importlib as _importlib
import typing as _typing

from quiesce.fork_handlers import fork_handlers as _fork_handlers

if _typing.TYPE_CHECKING:
    from quiesce import errors, models, records
    from quiesce.client import (
        AsyncClient,
        AsyncCoordinator,
        AsyncDatabase,
        AsyncJobHandle,
        AsyncScan,
        ClassInfo,
        Client,
        Coordinator,
        Database,
        DatabaseInfo,
        GetResult,
        IndexInfo,
        JobHandle,
        LookupResult,
        Matches,
        Scan,
        WatchedRecord,
        WatchEvent,
        WriteResult,
        WrittenRecord,
    )
    from quiesce.client.coordinator.snapshot_records import AsyncServedDatabase, ServedDatabase
    from quiesce.client.sql.transactions import AsyncTransaction, Transaction
    from quiesce.errors import (
        BatchTooLarge,
        ChangesTrimmed,
        ClientClosed,
        ConstraintViolated,
        DatabaseExists,
        DeadlineExceeded,
        DuplicateKey,
        EdgeFieldChanged,
        InvalidDocument,
        InvalidEdge,
        InvalidRequest,
        InvalidSchemaChange,
        InvalidStatement,
        NoAnswer,
        NoLeader,
        NotAllowed,
        NotApplied,
        NotAuthenticated,
        OutcomeUnknown,
        PartlyApplied,
        QuiesceError,
        StaleVersion,
        StatementTimeout,
        TransactionAborted,
        Unavailable,
        UnknownClass,
        UnknownDatabase,
        UnknownRecord,
        UnknownSnapshot,
        UnknownVertexKey,
        UnsafeFork,
        VertexHasEdges,
    )
    from quiesce.records import (
        RID,
        CommandResult,
        Document,
        Key,
        Record,
        Row,
        create,
        create_blob,
        create_edge,
        delete,
        expect,
        expect_free_key,
        to_json,
        update,
    )

    __version__: str

__all__ = [
    "RID",
    "AsyncClient",
    "AsyncCoordinator",
    "AsyncDatabase",
    "AsyncJobHandle",
    "AsyncScan",
    "AsyncServedDatabase",
    "AsyncTransaction",
    "BatchTooLarge",
    "ChangesTrimmed",
    "ClassInfo",
    "Client",
    "ClientClosed",
    "CommandResult",
    "ConstraintViolated",
    "Coordinator",
    "Database",
    "DatabaseExists",
    "DatabaseInfo",
    "DeadlineExceeded",
    "Document",
    "DuplicateKey",
    "EdgeFieldChanged",
    "GetResult",
    "IndexInfo",
    "InvalidDocument",
    "InvalidEdge",
    "InvalidRequest",
    "InvalidSchemaChange",
    "InvalidStatement",
    "JobHandle",
    "Key",
    "LookupResult",
    "Matches",
    "NoAnswer",
    "NoLeader",
    "NotAllowed",
    "NotApplied",
    "NotAuthenticated",
    "OutcomeUnknown",
    "PartlyApplied",
    "QuiesceError",
    "Record",
    "Row",
    "Scan",
    "ServedDatabase",
    "StaleVersion",
    "StatementTimeout",
    "Transaction",
    "TransactionAborted",
    "Unavailable",
    "UnknownClass",
    "UnknownDatabase",
    "UnknownRecord",
    "UnknownSnapshot",
    "UnknownVertexKey",
    "UnsafeFork",
    "VertexHasEdges",
    "WatchEvent",
    "WatchedRecord",
    "WriteResult",
    "WrittenRecord",
    "__version__",
    "create",
    "create_blob",
    "create_edge",
    "delete",
    "errors",
    "expect",
    "expect_free_key",
    "models",
    "records",
    "to_json",
    "update",
]

_PUBLIC_MODULES = ("errors", "models", "records")
# The other public names are searched for in these modules, from the fastest import to the slowest.
_SOURCE_MODULES = ("errors", "records", "client", "client.coordinator.snapshot_records", "client.sql.transactions")


def _import_attribute(name: str) -> object:
    """Import a public name on first use.

    Importing gRPC takes 200 ms, and the command line and the worker processes do not need it at startup.
    """
    if name == "__version__":
        from importlib.metadata import version

        return version("quiesce")
    _fork_handlers.record_variable()
    if name in _PUBLIC_MODULES:
        return _importlib.import_module(f"quiesce.{name}")
    if name in __all__:
        for module_name in _SOURCE_MODULES:
            module = _importlib.import_module(f"quiesce.{module_name}")
            if hasattr(module, name):
                return globals().setdefault(name, getattr(module, name))
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return list(__all__)


# A type checker that sees `__getattr__` accepts the import of any name, even a misspelled one.
if not _typing.TYPE_CHECKING:
    __getattr__ = _import_attribute
