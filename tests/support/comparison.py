"""Compares an export with a database in a cluster."""

from pathlib import Path

import msgspec

from quiesce.client import AsyncClient
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import ScanResponse
from quiesce_core.orientdb.compare import DatabaseContent, Differences, compare_databases, read_export_content
from quiesce_core.orientdb.record_text import ExportedRecord


async def compare_with_database(path: Path, client: AsyncClient, database: str) -> Differences:
    """Return the differences between an export and one consistent scan of a database."""
    answers = [ScanResponse.FromString(batch) async for batch in client.raw.scan_packed(database)]
    definition = answers[0].database if answers else Database()
    flat = msgspec.json.decode(definition.preserved.get("flatRecords", b"[]"))
    records = (
        ExportedRecord(
            one.cluster, one.position, one.version, one.kind, one.body, 0, f"#{one.cluster}:{one.position}" in flat
        )
        for answer in answers
        for one in answer.records
    )
    found = Differences()
    compare_databases(found, read_export_content(path), DatabaseContent(definition, records))
    return found
