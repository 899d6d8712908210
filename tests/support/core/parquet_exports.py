"""Exports of given bodies without a cluster, and a reader that rebuilds the documents as the format says."""

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq

from quiesce.records import RID, Document, decode_document
from quiesce.v1.databases_pb2 import Database, PropertyDefinition
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Record, ScanResponse
from quiesce_cli.parquet.destination import MANIFEST, ExportDestination
from quiesce_cli.parquet.exporter import ParquetManifest, export_parquet
from quiesce_core.base.paths import Bucket


class ScannedDatabase:
    """A database whose scan has a message for each record. After `failures[0]` has ended a scan, it is removed."""

    def __init__(self) -> None:
        self.definition = Database(name="shop")
        self.records: list[Record] = []
        self.failures: list[Exception] = []

    def add_class(
        self, name: str, types: Mapping[str, str], bodies: Sequence[bytes] = (), extends: Sequence[str] = ()
    ) -> ScannedDatabase:
        """Add a class with a record cluster. A type may be followed by the type of its items."""
        properties = [
            PropertyDefinition(name=field, type=text.partition(" ")[0], linked_type=text.partition(" ")[2])
            for field, text in types.items()
        ]
        cluster_ids = [self.add_cluster(bodies)]
        self.definition.classes.add(name=name, super_classes=extends, properties=properties, cluster_ids=cluster_ids)
        return self

    def add_cluster(self, bodies: Sequence[bytes]) -> int:
        cluster = len(self.definition.clusters)
        self.definition.clusters.add(id=cluster, name=f"c{cluster}", records=len(bodies))
        self.records += (
            Record(cluster=cluster, position=position, version=position + 1, kind=RECORD_KIND_DOCUMENT, body=body)
            for position, body in enumerate(bodies)
        )
        return cluster

    async def scan_packed(self, database: str) -> AsyncGenerator[bytes]:
        yield ScanResponse(index=7, database=self.definition).SerializeToString()
        for record in self.records:
            yield ScanResponse(index=7, records=[record]).SerializeToString()
        if self.failures:
            raise self.failures.pop(0)

    def export(self, location: Path | Bucket, *, overwrite: bool = True, **options: Any) -> ParquetManifest:
        return asyncio.run(export_parquet(self, "shop", ExportDestination(location, overwrite=overwrite), **options))


def read_rows(directory: Path, class_name: str | None) -> list[dict[str, Any]]:
    """Return the rows of a class. `document` has the fields from the columns and from the JSON together."""
    datasets = json.loads((directory / MANIFEST).read_text())["datasets"]
    rows = []
    for name in next(dataset["files"] for dataset in datasets if dataset["class_name"] == class_name):
        table = pq.ParquetFile(directory / name).read()
        table.validate(full=True)
        for row in table.to_pylist(maps_as_pydicts="strict"):
            document = Document({"@class": class_name} if class_name else {})
            document |= decode_document(row["_json"].encode())
            for field in table.schema:
                if b"property" in (field.metadata or {}) and row[field.name] is not None:
                    property_name = field.metadata[b"property"].decode()
                    assert property_name not in document
                    document[property_name] = _to_field_value(row[field.name], field.metadata[b"type"].decode())
            rows.append(row | {"document": document})
    return rows


def _to_field_value(value: Any, property_type: str) -> Any:
    if not property_type.startswith("LINK") or value is None:
        return value
    if isinstance(value, dict):
        return {key: _to_field_value(item, "LINK") for key, item in value.items()}
    return [_to_field_value(item, "LINK") for item in value] if isinstance(value, list) else RID(value)
