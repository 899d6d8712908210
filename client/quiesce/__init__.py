"""The Python client for Quiesce, a replicated record store that backs itself up while it serves requests.

* `Client` connects to a cluster, and its `Database` handles run SQL, transactions and record operations.
  `create`, `create_edge`, `update` and `delete` build the operations of a write.
* `Row` and `Record` are dicts, and `to_json` serializes them. `quiesce.records` defines the value types that have no
  Python equivalent.
* `Coordinator` takes, schedules and restores backups. `quiesce.models` describes its results.
* Every error is a `QuiesceError`. The common ones are exported here, and `quiesce.errors` provides a class for every
  error that a docstring lists under "Raises". The `reason` attribute identifies the exact error.

For asyncio, use `AsyncClient` and `AsyncCoordinator`, which have the same methods.

An idle client can be used after a fork, but you cannot pass it to a worker process as a task argument. Keep the client
in a global variable, or create one in each worker.

If a process forks while it is using gRPC, the child cannot use gRPC, so every client call in the child immediately
raises `UnsafeFork`. The parent is not affected. These situations in the parent lead to this error:

* An unfinished scan, query, watch or transaction: Finish it first. `ProcessPoolExecutor` forks when it receives its
  first task, so read the query results into a list before you pass them to `map`.
* The handle of a job that you have not waited for: Wait for the job, or keep only its id.
* A call in another thread that takes more than a second: Start the workers before the threads.
* A connected `AsyncClient` whose event loop is running: Close the client, or fork after `asyncio.run` has returned.
* Another library's gRPC channel or server: Create it after the fork.

The simplest way to avoid `UnsafeFork` is not to fork a process that is already connected: use
`multiprocessing.get_context("spawn")`, or run gunicorn without `--preload`.

With grpcio before 1.86, such a fork can also crash the child, even if the child never uses the client. To prevent that,
set `GRPC_ENABLE_FORK_SUPPORT=0` in the environment before the program starts. Setting it after `grpc` has been imported
has no effect. Without the variable, the client issues a `RuntimeWarning` before such a fork. It also does so with
versions after 1.86, which we have not tested.

The client must disconnect before a fork, but cannot do so under uWSGI, which forks its workers without notifying
Python. If your application calls Quiesce during startup, run uWSGI with `--lazy-apps`, so that the application is not
loaded until after the fork.

You can start other programs with the `subprocess` module while a client is connected. However, avoid the `preexec_fn`
argument, because it makes the client try to disconnect first, as it does before `os.fork()`. Where possible, use the
`start_new_session` or `process_group` argument instead.

If Quiesce is the first library in a process to use gRPC, it changes two defaults of grpcio 1.86:

* gRPC's own fork handlers are disabled, because they can crash a child that is forked while gRPC is in use. If another
  library needs the handlers, set `GRPC_ENABLE_FORK_SUPPORT=1`.
* gRPC's informational log messages are suppressed. To see them, set `GRPC_VERBOSITY=INFO`.

You do not have to close a client. It releases its thread and connections when it is garbage collected, or after the
last `atexit` handler has run. An `AsyncClient` disconnects when `asyncio.run` returns.

If you close a client explicitly, pending and subsequent calls raise `ClientClosed`. A write that was already sent
raises `OutcomeUnknown` instead, because the cluster may still apply it.

The client raises MonkeyPatched if gevent or eventlet has patched the process. This includes gevent's
`patch_all(thread=False)`, and Locust.

The client works under freezegun and time-machine, and if `time.time` is mocked. Its timeouts follow the real clock,
while `sysdate()` in SQL returns the faked time. With an `AsyncClient`, call `freeze_time` with `real_asyncio=True`,
because the timers of your event loop would otherwise stop. The client raises `FrozenClock` in that case, and if
`time.monotonic` is mocked with a constant.

`asyncio.timeout` and `asyncio.run` replace a `CancelledError` with their own exception, so look for the note about an
interrupted change in that exception's `__context__`. Python ignores a Ctrl-C that arrives during a finalizer, for
example while a half-read query is being released. A blocking client therefore installs a `sys.unraisablehook` that
repeats such an interrupt, also if it hit one of your own finalizers. The hook passes all other errors on.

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
