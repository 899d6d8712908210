"""The gRPC service for imports and exports."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import msgspec

from coordinator.api.streams import FileCall
from coordinator.state.spool import (
    ImportExportProcess,
    OutputLine,
    Spool,
    SpoolDirectory,
    append_to_file,
)
from quiesce.errors import SpoolFull
from quiesce.v1 import orientdb_pb2
from quiesce.v1.access_pb2 import RIGHT_SCHEMA
from quiesce.v1.orientdb_pb2 import (
    ExportRequest,
    ExportResponse,
    FileNotice,
    FileProgress,
    ImportHeader,
    ImportRequest,
    ImportResponse,
)
from quiesce.v1.orientdb_pb2_grpc import OrientDbFilesServicer
from quiesce_core.server.access import authorize_stream_header
from quiesce_core.server.calls import Context

ORIENTDB_FILES_SERVICE = orientdb_pb2.DESCRIPTOR.services_by_name["OrientDbFiles"].full_name
CHUNK_BYTES = 256 << 10
_SIZE_POLL_S = 0.2


class OrientDbFilesService(OrientDbFilesServicer):
    """Implements `OrientDbFiles` of orientdb.proto.

    Args:
        spool: the directory for the files.
        cluster: addresses of the nodes.
        stall_s: maximum time in which the caller sends or accepts no message.
        idle_s: maximum time without output of the child process.
    """

    def __init__(self, *, spool: Spool, cluster: Sequence[str], stall_s: float, idle_s: float) -> None:
        self._spool = spool
        self._cluster = ",".join(cluster)
        self._stall_s = stall_s
        self._idle_s = idle_s
        # Tasks that wait until child processes have rolled back their work.
        self._cleanup_tasks: set[asyncio.Task[None]] = set()

    async def stop(self, limit_s: float) -> None:
        """Wait `limit_s` seconds at most until child processes have rolled back their work."""
        if self._cleanup_tasks:
            await asyncio.wait(self._cleanup_tasks, timeout=limit_s)

    async def Import(  # type: ignore[override]  # noqa: N802 - it writes to its context, which can be waited for
        self,
        request_iterator: AsyncIterator[ImportRequest],  # noqa: ARG002
        context: Context,
    ) -> None:
        """Receive a file, then import it."""
        call = FileCall(context, self._stall_s)
        header: ImportHeader = await call.read_header()
        # The guard has only seen the call, and not the name of the database.
        authorize_stream_header(header, RIGHT_SCHEMA)
        async with self._open_process() as (directory, process):
            file = directory.path / "file"
            await call.receive_file(directory, file, ImportResponse)
            arguments = ["import", str(file), f"--database={header.database}", f"--cluster={self._cluster}"]
            settings_path = directory.path / "settings"
            with settings_path.open("wb") as settings_file:
                await asyncio.to_thread(append_to_file, settings_file, header.settings.SerializeToString())
            arguments.append(f"--settings={settings_path}")
            async for line in process.run(arguments, file_name=header.file_name or "the file"):
                if line.get("type") == "result":
                    for part in _split_report_into_chunks(line):
                        await call.send(ImportResponse(report=part))
                else:
                    await call.send(_build_response(ImportResponse, line))

    async def Export(self, request: ExportRequest, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        """Export to a file, then send it."""
        call = FileCall(context, self._stall_s)
        async with self._open_process() as (directory, process):
            path = directory.path / ("file.json" if request.plain else "file.json.gz")
            arguments = ["export", f"--cluster={self._cluster}", *(["--plain"] if request.plain else [])]
            arguments += ["--", request.database, str(path)]
            result: OutputLine = {}
            async with _enforce_spool_limit(directory):
                async for line in process.run(arguments, file_name=request.database):
                    if line.get("type") == "result":
                        result = line
                    else:
                        await call.send(_build_response(ExportResponse, line))
            with path.open("rb") as stream:
                while data := await asyncio.to_thread(stream.read, CHUNK_BYTES):
                    await call.send(ExportResponse(data=data))
            for part in _split_report_into_chunks(result):
                await call.send(ExportResponse(report=part))

    @contextlib.asynccontextmanager
    async def _open_process(self) -> AsyncIterator[tuple[SpoolDirectory, ImportExportProcess]]:
        """Provide a directory and a child process for one call. They are cleaned up in the background."""
        resources = contextlib.ExitStack()
        directory = resources.enter_context(self._spool.allocate_directory())
        process = ImportExportProcess(directory, idle_s=self._idle_s)
        try:
            yield directory, process
        finally:
            task = asyncio.create_task(_clean_up_process(process, directory, resources))
            self._cleanup_tasks.add(task)
            task.add_done_callback(self._cleanup_tasks.discard)


@contextlib.asynccontextmanager
async def _enforce_spool_limit(directory: SpoolDirectory) -> AsyncIterator[None]:
    """Count the bytes that a child process writes while the block runs.

    Raises:
        SpoolFull: there are too many bytes. The block is cancelled.
    """
    task = asyncio.current_task()
    assert task is not None  # noqa: S101 - a handler runs in one
    refusals: list[SpoolFull] = []

    async def watch_size() -> None:
        while True:
            try:
                directory.reserve_up_to(await asyncio.to_thread(_measure_directory_bytes, directory.path))
            except SpoolFull as error:
                refusals.append(error)
                task.cancel()
                return
            await asyncio.sleep(_SIZE_POLL_S)

    watch_task = asyncio.create_task(watch_size())
    try:
        yield
    except asyncio.CancelledError:
        if not refusals:
            raise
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


async def _clean_up_process(
    process: ImportExportProcess, directory: SpoolDirectory, resources: contextlib.ExitStack
) -> None:
    with resources:
        await process.terminate()
        # Deleting large files takes time, and the pools of the spool must stay on the event loop.
        await asyncio.to_thread(shutil.rmtree, directory.path, ignore_errors=True)


def _to_progress_message(line: OutputLine) -> FileProgress:
    return FileProgress(
        title=str(line.get("title", "")),
        done=int(line.get("done", 0)),
        total=int(line.get("total") or 0),
        unit=str(line.get("unit", "")),
    )


def _to_notice(line: OutputLine) -> FileNotice:
    details = {name: value for name, value in line.items() if name not in {"type", "text"}}
    return FileNotice(text=str(line.get("text", "")), facts=msgspec.json.encode(details))


def _split_report_into_chunks(line: OutputLine) -> Iterator[bytes]:
    """Return the result in parts that fit into messages. It lists all records that an import has skipped."""
    report = msgspec.json.encode({name: value for name, value in line.items() if name != "type"})
    return (report[offset : offset + CHUNK_BYTES] for offset in range(0, len(report), CHUNK_BYTES))


def _build_response(
    response_type: type[ImportResponse | ExportResponse], line: OutputLine
) -> ImportResponse | ExportResponse:
    return (
        response_type(progress=_to_progress_message(line))
        if line.get("type") == "progress"
        else response_type(message=_to_notice(line))
    )
