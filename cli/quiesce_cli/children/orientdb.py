"""The child processes that import and export OrientDB files for the coordinator's gRPC service.

They run the same code as the CLI commands. Their reports are the response messages of the gRPC call.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec

from quiesce.errors import QuiesceError
from quiesce.v1.orientdb_files_pb2 import ExportResponse, FileNotice, FileProgress, ImportResponse
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.commands.data.export import export_with_defaults
from quiesce_cli.terminal.commands.data.import_ import import_in_process, import_options_from_message
from quiesce_cli.terminal.output import JsonProgress, Output, ProgressDisplay
from quiesce_coordinator.api.orientdb import CHUNK_BYTES, ExportTask, ImportTask
from quiesce_core.daemon.child_protocol import Parent


def import_file(task: ImportTask, parent: Parent[ImportResponse]) -> None:
    """Import the uploaded file. On SIGTERM, the partially imported data is removed."""
    header = task.header
    output = _ResponseOutput(parent, ImportResponse)
    with _rename_file_in_errors(header.file_name or "the file"):
        options = import_options_from_message(header.settings)
        import_in_process(task.cluster, task.file, header.database, options, output)


def export_file(task: ExportTask, parent: Parent[ExportResponse]) -> None:
    """Export a database to a file."""
    request = task.request
    output = _ResponseOutput(parent, ExportResponse)
    with _rename_file_in_errors(request.database):
        export_with_defaults(output, task.cluster, request.database, task.file, gzip=not request.plain)


@contextmanager
def _rename_file_in_errors(name: str) -> Iterator[None]:
    """Replace the file path in errors with `name`, because the spool path means nothing to the remote caller."""
    try:
        yield
    except QuiesceError as error:
        if "file" in error.fields:
            error.fields["file"] = name
        raise


class _ResponseOutput(Output):
    """Sends a command's JSON output to the parent as response messages, instead of printing it."""

    def __init__(self, parent: Parent[Any], response_type: type[ImportResponse | ExportResponse]) -> None:
        super().__init__(output_format="json")
        self._parent = parent
        self._response_type = response_type

    def print_message(self, text: str, **details: object) -> None:
        notice = FileNotice(text=text, facts=msgspec.json.encode(to_json_form(details)))
        self._parent.report(self._response_type(message=notice))

    def print_result(self, result: object, text: str, /, **extra: object) -> None:  # noqa: ARG002
        # The result lists the records that an import skipped, so it may not fit into one message.
        report = msgspec.json.encode(to_json_form(result) | extra)
        for offset in range(0, len(report), CHUNK_BYTES):
            self._parent.report(self._response_type(report=report[offset : offset + CHUNK_BYTES]))

    @contextmanager
    def show_progress(self, title: str, *, total: int | None = None, unit: str = "") -> Iterator[ProgressDisplay]:
        def report_progress(fields: Mapping[str, Any]) -> None:
            progress = FileProgress(title=title, done=fields["done"], total=fields["total"], unit=unit)
            self._parent.report(self._response_type(progress=progress))

        with JsonProgress(title, total, unit, self._clock, report_progress) as display:
            yield display
