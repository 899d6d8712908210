import json
import tracemalloc
from collections.abc import Callable

import lz4.frame
import msgspec
import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.v1.databases_pb2 import (
    DATABASE_STATE_IMPORTING,
    DATABASE_STATE_ONLINE,
    ClassDefinition,
    Database,
    IndexDefinition,
    IndexField,
    PropertyDefinition,
    RecordCluster,
)
from quiesce_core.snapshot.containers import (
    PACK_BYTES,
    MalformedObject,
    PackBuilder,
    PackEntry,
    compress,
    compute_digest,
    decompress,
    parse_pack_index,
    seal_json,
    unseal_json,
)
from quiesce_core.snapshot.manifest import build_snapshot_id, decode_manifest, encode_manifest, is_snapshot_id
from quiesce_core.snapshot.pages import (
    PageTable,
    SegmentRow,
    TableDatabase,
    compute_merkle_root,
    compute_table_content_id,
    decode_database_page,
    decode_table,
    encode_database_page,
    encode_database_segments,
    encode_table,
)
from tests.support.repository.manifests import MANIFEST, OLD_SOURCE
from tests.support.sampling import examples


def test_manifest_round_trip() -> None:
    assert decode_manifest(encode_manifest(MANIFEST)) == MANIFEST


def test_manifest_is_verifiable_by_independent_reader() -> None:
    data = encode_manifest(MANIFEST)
    found = json.loads(data)
    assert found["log_position"] == {"term": 3, "index": 1234, "time_ms": 1_700_000_000_000, "epoch": 99}
    assert found["format"] == 1
    checksum = found["checksum"].encode()
    assert data.startswith(b'{"checksum":"' + checksum)
    assert blake3(data.replace(checksum, b"0" * 64, 1)).hexdigest().encode() == checksum


def test_any_changed_manifest_byte_is_detected() -> None:
    data = encode_manifest(MANIFEST)
    for place in range(len(data)):
        for flip in (0x01, 0x20, 0x80):
            changed = bytearray(data)
            changed[place] ^= flip
            with pytest.raises(MalformedObject):
                decode_manifest(bytes(changed))
    for cut in (data[:-1], data + b"\n", b"", data[:40]):
        with pytest.raises(MalformedObject):
            decode_manifest(cut)


def test_future_format_version_is_refused() -> None:
    future = seal_json(msgspec.structs.replace(MANIFEST, format=4))
    with pytest.raises(MalformedObject, match="format 4 is not supported"):
        decode_manifest(future)


@pytest.mark.parametrize("snapshot_id", ["", "latest", "../x", "a/b", ".x", "a" * 129, "a b", "ä"])
def test_invalid_snapshot_ids_are_refused(snapshot_id: str) -> None:
    assert not is_snapshot_id(snapshot_id)
    with pytest.raises(MalformedObject):
        decode_manifest(seal_json(msgspec.structs.replace(MANIFEST, snapshot_id=snapshot_id)))


def test_snapshot_id_contains_timestamp() -> None:
    found = build_snapshot_id(1_795_430_702_000, 0xFF3FA9C1)
    assert found == "20261123T104502Z-3fa9c1"
    assert is_snapshot_id(found)


_json = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


@given(st.dictionaries(st.text().filter(lambda key: key != "checksum"), _json, max_size=4))
@settings(max_examples=examples(200))
def test_sealed_json_round_trip(document: dict[str, object]) -> None:
    assert unseal_json(seal_json(document)) == document


@given(st.binary(max_size=200))
def test_garbage_is_malformed_json(garbage: bytes) -> None:
    with pytest.raises(MalformedObject):
        unseal_json(garbage)


sizes = st.integers(1, 2**10)
places = st.tuples(st.integers(0, 1), st.integers(-1, 40), st.integers(0, 9), st.integers(0, 2))
digests = st.binary(min_size=32, max_size=32)


@st.composite
def tables(draw: st.DrawFn) -> PageTable:
    packs = draw(st.lists(digests, min_size=1, max_size=3, unique=True))
    rows = [
        SegmentRow(
            *place,
            draw(digests),
            draw(sizes),
            draw(sizes),
            draw(st.integers(0, len(packs) - 1)),
            *draw(st.tuples(sizes, sizes, sizes)),
        )
        for place in sorted(draw(st.sets(places, max_size=12)))
    ]
    return PageTable([TableDatabase("atlas", 7), TableDatabase("wörld", 3)], packs, rows)


@given(tables())
@settings(max_examples=examples(200))
def test_table_round_trip(table: PageTable) -> None:
    assert decode_table(encode_table(table)) == table


