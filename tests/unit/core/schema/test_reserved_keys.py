"""Nodes refuse documents with invalid reserved keys. Every reader accepts whatever a node of any version has stored."""

import asyncio
import contextlib
import json
import tempfile
from datetime import UTC
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quiesce.errors import InvalidDocument, MalformedExport, UnfitValue
from quiesce.records import RID, RawRecord, decode_document
from quiesce.sql.rows import RecordRow
from quiesce.v1 import records_pb2
from quiesce.v1.databases_pb2 import PreserveSection, RecordCluster, SchemaChange
from quiesce_cli.web.record_json import row_to_json
from quiesce_cli.web.requests import encode_json
from quiesce_core._native import remove_invalid_keys, reserved_key_error
from quiesce_core.orientdb import ExportReport, ImportOptions, export_database, import_database
from quiesce_core.orientdb.imports import plan as import_plan
from quiesce_core.orientdb.options import ExportOptions, parse_engine_version
from quiesce_core.records import loader
from quiesce_core.schema.bodies import MAX_NESTING, validate_and_read_class, validate_strictly_and_read_class
from quiesce_node.offline.check import measure_extent
from tests.support.cluster import InProcessCluster
from tests.support.cluster.database import SqlDatabase
from tests.support.core import export_builder
from tests.support.core.sample_database import add_database
from tests.support.nodes import entries
from tests.support.nodes.entries import BLOB, DOCUMENT, Replica, alter, create_in, fill, update, write
from tests.support.sampling import examples

# The record clusters of the class Item, of records without a class, and of a running merge.
ITEMS = 6
CLASSLESS = 3
MERGED = 7
OLD_ENGINE = ExportOptions(engine=parse_engine_version("2.2"))
INVALID = {
    '"@rid":"#6:0"': "@rid is not allowed in a body",
    '"@type":"b"': "@type is not allowed in a body",
    '"@version":-1': "@version is not allowed in a body",
    '"\\u0040r\\u0069d" : 1': "@rid is not allowed in a body",
    '"@fieldTypes":["x"]': "@fieldTypes is not a string",
    '"@fieldTypes":null': "@fieldTypes is not a string",
    '"map":{"@fieldTypes":1}': "@fieldTypes is not a string",
    '"list":[{"@class":[],"@type":"d"}]': "@class is not a string",
}


def item(member: str) -> bytes:
    """Return a document with a dangling link, which makes readers parse it."""
    return f'{{"@class":"Item","link":"#6:999999",{member}}}'.encode()


def new_replica(directory: Path) -> Replica:
    replica = Replica(directory)
    merged = SchemaChange(create_cluster=RecordCluster(name="merged", importing=True))
    replica.apply_ok(entries.new_database(), alter(entries.new_class("Item"), merged))
    replica.apply_ok(write(entries.create("Item"), create_in(CLASSLESS, b"blob", BLOB)))
    return replica


@pytest.fixture(scope="module")
def strict(tmp_path_factory: pytest.TempPathFactory) -> Replica:
    return new_replica(tmp_path_factory.mktemp("strict"))


def store_invalid_keys() -> contextlib.AbstractContextManager[object]:
    """Let writes store the documents that the restore of an old snapshot may bring."""
    return mock.patch("quiesce_node.state.writes.applier.validate_strictly_and_read_class", validate_and_read_class)


def writes_of(body: bytes, position: int) -> list[records_pb2.Operation]:
    """Return an operation for each way to store a document."""
    by_class = records_pb2.Operation(create=records_pb2.Create(class_name="Item", kind=DOCUMENT, body=body))
    return [by_class, create_in(ITEMS, body), update(ITEMS, 0, body), fill(MERGED, (position, 1, body))]


@pytest.mark.parametrize(("member", "reason"), INVALID.items())
def test_every_kind_of_write_refuses_an_invalid_key(strict: Replica, member: str, reason: str) -> None:
    for operation in writes_of(item(member), 0):
        error, fields = strict.apply_refused(write(operation))
        assert (error, fields["detail"]) == ("INVALID_DOCUMENT", reason)


def test_reserved_keys_are_ordinary_in_values_maps_and_blobs(strict: Replica) -> None:
    body = item('"text":"@rid","map":{"@class":1,"@rid":2},"inner":{"@type":"d","@version":0,"@class":null}')
    strict.apply_ok(*map(write, writes_of(body, 1)), write(update(CLASSLESS, 0, item('"@rid":1'), None)))


def test_a_drill_reads_invalid_keys(tmp_path: Path) -> None:
    replica = new_replica(tmp_path / "node")
    with store_invalid_keys():
        for position, member in enumerate(INVALID):
            replica.apply_ok(*map(write, writes_of(item(member), position)))
        replica.apply_ok(
            write(create_in(ITEMS, item('"@fieldTypes":"link=x,link==[[","far":"#1:' + "9" * 5_000 + '"')))
        )
    replica.state.store.create_checkpoint(tmp_path / "checkpoint")
    [database] = measure_extent(tmp_path / "checkpoint", lambda _done: None).databases
    assert database.records == 3 + 3 * len(INVALID)


