"""The gRPC service that imports and exports OrientDB files.

Each call stages its file in a spool directory, and runs the import or export in a child process.
"""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import msgspec

from quiesce.durations import POLL_S
from quiesce.errors import ImportExportFailed, QuiesceError, SpoolFull
from quiesce.v1 import orientdb_files_pb2
from quiesce.v1.access_pb2 import RIGHT_SCHEMA, RIGHT_SECURITY
from quiesce.v1.orientdb_files_pb2 import ExportRequest, ExportResponse, ImportHeader, ImportRequest, ImportResponse
from quiesce.v1.orientdb_files_pb2_grpc import OrientDbFilesServicer
from quiesce_coordinator.api.streams import FileCall
from quiesce_coordinator.jobs.spool import Spool, SpoolDirectory
from quiesce_core.base.waiting import run_periodically
from quiesce_core.daemon.children import Child, ChildFailed, ChildProgram, run_child
from quiesce_core.server.access import CALLER, authorize_stream_header, confirm_caller, has_right
from quiesce_core.server.calls import Context

ORIENTDB_FILES_SERVICE = orientdb_files_pb2.DESCRIPTOR.services_by_name["OrientDbFiles"].full_name
CHUNK_BYTES = 256 << 10
# On SIGTERM, an import spends up to 30 s rolling back its changes. The grace period must be longer than that.
IMPORT = ChildProgram("import", "quiesce_coordinator.api.orientdb_child:import_file", ImportResponse, grace_s=40.0)
EXPORT = ChildProgram("export", "quiesce_coordinator.api.orientdb_child:export_file", ExportResponse)


class ImportTask(msgspec.Struct, frozen=True):
    """The input of the import process. `cluster` is a comma-separated list of node addresses."""

    cluster: str
    file: Path
    header: ImportHeader


class ExportTask(msgspec.Struct, frozen=True):
    """The input of the export process. `cluster` is a comma-separated list of node addresses."""

    cluster: str
    file: Path
    request: ExportRequest


class OrientDbFilesService(OrientDbFilesServicer):
    """Implements `OrientDbFiles` of orientdb_files.proto.

    Args:
        spool: provides the temporary directories for the files.
        cluster: the node addresses.
        stall_s: how long the caller may take to send or receive one message.
        idle_s: how long the child process may run without sending a report.
    """

    def __init__(self, *, spool: Spool, cluster: Sequence[str], stall_s: float, idle_s: float) -> None:
        self._spool = spool
        self._cluster = ",".join(cluster)
        self._stall_s = stall_s
        self._idle_s = idle_s
        # Tasks that wait until child processes have rolled back their work.
        self._cleanup_tasks: set[asyncio.Task[None]] = set()

    async def stop(self, limit_s: float) -> None:
        """Wait up to `limit_s` seconds for the child processes to roll back their changes."""
        if self._cleanup_tasks:
            await asyncio.wait(self._cleanup_tasks, timeout=limit_s)

    async def Import(  # type: ignore[override]  # noqa: N802 - uses context.write, so that each send can time out
        self,
        request_iterator: AsyncIterator[ImportRequest],  # noqa: ARG002
        context: Context,
    ) -> None:
        """Receive a file, then import it."""
        call = FileCall(context, self._stall_s)
        header: ImportHeader = await call.read_header()
        # The database name is in the header, which had not arrived yet when the server authorized the call.
        authorize_stream_header(header, RIGHT_SCHEMA)
        with self._allocate_directory() as (directory, resources):
            file = directory.path / "file"
            await call.receive_file(directory, file, ImportResponse)
            child = await self._start_child(resources, IMPORT, ImportTask(self._cluster, file, header))
            async for response in child:
                await call.send(response)

    async def Export(self, request: ExportRequest, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        """Export a database to a temporary file. Stream the progress first, then the file, and finally the report."""
        call = FileCall(context, self._stall_s)
        with self._allocate_directory() as (directory, resources):
            path = directory.path / ("file.json" if request.plain else "file.json.gz")
            child = await self._start_child(resources, EXPORT, ExportTask(self._cluster, path, request))
            report_parts = []
            async with _enforce_spool_limit(directory):
                async for response in child:
                    if response.report:
                        report_parts.append(response)
                    else:
                        await call.send(response)
            # The child has read with a daemon's rights, and the name may have passed to another database meanwhile.
            await confirm_caller(context)
            with path.open("rb") as stream:
                while data := await asyncio.to_thread(stream.read, CHUNK_BYTES):
                    await call.send(ExportResponse(data=data))
            for part in report_parts:
                await call.send(part)

    @contextlib.contextmanager
    def _allocate_directory(self) -> Iterator[tuple[SpoolDirectory, contextlib.AsyncExitStack]]:
        """Yield a spool directory and an exit stack for the child process. Both are cleaned up in the background."""
        resources = contextlib.AsyncExitStack()
        directory = resources.enter_context(self._spool.allocate_directory())
        # Delete the files in a thread first, because that can be slow. The spool's own cleanup then runs on the event
        # loop, as its admission pools require.
        resources.push_async_callback(lambda: asyncio.to_thread(shutil.rmtree, directory.path, ignore_errors=True))
        try:
            yield directory, resources
        except ChildFailed as failure:
            raise ImportExportFailed(detail=failure) from failure
        finally:
            task = asyncio.create_task(resources.aclose())
            self._cleanup_tasks.add(task)
            task.add_done_callback(self._cleanup_tasks.discard)

    async def _start_child[Report](
        self, resources: contextlib.AsyncExitStack, program: ChildProgram[Report], task: ImportTask | ExportTask
    ) -> Child[Report]:
        caller = CALLER.get()
        user = caller.name if caller else ""
        child = run_child(
            program,
            task,
            silence_s=self._idle_s,
            directory=task.file.parent,
            user=user,
            closes_security=not has_right(RIGHT_SECURITY),
        )
        return await resources.enter_async_context(child)


@contextlib.asynccontextmanager
async def _enforce_spool_limit(directory: SpoolDirectory) -> AsyncIterator[None]:
    """Enforce the spool's size limit on a directory that a child process writes to.

    While the block runs, a background task polls the size of the directory, and cancels the block if it is too large.

    Raises:
        SpoolFull: the limit was exceeded.
    """
    task = asyncio.current_task()
    assert task is not None  # noqa: S101 - a handler always runs in a task
    refusals: list[QuiesceError] = []

    async def reserve_current_size() -> None:
        directory.reserve_up_to(await asyncio.to_thread(_measure_directory_bytes, directory.path))

    async def watch_size() -> None:
        try:
            await run_periodically(reserve_current_size, POLL_S)
        except SpoolFull as error:
            refusals.append(error)
            task.cancel()

    watch_task = asyncio.create_task(watch_size())
    try:
        yield
    except asyncio.CancelledError:
        if not refusals:
            raise
        # The cancellation came from `watch_size`, so convert it to the error that caused it.
        task.uncancel()
        raise refusals[0] from None
    finally:
        watch_task.cancel()


def _measure_directory_bytes(directory: Path) -> int:
    size = 0
    for path in directory.iterdir():
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_size
    return size