@given(tables(), st.data())
@settings(max_examples=examples(200))
def test_content_id_depends_only_on_content(table: PageTable, data: st.DataObject) -> None:
    replace = msgspec.structs.replace
    moved = [replace(row, pack=0, offset=5, stored_length=6, stamp=99, raw_length=1, records=0) for row in table.rows]
    elsewhere = PageTable([replace(database, id=database.id + 1) for database in table.databases], table.packs, moved)
    assert compute_table_content_id(elsewhere) == compute_table_content_id(table)
    if table.rows:
        number = data.draw(st.integers(0, len(table.rows) - 1))
        row = table.rows[number]
        for changed in (
            replace(row, digest=row.digest[1:] + bytes([row.digest[0] ^ 1])),
            replace(row, page=row.page + 10),
            replace(row, segment=9),
        ):
            rows = [*table.rows[:number], changed, *table.rows[number + 1 :]]
            assert compute_table_content_id(PageTable(table.databases, table.packs, rows)) != compute_table_content_id(
                table
            )
        fewer = table.rows[:number] + table.rows[number + 1 :]
        assert compute_table_content_id(PageTable(table.databases, table.packs, fewer)) != compute_table_content_id(
            table
        )


@given(st.lists(st.binary(max_size=5), max_size=40))
def test_merkle_tree_matches_rfc_9162(items: list[bytes]) -> None:
    def hashed(part: list[bytes]) -> bytes:
        if not part:
            return blake3(b"").digest()
        if len(part) == 1:
            return blake3(b"\x00" + part[0]).digest()
        split = 1 << (len(part) - 1).bit_length() - 1
        return blake3(b"\x01" + hashed(part[:split]) + hashed(part[split:])).digest()

    assert compute_merkle_root(items) == hashed(items)


def row(**fields: int) -> SegmentRow:
    base = {"database": 0, "cluster": 3, "page": 0, "segment": 0, "records": 1, "raw_length": 9, "pack": 0,
            "offset": 4, "stored_length": 9, "stamp": 1, **fields}  # fmt: skip
    return SegmentRow(digest=bytes(32), **base)


@pytest.mark.parametrize(
    "rows",
    [
        [row(page=1), row(page=0)],
        [row(), row()],
        [row(database=1)],
        [row(pack=1)],
        [row(cluster=-2)],
        [row(stored_length=0)],
    ],
)
def test_invalid_rows_are_refused(rows: list[SegmentRow]) -> None:
    table = PageTable([TableDatabase("a", 1)], [bytes(32)], rows)
    with pytest.raises(MalformedObject):
        encode_table(table)


def test_a_table_for_ten_million_records_is_small() -> None:
    rows = [row(page=page, offset=page % 160 * 200_000) for page in range(10_000)]
    rows = [msgspec.structs.replace(r, digest=blake3(str(r.page).encode()).digest(), stamp=10**7) for r in rows]
    data = encode_table(PageTable([TableDatabase("a", 1)], [bytes(32)], rows))
    assert len(data) < 1_000_000


@given(st.binary(max_size=100))
def test_garbage_is_a_malformed_table(garbage: bytes) -> None:
    for data in (garbage, b"QPT\x01" + garbage):
        with pytest.raises(MalformedObject):
            decode_table(data)


def packed(raws: list[bytes]) -> tuple[bytes, list[PackEntry]]:
    builder = PackBuilder()
    entries = []
    for raw in raws:
        frame = compress(raw)
        entries.append(
            PackEntry(compute_digest(raw), builder.add(compute_digest(raw), frame, len(raw)), len(frame), len(raw))
        )
    data, name = builder.finish()
    assert name == compute_digest(data)
    return data, entries


def index_of(data: bytes) -> list[PackEntry]:
    found = parse_pack_index(len(data), b"")
    while isinstance(found, int):
        found = parse_pack_index(len(data), data[-found:])
    return found


@given(st.lists(st.binary(min_size=1, max_size=2000), max_size=10))
def test_pack_index_lists_its_segments(raws: list[bytes]) -> None:
    data, entries = packed(raws)
    assert index_of(data) == entries
    assert [decompress(data[e.offset : e.offset + e.stored_length], e.raw_length) for e in entries] == raws


def lz4_frame(raw: bytes) -> bytes:
    """Return a segment as versions before Zstandard have stored it."""
    frame: bytes = lz4.frame.compress(raw, content_checksum=True, store_size=True)
    return frame


@given(st.sampled_from([compress, lz4_frame]), st.binary(min_size=1, max_size=2000), st.data())
def test_truncated_or_overlong_frame_is_refused(
    stored: Callable[[bytes], bytes], raw: bytes, data: st.DataObject
) -> None:
    frame = stored(raw)
    assert decompress(frame, len(raw)) == raw
    for wrong in (frame[: data.draw(st.integers(0, len(frame) - 1))], frame + b"\x00", frame + frame):
        with pytest.raises(MalformedObject):
            decompress(wrong, len(raw))
    with pytest.raises(MalformedObject):
        decompress(frame, len(raw) + 1)


@given(st.binary(max_size=100), st.integers(0, 1 << 40))
def test_garbage_is_a_malformed_frame(garbage: bytes, length: int) -> None:
    for data in (garbage, b"\x28\xb5\x2f\xfd" + garbage):
        with pytest.raises(MalformedObject):
            decompress(data, length)


