"""An import finds invalid records before any data is visible. It then either fails, or skips and lists them."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given

from dev.harness.paths import ROOT
from quiesce.errors import (
    DuplicateKeyInExport,
    InvalidDatabaseName,
    InvalidDocument,
    InvalidRequest,
    InvalidSchemaChange,
    MalformedExport,
    QuiesceError,
)
from quiesce.records import Byte, Document, decode_document, encode_document
from quiesce.v1.databases_pb2 import RecordCluster
from quiesce.v1.records_pb2 import Record, RecordKind
from quiesce_cli.terminal.main import run
from quiesce_core._native import cut_records
from quiesce_core.orientdb import (
    ExportOptions,
    ImportOptions,
    ImportProgress,
    KeyConflict,
    OnError,
    SkippedRecord,
    export_database,
    import_database,
)
from quiesce_core.orientdb.export_text import format_record
from quiesce_core.orientdb.imports import check as import_check
from quiesce_core.orientdb.json_text import mask_unsafe_byte_fields, unmask_unsafe_byte_fields
from quiesce_core.orientdb.record_text import parse_record
from quiesce_core.records import loader
from quiesce_core.schema.class_filter import ExactNames
from tests.support.client.strategies import documents, typed
from tests.support.cluster import InProcessCluster
from tests.support.core.export_builder import SCHEMA, build_record_json, write_export
from tests.support.core.sample_database import add_database

CASES = ROOT / "tests" / "compat" / "interop" / "cases"
SKIP = ImportOptions(on_error=OnError.SKIP)
DRY = ImportOptions(dry_run=True)


class RecordingProgress(ImportProgress):
    def __init__(self) -> None:
        self.shared: list[KeyConflict] = []
        self.passed_over: list[SkippedRecord] = []

    def on_key_conflict(self, conflict: KeyConflict) -> None:
        self.shared.append(conflict)

    def on_record_skipped(self, skipped: SkippedRecord) -> None:
        self.passed_over.append(skipped)


@pytest.fixture
def cluster() -> InProcessCluster:
    return InProcessCluster()


@pytest.fixture
def told() -> RecordingProgress:
    return RecordingProgress()


def summarize_conflicts(shared: list[KeyConflict]) -> set[tuple[str, str, str]]:
    return {(one.key, one.rid, one.other) for one in shared}


async def test_all_key_conflicts_are_reported_with_both_records(
    cluster: InProcessCluster, told: RecordingProgress, tmp_path: Path
) -> None:
    records = [build_record_json(14, n, code=f"k{n % 1990}") for n in range(2000)] + [
        build_record_json(15, 7, code="k5")
    ]
    with pytest.raises(DuplicateKeyInExport) as caught:
        await import_database(cluster.async_client, write_export(tmp_path / "x.json", *records), "x", progress=told)
    expected = {(f'"k{n}"', f"#14:{n}", f"#14:{n + 1990}") for n in range(10)} | {('"k5"', "#14:5", "#15:7")}
    assert summarize_conflicts(told.shared) == expected
    assert caught.value.fields["count"] == "11"
    assert cluster.databases == {}


async def test_conflict_list_is_bounded_but_count_is_exact(
    cluster: InProcessCluster, told: RecordingProgress, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_check, "MAX_LISTED", 3)
    path = write_export(tmp_path / "x.json", *(build_record_json(14, n, code=f"k{n % 50}") for n in range(100)))
    report = await import_database(None, path, "x", DRY, progress=told)
    assert (report.duplicate_keys, len(report.duplicate_keys_listed), len(told.shared)) == (50, 3, 3)


async def test_dry_run_needs_no_cluster_and_creates_nothing(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json", build_record_json(14, 0, code="x", next="#15:9"), build_record_json(14, 1, code="x")
    )
    for client in (cluster.async_client, None):
        report = await import_database(client, path, "x", DRY)
        assert (report.dry_run, report.records, report.dangling, report.duplicate_keys) == (True, 2, 1, 1)
    assert not cluster.calls["create_database"]


async def get_import_error(
    cluster: InProcessCluster | None, path: Path, options: ImportOptions
) -> tuple[str, dict[str, str]]:
    """Return the error of an import, which a dry run reports instead of raising it."""
    try:
        report = await import_database(cluster and cluster.async_client, path, "x", options)
    except QuiesceError as error:
        return error.reason, error.fields
    assert report.error is not None
    return report.error.reason, report.error.fields


@pytest.mark.parametrize("fault", ["key", "value", "size"])
async def test_dry_run_reports_same_error_as_import(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(import_check, "RECORD_BYTES", 2_000)
    monkeypatch.setattr(loader, "RECORD_BYTES", 2_000)
    bad = {"key": {"code": "x"}, "value": {"code": ["no text"]}, "size": {"text": "x" * 3_000}}[fault]
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, code="x"), build_record_json(14, 7, **bad))
    if fault == "value":
        # The nodes compute the keys and refuse the record.
        cluster.fail["write"] = [InvalidDocument(where="record #14:7", detail="index `A.code`")]
    reason, fields = await get_import_error(cluster, path, ImportOptions())
    assert reason == ("DUPLICATE_KEY_IN_EXPORT" if fault == "key" else "UNFIT_RECORD_IN_EXPORT")
    assert "#14:7" in fields.values()
    assert path.read_bytes()[int(fields["byte"]) :].startswith(b'{"@type":"d","@rid":"#14:7"')
    assert cluster.databases == {}
    assert await get_import_error(None, path, DRY) == (reason, fields)


async def test_error_names_record_offset_and_value() -> None:
    path = CASES / "empty-text-in-integer-index.json"
    report = await import_database(None, path, "x", DRY)
    assert 'record #10:0 at byte 689 is not valid: index `N.i`: "" is not an integer.' in str(report.error)


@pytest.mark.parametrize(
    ("name", "classes", "error"),
    [
        ("x y", '{"name":"A","cluster-ids":[14]}', InvalidDatabaseName),
        ("x", '{"name":"A","cluster-ids":[14]},{"name":"a","cluster-ids":[15]}', InvalidSchemaChange),
        ("x", '{"name":"A","cluster-ids":[14],"properties":[{"name":"n","type":"NUMBER"}]}', InvalidSchemaChange),
    ],
)
async def test_definitions_are_refused_before_anything_is_created(
    cluster: InProcessCluster, tmp_path: Path, name: str, classes: str, error: type[QuiesceError]
) -> None:
    path = write_export(
        tmp_path / "x.json", build_record_json(14, 0), sections=(CLUSTERS, f'"schema":{{"classes":[{classes}]}}')
    )
    for options in (ImportOptions(), DRY):
        with pytest.raises(error):
            await import_database(cluster.async_client, path, name, options)
    assert not cluster.calls["create_database"]


async def test_conflicting_records_are_skipped_and_their_links_dangle(
    cluster: InProcessCluster, told: RecordingProgress, tmp_path: Path
) -> None:
    path = write_export(
        tmp_path / "x.json",
        build_record_json(14, 0, code="x", next="#15:1"),
        build_record_json(14, 1, code="y"),
        build_record_json(15, 1, code="x"),
        build_record_json(15, 2, code="x"),
    )
    report = await import_database(cluster.async_client, path, "x", SKIP, progress=told)
    assert sorted(cluster.databases["x"].records) == [(14, 0), (14, 1)]
    assert [(one.record, one.section) for one in told.passed_over] == [("#15:1", "records"), ("#15:2", "records")]
    assert "is already used by #14:0" in told.passed_over[0].reason
    text = path.read_bytes()
    assert text[told.passed_over[1].byte :].startswith(b'{"@type":"d","@rid":"#15:2"')
    assert [str(one) for one in report.dangling_listed] == ["#14:0 next -> #15:1"]
    assert (report.records, report.skipped, report.clusters) == (2, 2, {"a": 2})


async def test_malformed_record_is_skipped(cluster: InProcessCluster, told: RecordingProgress, tmp_path: Path) -> None:
    broken = '{"@type":"b","@rid":"#14:1","value":"not base64"}'
    path = write_export(
        tmp_path / "x.json",
        build_record_json(14, 0, code="x"),
        broken,
        '{"@type":"d"}',
        build_record_json(14, 2, code="y"),
    )
    with pytest.raises(MalformedExport):
        await import_database(cluster.async_client, path, "x")
    await import_database(cluster.async_client, path, "x", SKIP, progress=told)
    assert sorted(cluster.databases["x"].records) == [(14, 0), (14, 2)]
    assert [one.record for one in told.passed_over] == ["#14:1", ""]
    assert [path.read_bytes()[one.byte] for one in told.passed_over] == [ord("{")] * 2


async def test_invalid_record_is_skipped(
    cluster: InProcessCluster, told: RecordingProgress, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_check, "RECORD_BYTES", 2_000)
    deep: object = 1
    for _ in range(210):
        deep = [deep]
    records = [
        build_record_json(14, 0, deep=deep),
        build_record_json(14, 1, text="x" * 3_000),
        build_record_json(14, 2, code=["no text"]),
    ]
    path = write_export(tmp_path / "x.json", *records, build_record_json(14, 3, code="good"))
    await import_database(cluster.async_client, path, "x", SKIP, progress=told)
    assert sorted(cluster.databases["x"].records) == [(14, 3)]
    assert [one.record for one in told.passed_over] == ["#14:0", "#14:1", "#14:2"]
    report = await import_database(None, path, "x", DRY)
    assert sum("cannot be imported" in note for note in report.notes) == 3
    with pytest.raises(InvalidDocument, match="#14:0"):
        await import_database(cluster.async_client, path, "y", ImportOptions(preserve_rids=False))
    assert list(cluster.databases) == ["x"]


async def import_with_options(
    tmp_path: Path, **options: Any
) -> tuple[list[tuple[int, int]], list[str], list[str], int]:
    """Return record ids, classes, clusters, and how many links dangle. B extends A, which has the index."""
    path = write_export(
        tmp_path / "x.json",
        build_record_json(14, 0, code="x", next="#15:1"),
        build_record_json(15, 1, code="y", next="#14:0"),
    )
    cluster = InProcessCluster()
    report = await import_database(cluster.async_client, path, "x", ImportOptions(**options))
    stored = cluster.databases["x"]
    definition = stored.definition
    assert report.records == len(stored.records)
    assert {one.class_name for one in definition.indexes} <= {one.name for one in definition.classes}
    return (
        sorted(stored.records),
        [one.name for one in definition.classes],
        [one.name for one in definition.clusters],
        report.dangling,
    )


async def test_no_filter_imports_everything(tmp_path: Path) -> None:
    assert await import_with_options(tmp_path) == ([(14, 0), (15, 1)], ["A", "B"], ["internal", "a", "b"], 0)


async def test_an_included_class_brings_its_super_classes_without_records(tmp_path: Path) -> None:
    found = await import_with_options(tmp_path, include_classes=frozenset({"b"}))
    assert found == ([(15, 1)], ["A", "B"], ["internal", "a", "b"], 1)


async def test_included_super_class_brings_its_subclasses(tmp_path: Path) -> None:
    found = await import_with_options(tmp_path, include_classes=frozenset({"A"}))
    assert found == ([(14, 0), (15, 1)], ["A", "B"], ["internal", "a", "b"], 0)
    found = await import_with_options(tmp_path, include_classes=ExactNames({"A"}))
    assert found == ([(14, 0)], ["A"], ["internal", "a"], 1)


async def test_excluded_class_is_not_imported(tmp_path: Path) -> None:
    found = await import_with_options(tmp_path, exclude_classes=frozenset({"B"}))
    assert found == ([(14, 0)], ["A"], ["internal", "a"], 1)
    found = await import_with_options(tmp_path, exclude_classes=frozenset({"A"}))
    assert found == ([], [], ["internal"], 0)
    found = await import_with_options(tmp_path, exclude_classes=ExactNames({"A"}))
    assert found == ([(15, 1)], ["A", "B"], ["internal", "a", "b"], 1)


@pytest.mark.parametrize(("option", "records"), [("exclude_classes", 0), ("include_classes", 1)])
async def test_merge_knows_subclasses_from_the_database(tmp_path: Path, option: str, records: int) -> None:
    client = InProcessCluster().async_client
    await import_database(client, write_export(tmp_path / "schema.json"), "x")
    path = write_export(tmp_path / "records.json", build_record_json(15, 0, **{"@class": "B"}), sections=())
    report = await import_database(client, path, "x", ImportOptions(merge=True, **{option: frozenset({"A"})}))
    assert report.records == records


async def test_cluster_filters_select_records(tmp_path: Path) -> None:
    found = await import_with_options(tmp_path, include_clusters=frozenset({"A"}))
    assert found == ([(14, 0)], ["A", "B"], ["internal", "a", "b"], 1)
    found = await import_with_options(tmp_path, exclude_clusters=frozenset({"a"}))
    assert found == ([(15, 1)], ["A", "B"], ["internal", "a", "b"], 1)


async def test_definitions_can_be_imported_without_records(tmp_path: Path) -> None:
    found = await import_with_options(tmp_path, include_records=False)
    assert found == ([], ["A", "B"], ["internal", "a", "b"], 0)


async def test_unknown_filter_name_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="no class `Zebra`"):
        await import_with_options(tmp_path, include_classes=frozenset({"Zebra"}))
    for names in (frozenset({"B", "Zebra"}), ExactNames({"Zebra"})):
        with pytest.raises(InvalidRequest, match="no class `Zebra`"):
            await import_with_options(tmp_path, exclude_classes=names)
    with pytest.raises(InvalidRequest, match="no cluster `zebra`"):
        await import_with_options(tmp_path, exclude_clusters=frozenset({"zebra"}))


async def test_security_classes_can_be_excluded_from_any_file(tmp_path):
    found = await import_with_options(tmp_path, exclude_classes=frozenset({"OUser", "ORole", "OSecurityPolicy"}))
    assert found == await import_with_options(tmp_path)


CLUSTERS = '"clusters":[{"name":"internal","id":0},{"name":"index","id":1},{"name":"a","id":14},{"name":"b","id":15}]'
BLOB = '{"@type":"b","@rid":"#0:7","@version":1,"value":"AAAA","name":"x"}'


@pytest.fixture
def file(tmp_path: Path) -> Path:
    records = [
        BLOB,
        build_record_json(1, 0, text="mine"),
        build_record_json(14, 0),
        build_record_json(15, 0),
        build_record_json(15, 1),
    ]
    return write_export(tmp_path / "x.json", *records, sections=(CLUSTERS, SCHEMA))


@pytest.mark.parametrize("dry_run", [False, True])
async def test_import_counts_omitted_records(file: Path, dry_run: bool) -> None:
    options = ImportOptions(dry_run=dry_run, exclude_classes=frozenset({"B"}))
    report = await import_database(InProcessCluster().async_client, file, "x", options)
    # One of `internal` is the schema of OrientDB.
    assert report.left_out == {"internal": 2, "index": 1, "b": 2}
    assert (report.records, report.engine_records) == (1, 3)
    assert "dropped 1 key from blobs, because a blob stores only its value" in report.notes


def test_import_command_reports_omitted_records(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["import", str(file), "--database", "x", "--dry-run", "--cluster", InProcessCluster().addresses]
    assert run(arguments) == 0
    assert "would not be imported" not in capsys.readouterr().out
    assert run([*arguments, "--exclude-class", "B"]) == 0
    omitted = "5 records in the file would not be imported: 2 of `internal`, 1 of `index`, 2 of `b`; 3 of them are"
    assert omitted in capsys.readouterr().out
    assert run([*arguments, "--output", "json"]) == 0
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["left_out"] == {"internal": 2, "index": 1}


async def test_export_counts_omitted_records(tmp_path: Path) -> None:
    cluster = InProcessCluster()
    body = encode_document(Document(text="mine"))
    places = [(0, 0), (0, 1), (0, 7), (1, 0), (4, 0), (5, 0)]
    records = [
        Record(cluster=number, position=at, version=1, kind=RecordKind.RECORD_KIND_DOCUMENT, body=body)
        for number, at in places
    ]
    names = {0: "internal", 1: "index", 4: "notes", 5: "drafts"}
    add_database(cluster, "x", records, [RecordCluster(id=number, name=name) for number, name in names.items()])
    options = ExportOptions(exclude_clusters=frozenset({"drafts"}))
    report = await export_database(cluster.async_client.raw, "x", tmp_path / "x.json.gz", options=options)
    assert report.left_out == {"internal": 2, "drafts": 1}
    assert [note for note in report.notes if "imports will skip" in note] == [
        "imports will skip the records of record cluster `internal`, because OrientDB uses it internally",
        "imports will skip the records of record cluster `index`, because OrientDB uses it internally",
    ]


DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT


def round_trip_body(body: bytes) -> bytes:
    record = Record(cluster=14, position=3, version=7, kind=DOCUMENT, body=body)
    text = format_record(record)
    back = parse_record(text, 0)
    assert back[:4] == (14, 3, 7, DOCUMENT)
    # The native parser either gives the same result, or leaves the record to the Python parser.
    rows, *_ = cut_records(text + b"]", 0, 0, True, 1, DOCUMENT)
    assert rows in ([], [tuple(back)])
    return back.body


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:Generating overly large repr")
@given(documents)
@example(Document(a=b"", b=Byte(-128), c=Document(d=b"", e=[b"", Byte(-128)])))
def test_any_document_survives_round_trip(document: Document) -> None:
    body = encode_document(document)
    back = round_trip_body(body)
    assert typed(decode_document(back)) == typed(document)
    # Encoding the result gives the original body, and a second round trip changes nothing.
    assert encode_document(decode_document(back)) == body
    assert round_trip_body(back) == back


@pytest.mark.parametrize(
    ("body", "written"),
    [
        ('{"a":-128,"@fieldTypes":"a=b"}', '{"a":-128,"@fieldTypes":"a==b"}'),
        ('{"a":-100,"@fieldTypes":"a=b"}', '{"a":-100,"@fieldTypes":"a==b"}'),
        ('{"a":"","x":1,"@fieldTypes":"a=b,x=l"}', '{"a":null,"x":1,"@fieldTypes":"a==b,x=l"}'),
        (
            '{"e":{"@type":"d","@version":0,"a":"","@fieldTypes":"a=b"}}',
            '{"e":{"@type":"d","@version":0,"a":null,"@fieldTypes":"a==b"}}',
        ),
        # None of these stops an engine.
        ('{"a":-12,"b":"AQ==","c":"","@fieldTypes":"a=b,b=b"}', '{"a":-12,"b":"AQ==","c":"","@fieldTypes":"a=b,b=b"}'),
        ('{"a":-99,"@fieldTypes":"a=b"}', '{"a":-99,"@fieldTypes":"a=b"}'),
        ('{"a":-128,"b":"=b"}', '{"a":-128,"b":"=b"}'),
    ],
)
def test_unsafe_byte_values_are_masked(body: str, written: str) -> None:
    assert mask_unsafe_byte_fields(body.encode()).decode() == written
    assert unmask_unsafe_byte_fields(written.encode()).decode() == body


@pytest.mark.parametrize(
    ("body", "fields"),
    [
        (b'{\n\t"a": "\\u00e9 \\n",\r\n "b": [1, 2]\n}', {"a": "é \n", "b": [1, 2]}),
        (b"{ }", {}),
        ('{ "a": "é\x7f" }'.encode(), {"a": "é\x7f"}),
    ],
)
def test_white_space_in_stored_body_is_removed(body: bytes, fields: dict[str, Any]) -> None:
    text = format_record(Record(cluster=1, position=2, version=3, kind=DOCUMENT, body=body))
    assert json.loads(text) == {"@type": "d", "@rid": "#1:2", "@version": 3, **fields}
    assert b"\n" not in text
