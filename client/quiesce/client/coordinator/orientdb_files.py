"""The client that imports and exports OrientDB's files through a coordinator."""

import asyncio
import contextlib
import json
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

from quiesce import models
from quiesce.client.coordinator.calls import ServiceClient
from quiesce.errors import FileUnusable, ImportExportFailed, QuiesceError
from quiesce.records import arguments
from quiesce.rpc import methods_pb2 as rpc
from quiesce.v1.orientdb_files_pb2 import ImportHeader, ImportSettings


class AsyncOrientDbFiles(ServiceClient):
    """A client for imports and exports through a coordinator."""

    async def import_file(
        self,
        /,
        path: str | Path,
        database: str,
        *,
        on_progress: Callable[[models.ImportResponse], object] | None = None,
        **settings: Any,
    ) -> dict[str, Any]:
        """Upload an OrientDB export file and wait until it has been imported.

        Cancelling the call cancels the import, and removes what was already imported.

        Args:
            path: the path to the export file on this machine.
            database: the name of the database to create.
            on_progress: called with each progress update. It runs in the client's event loop, and must not block.
            **settings: options of `quiesce import`, such as `merge=True`, `dry_run=True`, `on_error="skip"`,
                `include_classes=["Person"]`, `exclude_classes`, `preserve_rids`, `time_zone` and `allow_restricted`.

        Returns:
            The report that `quiesce import --output json` prints, including the number of `records`.

        Raises:
            FileUnusable: the file cannot be read.
            SpoolFull: the coordinator is running too many imports and exports, or the file is too large.
            QuiesceError: the file is not a valid export, or the database already exists.

        Example:
            >>> report = coordinator.orientdb_files.export_file("shop", "shop.json.gz")
            >>> coordinator.orientdb_files.import_file("shop.json.gz", "copy", include_classes=["Person"])["records"]
            2
        """
        arguments.check_keywords(settings, ImportSettings.DESCRIPTOR.fields_by_name)
        header = arguments.build_message(
            ImportHeader,
            database=database,
            file_name=str(path),
            settings=arguments.build_message(ImportSettings, **settings),
        )
        report = b""
        async with contextlib.aclosing(self._upload(path, rpc.OrientDbFiles.Import(header=header))) as responses:
            async for response in responses:
                # A large report comes in several parts.
                report += response.report
                if on_progress is not None:
                    on_progress(models.ImportResponse.from_proto(response))
        return _parse_report(report)

    async def export_file(self, database: str, path: str | Path, *, plain: bool = False) -> dict[str, Any]:
        """Export a consistent state of a database to a file that OrientDB can import.

        Args:
            database: the database name.
            path: the file to write on this machine. An existing file is replaced only if the export succeeds.
            plain: write JSON without gzip compression.

        Returns:
            The report, with the number of `records`.

        Raises:
            UnknownDatabase: there is no such database.
            FileUnusable: the file cannot be written.
            SpoolFull: the coordinator is running too many imports and exports.

        Example:
            >>> coordinator.orientdb_files.export_file("shop", "shop.json.gz")["records"]
            2
        """
        call = rpc.OrientDbFiles.Export(database=database, plain=plain)
        report = b""
        with _replace_on_success(Path(path)) as file:
            async with contextlib.aclosing(self._stream(call)) as responses:
                async for response in responses:
                    report += response.report
                    await asyncio.to_thread(file.write, response.data)
            return _parse_report(report)


@contextlib.contextmanager
def _replace_on_success(path: Path) -> Iterator[BinaryIO]:
    """Write a file under a temporary name, so that a failed export does not destroy an earlier one."""
    partial_path = path.parent / f"{path.name}.{uuid.uuid4().hex[:8]}.partial"
    try:
        with partial_path.open("xb") as file:
            yield file
        partial_path.replace(path)
    except QuiesceError:
        raise
    except OSError as error:
        raise FileUnusable(file=path, detail=error.strerror or error) from error
    finally:
        with contextlib.suppress(OSError):
            partial_path.unlink()


def _parse_report(report: bytes) -> dict[str, Any]:
    if not report:
        raise ImportExportFailed(detail="the coordinator did not send a report")
    return dict(json.loads(report))