@pytest.mark.parametrize("stored", [compress, lz4_frame])
def test_decompression_is_bounded_by_row_length(stored: Callable[[bytes], bytes]) -> None:
    frame = stored(bytes(64 << 20))
    tracemalloc.start()
    try:
        with pytest.raises(MalformedObject):
            decompress(frame, 1_000)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_any_changed_index_byte_is_detected() -> None:
    data, entries = packed([b"a" * 50, b"b" * 60])
    end = entries[-1].offset + entries[-1].stored_length
    for place in range(end, len(data)):
        changed = bytearray(data)
        changed[place] ^= 0x10
        with pytest.raises(MalformedObject):
            index_of(bytes(changed))


@pytest.mark.parametrize("data", [b"", b"QPK\x01", b"x" * 44, b"x" * 400])
def test_malformed_pack_is_refused(data: bytes) -> None:
    with pytest.raises(MalformedObject):
        index_of(data)


def test_pack_size_limit_applies_after_first_segment() -> None:
    builder = PackBuilder()
    large = bytes(PACK_BYTES + 1)
    assert builder.has_space_for(large)
    builder.add(compute_digest(b""), large, 1)
    assert not builder.has_space_for(b"x")


def database() -> Database:
    name = PropertyDefinition(name="name", type="STRING", mandatory=True, min="1", default_value="")
    name.custom_fields.update({"b": "2", "a": "1"})
    city = ClassDefinition(name="City", super_classes=["V"], cluster_ids=[3], default_cluster_id=0, oversize=1.1)
    city.properties.append(name)
    by_name = IndexDefinition(name="City.name", type="UNIQUE", id=4, maintained=True, metadata=b'{"x":\xff}')
    by_name.fields.append(IndexField(name="name", by=IndexField.BY_VALUE))
    return Database(
        name="world",
        id=7,
        state=DATABASE_STATE_ONLINE,
        changed_at=99,
        clusters=[RecordCluster(id=3, name="default", records=5, next_position=2**60)],
        classes=[city],
        indexes=[by_name],
        preserved={"info": b"\x00\xff", "a": b"{}"},
    )


def test_database_page_round_trips_except_cluster_assigned_values() -> None:
    expected = database()
    expected.id = expected.changed_at = expected.clusters[0].records = 0
    assert decode_database_page(encode_database_page(database())) == expected


def test_database_page_ignores_cluster_assigned_values() -> None:
    other = Database()
    other.CopyFrom(database())
    other.id = 8
    other.changed_at = 1000
    other.clusters[0].records = 0
    other.ClearField("preserved")
    other.preserved["a"] = b"{}"
    other.preserved["info"] = b"\x00\xff"
    assert encode_database_page(other) == encode_database_page(database())


def test_database_page_encoding_matches_the_documentation() -> None:
    page = encode_database_page(Database(name="ä", clusters=[RecordCluster(id=3, name="d", next_position=9)]))
    expected = '{"clusters":[{"id":3,"name":"d","next_position":"9"}],"format":"quiesce-database/1","name":"\\u00e4"}'
    assert page == expected.encode()


def test_importing_state_is_preserved() -> None:
    importing = database()
    importing.state = DATABASE_STATE_IMPORTING
    assert decode_database_page(encode_database_page(importing)).state == DATABASE_STATE_IMPORTING


def test_long_database_page_is_split() -> None:
    long = database()
    long.preserved["manual"] = bytes(range(256)) * (20 << 10)
    segments = encode_database_segments(long)
    assert len(segments) == 2
    assert decode_database_page(b"".join(raw for raw, _ in segments)).preserved == long.preserved


@pytest.mark.parametrize("raw", [b"", b"[]", b"{}", b'{"format":"quiesce-database/2"}', b"\xff", b"3"])
def test_malformed_database_page_is_refused(raw: bytes) -> None:
    with pytest.raises(MalformedObject):
        decode_database_page(raw)


def test_unknown_fields_are_not_silently_dropped() -> None:
    document = json.loads(encode_database_page(database()))
    document["triggers"] = ["x"]
    with pytest.raises(MalformedObject):
        decode_database_page(json.dumps(document).encode())


@pytest.mark.parametrize("old_keys", [{}, {"source": None, "cluster_name": ""}], ids=["missing", "empty"])
def test_old_manifest_is_read_in_the_current_form(old_keys: dict[str, object]) -> None:
    document = msgspec.to_builtins(MANIFEST)
    del document["source"], document["cluster_name"]
    manifest = decode_manifest(seal_json(document | old_keys))
    assert (manifest.source, manifest.cluster_name) == (OLD_SOURCE, MANIFEST.cluster_id)
    assert decode_manifest(encode_manifest(manifest)) == manifest


@pytest.mark.parametrize(("level", "has_full_state"), [(2, False), (3, True)])
def test_level_of_an_old_manifest_says_whether_it_has_the_full_state(level: int, has_full_state: bool) -> None:
    source = {"level": level, "next_database": 7, "unbuilt_indexes": [], "unbuilt_index_count": 0}
    manifest = decode_manifest(seal_json(msgspec.to_builtins(MANIFEST) | {"source": source}))
    assert (manifest.source.has_full_state, manifest.source.next_database) == (has_full_state, 7)