def _objects(keys: st.SearchStrategy[str], values: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    members = st.builds('{0}"{1}"{0}:{0}{2}{0}'.format, _spaces, keys, values)
    return st.builds(lambda parts, space: "{" + ",".join(parts) + space + "}", st.lists(members, max_size=4), _spaces)


def _typed_objects(values: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """Return objects, half of which have a list of types for their fields `a` and `b`."""
    types = st.lists(_type_entries, max_size=3).map(",".join)
    typed = st.builds('{{{}"a":{},"b":{},"@fieldTypes":"{}"}}'.format, _heads, values, values, types)
    return _objects(_keys, values) | typed


_heads = st.sampled_from(["", '"@type":"d",'])
_spaces = st.sampled_from(["", "", "", " ", "\n"])
_keys = st.sampled_from(
    ["a", "a", "b", "", "a=", "é", "@x", "@class", "@type", "@type", "@rid", "@version", "@fieldTypes", "\\u0040rid"]
)
_type_entries = st.builds(
    "{}{}{}".format,
    st.sampled_from(["a", "b", "", "@class"]),
    st.sampled_from(["=", "==", ""]),
    st.sampled_from([*"bslfdcatxzngmeu?", "", "[", "[*x]", "{*t}", "{%ff:x}", "e[x;b]"]),
)
_scalars = st.sampled_from(
    [
        "null", "true", "0", "-128", "1.5", "1e999", "9" * 30, '""', '"d"', '"NaN"', '"#4:0"', '"#4:999"', '"#-1:-1"',
        '"#99999:1"', '"\\u00234:0"', '"#4:' + "9" * 5_000 + '"', '"#' + "9" * 5_000 + ':1"', '"2014-05-13 16:53:20"',
        '"0001-01-01"', '"\\ud83d\\ude00\\n"', '"\\ud83d"',
    ]
)  # fmt: skip
_values = st.recursive(
    _scalars,
    lambda inner: st.lists(inner, max_size=3).map(lambda items: "[" + ",".join(items) + "]") | _typed_objects(inner),
    max_leaves=6,
)
bodies = st.builds("{0}{1}{0}".format, _spaces, _typed_objects(_values)).map(str.encode)
DEEPEST = b'{"a":' + b'{"@type":"d","l":"#4:999","d":"2014-05-13","a":' * (MAX_NESTING - 1) + b"1" + b"}" * MAX_NESTING


def without_invalid_keys(value: Any, *, top: bool = False) -> Any:
    """The rules of docs/formats/record.md, for JSON whose objects are tuples of pairs."""
    if isinstance(value, list):
        return [without_invalid_keys(inner) for inner in value]
    if not isinstance(value, tuple):
        return value
    is_document = top or "@type" in dict(value)
    return tuple(
        (key, without_invalid_keys(inner))
        for key, inner in value
        if not (top and key in ("@type", "@rid", "@version"))
        and not (key == "@fieldTypes" and not isinstance(inner, str))
        and not (key == "@class" and is_document and not isinstance(inner, str | None))
    )


def parsed(body: bytes) -> Any:
    return json.loads(body, object_pairs_hook=tuple)


def accepts(replica: Replica, body: bytes) -> bool:
    return not replica.write(create_in(CLASSLESS, body)).HasField("failure")


def database_with(body: bytes, kind: records_pb2.RecordKind.ValueType = DOCUMENT) -> InProcessCluster:
    cluster = InProcessCluster()
    clusters = [RecordCluster(id=0, name="internal"), RecordCluster(id=4, name="notes")]
    with store_invalid_keys():
        add_database(cluster, "source", [records_pb2.Record(cluster=4, version=1, kind=kind, body=body)], clusters)
    return cluster


async def copy_by_export(cluster: InProcessCluster, path: Path) -> tuple[bytes, ExportReport]:
    """Export the database `source` and import it. Return the body of its record after that."""
    report = await export_database(cluster.async_client.raw, "source", path, gzip=False)
    await import_database(cluster.async_client, path, "copy")
    return cluster.databases["copy"].records[4, 0].body, report


def run_statements(memory: SqlDatabase, record: RawRecord) -> None:
    rid = RID(CLASSLESS, 0)
    with store_invalid_keys():
        memory.write([create_in(CLASSLESS, record.body)])
    for projection in ("*", "a.@class, a.a", "a.asString()"):
        assert len(memory.run(f"SELECT {projection} FROM {rid}")) == 1
    # A map has no positions.
    with contextlib.suppress(UnfitValue):
        memory.run(f"SELECT b[0] FROM {rid}")
    # A field that the library cannot write is a typed error. The record can always be replaced.
    with contextlib.suppress(InvalidDocument):
        memory.run(f"UPDATE {rid} SET c = 1")
    memory.run(f"UPDATE {rid} CONTENT {{}}")


async def run_readers(body: bytes, folder: Path) -> bytes:
    """Give a stored document to every reader. Return it after an export and an import."""
    cluster = database_with(body)
    record = RawRecord.from_proto(cluster.databases["source"].records[4, 0])
    encode_json(row_to_json(RecordRow.from_record(record, UTC)))
    with SqlDatabase(InProcessCluster()) as memory:
        run_statements(memory, record)
    copied, _ = await copy_by_export(cluster, folder / "export.json")
    await import_database(None, folder / "export.json", "copy", ImportOptions(dry_run=True))
    # Record cluster 4 gets another id in both of these, so all links are rewritten.
    await import_database(cluster.async_client, folder / "export.json", "copy", ImportOptions(merge=True))
    await export_database(cluster.async_client.raw, "source", folder / "old.json", options=OLD_ENGINE)
    await import_database(None, folder / "old.json", "old", ImportOptions(dry_run=True))
    return copied


@settings(max_examples=examples(200))
@given(body=bodies)
@example(body=b' {"a":1}')
@example(body=b"{} ")
@example(body=b'{"a":"#4:0","b":1e999,"@fieldTypes":"a=x"}')
@example(body=b'{"a":["#4:999"],"@fieldTypes":"a==["}')
@example(body=b'{"@rid":{"@fieldTypes":1},"@type":"b","a":1,"@version":-1,"@fieldTypes":[]}')
@example(body=DEEPEST)
@pytest.mark.long
def test_every_reader_accepts_what_a_node_has_stored(strict: Replica, body: bytes) -> None:
    with store_invalid_keys():
        may_be_stored = accepts(strict, body)
    if not may_be_stored:
        assert not accepts(strict, body)
        return
    valid = without_invalid_keys(parsed(body), top=True)
    assert parsed(remove_invalid_keys(body)) == valid
    assert accepts(strict, body) == (valid == parsed(body)) == (reserved_key_error(body) is None)
    with tempfile.TemporaryDirectory() as folder:
        copied = asyncio.run(run_readers(body, Path(folder)))
    assert accepts(strict, copied)
    assert decode_document(copied).keys() - {"@class"} == decode_document(body).keys() - {"@class"}


def test_body_that_the_native_check_cannot_read_is_refused() -> None:
    # The standard library of Python accepts both.
    for value in (b"NaN", b'"\\ud800"'):
        assert reserved_key_error(b'{"a":%s,"@rid":"#1:1"}' % value) is not None


async def test_an_export_names_the_records_whose_keys_it_leaves_out(tmp_path: Path) -> None:
    copied, report = await copy_by_export(database_with(b'{"@rid":"#4:7","a":1}'), tmp_path / "export.json")
    assert copied == b'{"a":1}'
    assert "invalid keys were omitted from 1 record: #4:0 (@rid is not allowed in a body)" in report.notes


async def test_a_record_whose_escapes_exceed_the_size_limit_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (import_plan, loader):
        monkeypatch.setattr(module, "RECORD_BYTES", 1_000)
    body = '{{"a":"{}\\n\\"😀\\\\u0041"}}'.format("é" * 400).encode()
    cluster = database_with(body)
    assert (await copy_by_export(cluster, tmp_path / "export.json"))[0] == body


async def test_a_flat_record_that_is_no_longer_text_is_exported_as_a_blob(tmp_path: Path) -> None:
    cluster = database_with(b"\xff", BLOB)
    section = PreserveSection(section="flatRecords", json=b'["#4:0"]')
    await cluster.async_client.raw.alter_schema("source", [SchemaChange(preserve=section)])
    assert (await copy_by_export(cluster, tmp_path / "export.json"))[0] == b"\xff"


async def test_an_import_names_a_record_with_an_invalid_embedded_class(tmp_path: Path) -> None:
    path = export_builder.write_export(
        tmp_path / "export.json",
        export_builder.build_record_json(14, 0, inner={"@type": "d", "@class": [], "a": "#1:1"}),
    )
    with pytest.raises(MalformedExport, match="record #14:0: @class is not a string"):
        await import_database(InProcessCluster().async_client, path, "copy")


def test_the_invalid_class_of_an_embedded_document_is_not_read() -> None:
    assert decode_document(b'{"a":{"@type":"d","@class":[],"b":1}}') == {"a": {"b": 1}}


@pytest.mark.parametrize("depth", [MAX_NESTING + 1, 100_000])
def test_a_deep_and_malformed_body_has_the_same_error_at_any_recursion_limit(depth: int) -> None:
    # The search for strings must not begin again at each of these quotes: that would take hours.
    unclosed_string = b'"' + b'\\"' * 1_000_000
    with pytest.raises(InvalidDocument, match=f"nested more than {MAX_NESTING} levels"):
        validate_strictly_and_read_class(b'{"a":' + b"[" * depth + unclosed_string, "a record")
