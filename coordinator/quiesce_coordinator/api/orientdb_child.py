"""The child processes that import and export OrientDB files. Their reports are the responses of the gRPC call.

The coordinator itself never imports this module, so it does not load the code for OrientDB's format.
"""

import asyncio
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from quiesce.durations import NODE_STATUS_TIMEOUT_S
from quiesce.errors import DeadlineExceeded, QuiesceError, Unavailable
from quiesce.v1.orientdb_files_pb2 import ExportResponse, ImportResponse
from quiesce_coordinator.api.orientdb import CHUNK_BYTES, ExportTask, ImportTask
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.orientdb import ImportOptions, ImportProgress, ImportReport, export_database, import_database
from quiesce_core.orientdb.messages import ExportResponder, ImportResponder, import_options_from_message
from quiesce_core.server.daemon_client import DaemonClient

# Nobody can repeat a step of a long import, so its calls outlast an election or the restart of a node.
_CALL_TIMEOUT_S = 120.0


async def import_file(task: ImportTask, parent: Parent[ImportResponse]) -> None:
    """Import the uploaded file. On SIGTERM, the partially imported data is removed."""
    running_task = asyncio.current_task()
    assert running_task is not None  # noqa: S101 - the runner makes one
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running_task.cancel)

    header = task.header
    options = import_options_from_message(header.settings)
    responder = ImportResponder(parent.report, parent.is_progress_due, task.file)
    with _rename_file_in_errors(task.file, header.file_name or "the file"):
        report = await _run_import(task, options, responder)
        for part in _split_report(report.to_json()):
            parent.report(ImportResponse(report=part))
        if report.error:
            raise report.error


async def _run_import(task: ImportTask, options: ImportOptions, progress: ImportProgress) -> ImportReport:
    database = task.header.database
    try:
        # Fail early if the cluster is down from the start.
        async with DaemonClient(task.cluster, timeout=NODE_STATUS_TIMEOUT_S) as probe:
            await probe.raw.list_databases()
    except Unavailable, DeadlineExceeded:
        if options.needs_cluster:
            raise
        report = await import_database(None, task.file, database, options, progress=progress)
        report.notes.append(f"the cluster is unreachable, so only the file was checked. `{database}` may already exist")
        return report
    async with DaemonClient(task.cluster, timeout=_CALL_TIMEOUT_S) as client:
        return await import_database(client, task.file, database, options, progress=progress)


async def export_file(task: ExportTask, parent: Parent[ExportResponse]) -> None:
    """Export a database to a file."""
    request = task.request
    responder = ExportResponder(parent.report, parent.is_progress_due)
    with _rename_file_in_errors(task.file, request.database):
        async with DaemonClient(task.cluster, timeout=_CALL_TIMEOUT_S) as client:
            report = await export_database(
                client.raw, request.database, task.file, gzip=not request.plain, progress=responder
            )
    for part in _split_report(replace(report, file=None).to_json()):
        parent.report(ExportResponse(report=part))


@contextmanager
def _rename_file_in_errors(file: Path, name: str) -> Iterator[None]:
    """Replace the path in errors with `name`, because the spool path means nothing to the remote caller."""
    try:
        yield
    except QuiesceError as error:
        raise error.replace_in_fields(str(file), name) from error


def _split_report(report: dict[str, Any]) -> Iterator[bytes]:
    # A report lists skipped records and record clusters, so it may not fit into one message.
    encoded = msgspec.json.encode(report)
    return (encoded[offset : offset + CHUNK_BYTES] for offset in range(0, len(encoded), CHUNK_BYTES))
