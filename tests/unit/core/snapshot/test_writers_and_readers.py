"""Readers accept whatever a writer produces. A writer that cannot keep to their limits fails."""

import math
from typing import Any

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from quiesce.errors import QuiesceError, SnapshotUnreadable
from quiesce.limits import DEFINITION_BYTES
from quiesce.v1 import databases_pb2 as db
from quiesce_core.snapshot import containers, pages
from quiesce_core.snapshot.containers import MalformedObject, PackBuilder, parse_pack_index
from quiesce_core.snapshot.manifest import decode_manifest, encode_manifest
from quiesce_core.snapshot.pages import (
    PageTable,
    SegmentRow,
    TableDatabase,
    decode_database_page,
    decode_key_owners,
    decode_table,
    encode_database_page,
    encode_database_segments,
    encode_key_owners,
    encode_table,
)
from tests.support.repository.manifests import MANIFEST
from tests.support.sampling import examples

SCALARS: dict[int, st.SearchStrategy[Any]] = {
    FieldDescriptor.TYPE_STRING: st.text(max_size=4) | st.sampled_from(["\0", "@type", "NaN", "\ufffe", "\U0010ffff"]),
    FieldDescriptor.TYPE_BYTES: st.binary(max_size=4),
    FieldDescriptor.TYPE_BOOL: st.booleans(),
    FieldDescriptor.TYPE_ENUM: st.integers(0, 9),
    FieldDescriptor.TYPE_FIXED64: st.integers(0, 2**64 - 1),
    FieldDescriptor.TYPE_FLOAT: st.floats(width=32) | st.sampled_from([3.4028234e38, -3.4028234e38, 1e-45]),
    FieldDescriptor.TYPE_UINT32: st.integers(0, 32_767),
    FieldDescriptor.TYPE_UINT64: st.integers(0, 2**64 - 1),
}
# Arguments of commands and names of files may have surrogates.
PYTHON_TEXTS = st.text(st.characters(exclude_categories=()) | st.just("\udcff"), max_size=5)
PYTHON_VALUES = st.recursive(
    st.none() | st.integers() | st.floats() | PYTHON_TEXTS,
    lambda values: st.lists(values, max_size=2) | st.dictionaries(PYTHON_TEXTS, values, max_size=2),
    max_leaves=4,
)
NUMBERS = st.integers(0, 5) | st.sampled_from([2**bits + step for bits in (10, 15, 26, 53, 63) for step in (-1, 0, 1)])


def field_values(field: FieldDescriptor) -> st.SearchStrategy[Any]:
    message = field.message_type
    if message is not None and message.GetOptions().map_entry:
        key, value = map(field_values, message.fields)
        return st.dictionaries(key, value, max_size=2)
    values = SCALARS[field.type] if message is None else messages(message)
    return st.lists(values, max_size=2) if field.is_repeated else values


def messages(descriptor: Descriptor) -> st.SearchStrategy[dict[str, Any]]:
    """Return arguments for any message of a type, also for fields that are added later."""
    return st.fixed_dictionaries({}, optional={field.name: field_values(field) for field in descriptor.fields})


@settings(max_examples=examples(250))
@given(messages(db.Database.DESCRIPTOR))
def test_any_definition_round_trips(fields: dict[str, Any]) -> None:
    written = db.Database(**fields)
    read = decode_database_page(b"".join(raw for raw, _ in encode_database_segments(written)))
    assert (read.name, read.preserved) == (written.name, written.preserved)
    assert read.unfinished_undo == written.unfinished_undo
    assert list(map(str, read.classes)) == list(map(str, written.classes))
    assert list(read.indexes) == [index for index in written.indexes if not index.HasField("build")]


@pytest.mark.parametrize(
    "part",
    [
        db.Database(classes=[db.ClassDefinition(custom_fields={"": "\x01" * 10_000})]),
        db.Database(indexes=[db.IndexDefinition(fields=[db.IndexField(by="BY_MAP_KEY", nulls_ignored=True)] * 1_000)]),
    ],
)
def test_the_largest_definition_fits_its_page(part: db.Database) -> None:
    dropped = db.IdAllocation(dropped_clusters=dict.fromkeys(range(32_768), 2**63))
    growth = len(encode_database_page(part)) / part.ByteSize()
    assert growth * DEFINITION_BYTES + len(encode_database_page(db.Database(allocation=dropped))) < pages.MAX_PAGE_BYTES


def test_a_page_that_readers_refuse_is_not_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "MAX_PAGE_BYTES", 100)
    with pytest.raises(SnapshotUnreadable, match="database `shop`"):
        encode_database_segments(db.Database(name="shop", preserved={"x": bytes(100)}))


@given(PYTHON_TEXTS, PYTHON_VALUES)
def test_any_text_or_measurement_leaves_the_manifest_readable(software: str, value: object) -> None:
    manifest = replace(MANIFEST, software=software, impact={"value": value, "p99": math.nan})
    assert decode_manifest(encode_manifest(manifest)).packs == MANIFEST.packs


@pytest.mark.parametrize("change", [{"policy": "x" * 513}, {"started_ms": 10**15}, {"node_id": 2**63}])
def test_a_manifest_that_readers_refuse_is_not_written(change: dict[str, Any]) -> None:
    with pytest.raises(SnapshotUnreadable, match="manifest"):
        encode_manifest(replace(MANIFEST, **change))


@given(st.sampled_from(["cluster", "page", "segment", "records", "raw_length", "offset", "stamp"]), NUMBERS)
def test_a_page_table_is_readable_or_not_written(field: str, number: int) -> None:
    row = replace(SegmentRow(0, 3, 0, 0, bytes(32), 1, 9, 0, 4, 9, 1), **{field: number})
    table = PageTable([TableDatabase("a", 1)], [bytes(32)], [row])
    try:
        data = encode_table(table)
    except MalformedObject:
        return
    except QuiesceError as error:
        if not isinstance(error, SnapshotUnreadable):
            raise
        return
    assert decode_table(data) == table


def test_a_pack_of_tiny_segments_stays_within_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(containers, "PACK_BYTES", 32 << 10)
    monkeypatch.setattr(containers, "MAX_PACK_BYTES", 64 << 10)
    # The frame of a segment with one empty record has 28 bytes, and its index entry 44.
    builder = PackBuilder()
    frame = bytes(28)
    while builder.has_space_for(frame):
        builder.add(bytes(32), frame, 19)
    builder.add_nonce(bytes(16))
    data, _ = builder.finish()
    assert isinstance(parse_pack_index(len(data), data), list)


@given(st.lists(st.tuples(st.binary(), st.none() | st.tuples(st.integers(0, 32_767), st.integers(0, 2**63 - 1)))))
def test_any_key_owners_round_trip(owners: list[pages.KeyOwner]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pages, "SEGMENT_BYTES", 40)
        written = list(encode_key_owners(owners))
    assert [owner for page in written for owner in decode_key_owners(page)] == owners
    for page in written:
        with pytest.raises(MalformedObject):
            decode_key_owners(page[:-1])


def test_owner_page_of_version_1_stays_readable() -> None:
    """The first recorded sites have no owner page, so these bytes stand in for one."""
    page = bytes.fromhex("514b4f01  0001 0008 0000000000000002 61  0001 ffff 0000000000000000 62")
    assert decode_key_owners(page) == [(b"a", (8, 2)), (b"b", None)]
