"""The snapshot format, without any I/O. docs/formats/snapshot.md describes it.

A manifest names a page table, whose rows name the segments in packs. The bytes depend on the records alone, never on
the replica or on the time.
"""

from quiesce_core.snapshot.containers import (
    MalformedObject,
    PackBuilder,
    PackEntry,
    compress,
    compute_digest,
    decompress,
    parse_pack_index,
)
from quiesce_core.snapshot.manifest import (
    FORMAT_VERSION,
    DatabaseSummary,
    Manifest,
    ManifestPosition,
    PackSummary,
    TableSummary,
    Totals,
    build_snapshot_id,
    decode_manifest,
    encode_manifest,
    is_snapshot_id,
)
from quiesce_core.snapshot.pages import (
    DATABASE_PAGE,
    PageTable,
    SegmentRow,
    TableDatabase,
    compute_table_content_id,
    decode_database_page,
    decode_table,
    encode_database_page,
    encode_database_segments,
    encode_table,
    parse_record_count,
)

__all__ = [
    "DATABASE_PAGE",
    "FORMAT_VERSION",
    "DatabaseSummary",
    "MalformedObject",
    "Manifest",
    "ManifestPosition",
    "PackBuilder",
    "PackEntry",
    "PackSummary",
    "PageTable",
    "SegmentRow",
    "TableDatabase",
    "TableSummary",
    "Totals",
    "build_snapshot_id",
    "compress",
    "compute_digest",
    "compute_table_content_id",
    "decode_database_page",
    "decode_manifest",
    "decode_table",
    "decompress",
    "encode_database_page",
    "encode_database_segments",
    "encode_manifest",
    "encode_table",
    "is_snapshot_id",
    "parse_pack_index",
    "parse_record_count",
]
