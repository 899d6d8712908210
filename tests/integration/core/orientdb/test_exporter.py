"""An export reproduces the imported data in OrientDB's format, and a comparison finds any difference."""

import contextlib
import gzip
import json
import os
import random
from pathlib import Path
from unittest.mock import ANY

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dev.harness.paths import EXAMPLES, SMALL_EXPORTS
from quiesce.errors import FileExists, FileUnusable, InvalidOption, InvalidRequest, Unavailable, UnknownDatabase
from quiesce.v1.databases_pb2 import ClassDefinition, RecordCluster
from quiesce.v1.records_pb2 import Record, RecordKind
from quiesce_cli.terminal.commands.data.export import build_export_options
from quiesce_core.orientdb import (
    ExportOptions,
    ExportProgress,
    ImportOptions,
    OnError,
    build_export_path,
    compare_exports,
    export_database,
    import_database,
    parse_import_options,
)
from quiesce_core.orientdb.export_file import ExportFile
from quiesce_core.orientdb.export_text import format_record
from quiesce_core.orientdb.json_text import to_ascii_json
from quiesce_core.orientdb.options import ENGINES, parse_engine_version, parse_export_options
from quiesce_core.orientdb.reader import ByteSource
from quiesce_core.records.lossless_json import quote_json_string
from tests.support.cluster import InProcessCluster
from tests.support.comparison import compare_with_database
from tests.support.core.sample_database import add_database
from tests.support.nodes import entries

DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
BLOB = RecordKind.RECORD_KIND_BLOB


@pytest.fixture
def cluster() -> InProcessCluster:
    return InProcessCluster()


def limit_scan_messages(monkeypatch: pytest.MonkeyPatch, size_bytes: int) -> None:
    monkeypatch.setattr("quiesce.client.raw.MESSAGE_BYTES", size_bytes)


def add_small_database(cluster: InProcessCluster, count: int = 5) -> None:
    records = [Record(cluster=4, position=n, version=1, kind=DOCUMENT, body=b'{"n":%d}' % n) for n in range(count)]
    add_database(cluster, "small", records, [RecordCluster(id=0, name="internal"), RecordCluster(id=4, name="some")])


def list_file_names(folder: Path) -> list[str]:
    return sorted(one.name for one in folder.iterdir())


@pytest.mark.extended
async def test_every_file_survives_the_round_trip(cluster: InProcessCluster, tmp_path: Path) -> None:
    # The large file goes through three real nodes in tests/e2e.
    for path in SMALL_EXPORTS:
        await import_database(cluster.async_client, path, "first")
        out = tmp_path / f"{path.name}.out.gz"
        report = await export_database(cluster.async_client.raw, "first", out)
        document = json.loads(gzip.decompress(out.read_bytes()))
        assert list(document)[:6] == ["info", "clusters", "schema", "records", "brokenRids", "indexes"]
        assert [one["id"] for one in document["clusters"]] == list(range(len(document["clusters"])))
        assert gzip.decompress(out.read_bytes()).isascii()
        # The export adds OrientDB's three internal records.
        assert len(document["records"]) == report.records + 3

        differences = compare_exports(path, out)
        assert differences.listed == [], path.name
        assert differences.equal_records == report.records
        # A second round trip must change nothing except the database name.
        await import_database(cluster.async_client, out, "second")
        again = tmp_path / "again.gz"
        await export_database(cluster.async_client.raw, "second", again, overwrite=True)
        one, other = (json.loads(gzip.decompress(file.read_bytes())) for file in (out, again))
        assert (one["info"].pop("name"), other["info"].pop("name")) == ("first", "second")
        assert one == other
        await cluster.async_client.drop_database("first")
        await cluster.async_client.drop_database("second")


async def test_template_survives_round_trip(cluster: InProcessCluster, tmp_path: Path) -> None:
    """Except for `info`, the export equals a template that OrientDB 3.2 is known to import completely."""
    path = EXAMPLES / "orient-3.2-template.json"
    await import_database(cluster.async_client, path, "empty32")
    out = tmp_path / "out.json"
    await export_database(cluster.async_client.raw, "empty32", out, gzip=False)
    model = json.loads(path.read_text())
    ours = json.loads(out.read_text())
    info = ours.pop("info")
    expected = model.pop("info")
    assert list(info) == [*(key for key in expected if key != "engine-build"), "quiesce"]
    for key in ("name", "default-cluster-id", "exporter-version", "schemaRecordId", "indexMgrRecordId"):
        assert info[key] == expected[key]
    model["schema"]["classes"].sort(key=lambda one: one["name"])
    for role in (one for one in model["records"] if one.get("@class") == "ORole"):
        # OrientDB writes no type for a map of links, and reads it.
        role["@fieldTypes"] = "policies=m"
    assert ours == model
    # Not only the same values: the same order of keys.
    assert json.dumps(ours) == json.dumps(model)


@pytest.mark.long
async def test_the_same_content_gives_the_same_bytes(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    number = random.Random(1).randrange
    records = [
        Record(cluster=4, position=n, version=1, kind=DOCUMENT, body=b'{"n":%d}' % number(10**9)) for n in range(40_000)
    ]
    add_database(cluster, "small", records, [RecordCluster(id=0, name="internal"), RecordCluster(id=4, name="some")])
    for size_bytes, name in ((10_000, "a"), (1 << 20, "b")):
        limit_scan_messages(monkeypatch, size_bytes)
        await export_database(cluster.async_client.raw, "small", tmp_path / f"{name}.json", gzip=False)
        await export_database(cluster.async_client.raw, "small", tmp_path / f"{name}.gz")
    # The size of the scan messages affects neither the plain nor the compressed file.
    for kind in ("json", "gz"):
        assert (tmp_path / f"a.{kind}").read_bytes() == (tmp_path / f"b.{kind}").read_bytes()
    assert gzip.decompress((tmp_path / "a.gz").read_bytes()) == (tmp_path / "a.json").read_bytes()


async def test_filler_clusters_are_added_on_export_and_dropped_on_import(
    cluster: InProcessCluster, tmp_path: Path
) -> None:
    add_small_database(cluster)
    out = tmp_path / "out.json"
    await export_database(cluster.async_client.raw, "small", out, gzip=False)
    names = [one["name"] for one in json.loads(out.read_text())["clusters"]]
    assert names == ["internal", "index", "manindex", "default", "some"]
    await import_database(cluster.async_client, out, "back")
    assert [one.name for one in cluster.databases["back"].definition.clusters] == [
        "internal", "index", "manindex", "some",
    ]  # fmt: skip


async def test_export_reports_progress_and_totals(cluster: InProcessCluster, tmp_path: Path) -> None:
    seen: list[object] = []

    class Lines(ExportProgress):
        def on_scan_started(self, records: int) -> None:
            seen.extend(["started", records])

        def on_records_written(self, records: int) -> None:
            seen.append(records)

        def on_cluster_done(self, name: str, records: int) -> None:
            seen.append((name, records))

    add_small_database(cluster, 3_000)
    report = await export_database(cluster.async_client.raw, "small", tmp_path / "x.gz", progress=Lines())
    assert seen == ["started", 3_000, ("internal", 0), ANY, 3_000, ("some", 3_000)]
    assert (report.index, report.records, report.clusters) == (cluster.replica.state.applied[0], 3_000, {"some": 3_000})
    assert report.bytes_out == (tmp_path / "x.gz").stat().st_size


async def test_an_open_file_gets_the_same_bytes(cluster: InProcessCluster, tmp_path: Path) -> None:
    add_small_database(cluster)
    await export_database(cluster.async_client.raw, "small", tmp_path / "x.json.gz")
    with (tmp_path / "open").open("wb") as file:
        report = await export_database(cluster.async_client.raw, "small", file.fileno())
    assert (tmp_path / "open").read_bytes() == (tmp_path / "x.json.gz").read_bytes()
    assert (report.file, report.bytes_out) == (None, (tmp_path / "open").stat().st_size)


async def test_export_to_open_file_is_not_restarted(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broken scan starts again, but not after data has been sent."""
    limit_scan_messages(monkeypatch, 200)
    add_small_database(cluster, 50)
    for plain, error in ((False, contextlib.nullcontext()), (True, pytest.raises(Unavailable))):
        cluster.fail["scan_packed_answer"] = [None, None, Unavailable()]
        with (tmp_path / "open").open("wb") as file, error:
            await export_database(cluster.async_client.raw, "small", file.fileno(), gzip=not plain)


async def test_full_disk_and_closed_pipe_raise_errors(cluster: InProcessCluster) -> None:
    add_small_database(cluster)
    full = os.open("/dev/full", os.O_WRONLY)
    reader, pipe = os.pipe()
    os.close(reader)
    with pytest.raises(FileUnusable, match="the disk is full"):
        await export_database(cluster.async_client.raw, "small", full)
    with pytest.raises(BrokenPipeError):
        await export_database(cluster.async_client.raw, "small", pipe)
    os.close(full)
    os.close(pipe)


async def test_existing_file_needs_overwrite_option(cluster: InProcessCluster, tmp_path: Path) -> None:
    add_small_database(cluster)
    out = tmp_path / "x.json.gz"
    out.write_text("mine")
    with pytest.raises(FileExists):
        await export_database(cluster.async_client.raw, "small", out)
    assert out.read_text() == "mine"
    await export_database(cluster.async_client.raw, "small", out, overwrite=True)
    assert list_file_names(tmp_path) == ["x.json.gz"]
    assert len(json.loads(gzip.decompress(out.read_bytes()))["records"]) == 8


def test_a_file_that_appears_meanwhile_is_not_overwritten(tmp_path: Path) -> None:
    file = ExportFile(tmp_path / "x", level=None)
    file.write(b"{}")
    (tmp_path / "x").write_text("mine")
    with pytest.raises(FileExists):
        file.publish()
    file.discard()
    assert [(one.name, one.read_text()) for one in tmp_path.iterdir()] == [("x", "mine")]


def test_only_the_owner_can_read_an_export(tmp_path: Path) -> None:
    ExportFile(tmp_path / "x").publish()
    assert (tmp_path / "x").stat().st_mode & 0o777 == 0o600


def test_devices_are_rejected_for_export_and_import(tmp_path: Path) -> None:
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    for path in (fifo, Path("/dev/zero"), tmp_path):
        with pytest.raises(FileUnusable, match="not a regular file"):
            ExportFile(path, overwrite=True)
        with pytest.raises(FileUnusable, match="not a regular file"):
            ByteSource(path)
    assert [path.name for path in tmp_path.iterdir()] == ["fifo"]


def test_two_exports_to_one_file_do_not_mix(tmp_path: Path) -> None:
    file = ExportFile(tmp_path / "x")
    with pytest.raises(FileUnusable, match="another process"):
        ExportFile(tmp_path / "x")
    file.discard()
    ExportFile(tmp_path / "x").discard()


async def test_a_failed_export_leaves_no_file(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UnknownDatabase):
        await export_database(cluster.async_client.raw, "absent", tmp_path / "x")
    with pytest.raises(FileUnusable):
        await export_database(cluster.async_client.raw, "absent", tmp_path / "no folder" / "x")
    limit_scan_messages(monkeypatch, 2_000)
    add_small_database(cluster, 500)
    cluster.fail["scan_packed_answer"] = [None, None, Unavailable(addresses="a", seconds=1, detail="gone")] * 99
    with pytest.raises(Unavailable):
        await export_database(cluster.async_client.raw, "small", tmp_path / "x")
    assert list_file_names(tmp_path) == []


async def test_broken_scan_restarts_export(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_scan_messages(monkeypatch, 2_000)
    add_small_database(cluster, 500)
    await export_database(cluster.async_client.raw, "small", tmp_path / "whole")
    cluster.fail["scan_packed_answer"] = [None, None, Unavailable(addresses="a", seconds=1, detail="gone")] * 2
    await export_database(cluster.async_client.raw, "small", tmp_path / "broken")
    assert (tmp_path / "whole").read_bytes() == (tmp_path / "broken").read_bytes()


async def test_record_at_reserved_rid_is_omitted(tmp_path: Path) -> None:
    cluster = InProcessCluster()
    ours = Record(cluster=0, position=1, version=1, kind=DOCUMENT, body=b"{}")
    add_database(cluster, "x", [ours], [RecordCluster(id=0, name="internal")])
    report = await export_database(cluster.async_client.raw, "x", tmp_path / "x")
    assert report.notes[0] == "record #0:1 was not exported, because OrientDB reserves that id"
    # An export without records does not report the omission.
    options = parse_export_options("-includeRecords=false")
    report = await export_database(cluster.async_client.raw, "x", tmp_path / "none", options=options)
    assert (report.records, [note for note in report.notes if "#0:1" in note]) == (0, [])


async def test_recreated_index_does_not_reuse_imported_json(cluster: InProcessCluster, tmp_path: Path) -> None:
    stream = '{"keyTypes":["STRING"]}'
    text = (
        '{"name":"m","type":"UNIQUE","definition":{"defClass":"x.OSimpleKeyIndexDefinition","stream":' + stream + "}}"
    )
    path = tmp_path / "in.json"
    path.write_text('{"records":[],"indexes":[' + text + "]}")
    await import_database(cluster.async_client, path, "x")
    out = tmp_path / "out.json"
    await export_database(cluster.async_client.raw, "x", out, gzip=False)
    assert json.loads(out.read_text())["indexes"] == [json.loads(text)]
    definition = cluster.databases["x"].definition
    definition.indexes[0].type = "NOTUNIQUE"
    cluster.drop_database("x")
    cluster.load_database(definition)
    await export_database(cluster.async_client.raw, "x", out, gzip=False, overwrite=True)
    assert json.loads(out.read_text())["indexes"] == []


# --- strings and records


@pytest.mark.extended
@settings(deadline=None)
@given(text=st.text(st.characters(exclude_categories=["Cs"])))
def test_strings_are_written_as_orientdb_reads_them(text: str) -> None:
    written = quote_json_string(text)
    assert json.loads(written) == text
    for form in (json.dumps(text), json.dumps(text, ensure_ascii=False)):
        assert to_ascii_json(form.encode()).decode() == written
    assert not any(f"\\{one}" in written.replace("\\\\", "") for one in "bfnrt/")
    assert written.isascii()


@pytest.mark.parametrize(
    ("text", "written"),
    [
        (rb'"\u0022\u005c\\u0022"', rb'"\"\\\\u0022"'),
        (rb'"\b\/\u00E9\u0041"', rb'"\u0008/\u00e9A"'),
        ('"é😀"'.encode(), rb'"\u00e9\ud83d\ude00"'),
        (b'{"a":1E+400,"b":0.10}', b'{"a":1E+400,"b":0.10}'),
    ],
)
def test_escapes_are_normalized(text: bytes, written: bytes) -> None:
    assert to_ascii_json(text) == written


def test_records_are_written_as_orientdb_does() -> None:
    records = [
        Record(cluster=14, position=2**62, version=7, kind=DOCUMENT, body=b'{"@class":"A","x":1}'),
        Record(cluster=0, position=0, version=0, kind=DOCUMENT, body=b"{}"),
        Record(cluster=3, position=1, version=2, kind=BLOB, body=b"\xfb\xff"),
        Record(cluster=3, position=2, version=2, kind=BLOB, body='a"é'.encode()),
    ]
    assert [format_record(one, frozenset({"#3:2"})) for one in records] == [
        b'{"@type":"d","@rid":"#14:4611686018427387904","@version":7,"@class":"A","x":1}',
        b'{"@type":"d","@rid":"#0:0","@version":0}',
        b'{"@type":"b","@rid":"#3:1","@version":2,"value":"+/8="}',
        b'{"@type":"f","@rid":"#3:2","@version":2,"value":"a\\"\\u00e9"}',
    ]


@pytest.mark.parametrize(
    ("name", "gzip", "expected"),
    [
        ("", True, "db.json.gz"),
        ("x", True, "x.json.gz"),
        ("x.export", True, "x.export.gz"),
        ("d/x.json.gz", True, "d/x.json.gz"),
        ("x.json", False, "x.json"),
        ("x", False, "x.json"),
    ],
)
def test_export_path_follows_orientdb_naming(name: str, gzip: bool, expected: str) -> None:
    assert build_export_path(name, "db", gzip=gzip) == Path(expected)


# --- comparing


async def test_comparison_finds_each_difference(cluster: InProcessCluster, tmp_path: Path) -> None:
    def put(name: str, bodies: dict[int, tuple[int, bytes]], *, strict: bool) -> None:
        records = [Record(cluster=4, position=n, version=v, kind=DOCUMENT, body=b) for n, (v, b) in bodies.items()]
        add_database(
            cluster,
            name,
            records,
            [RecordCluster(id=4, name="c")],
            classes=[ClassDefinition(name="A", cluster_ids=[4], default_cluster_id=4, strict_mode=strict)],
        )

    put(
        "left",
        {0: (1, b'{"a":1.0}'), 1: (1, b'{"a":["x","y"],"@fieldTypes":"a=e"}'), 2: (1, b'{"a":1}'), 3: (1, b"{}")},
        strict=False,
    )
    put(
        "right",
        {0: (1, b'{"a":1.00}'), 1: (1, b'{"a":["y","x"],"@fieldTypes":"a=e"}'), 2: (2, b'{"a":1}'), 4: (1, b"{}")},
        strict=True,
    )
    for name in ("left", "right"):
        await export_database(cluster.async_client.raw, name, tmp_path / name)
    differences = compare_exports(tmp_path / "left", tmp_path / "right")
    assert differences
    assert differences.equal_records == 1
    assert [str(one) for one in differences.listed] == [
        "class A: strict_mode: (nothing) | true",
        "record #4:0: a: 1.0 | 1.00",
        "record #4:2: @version: 1 | 2",
        "record #4:3 is only on the left",
        "record #4:4 is only on the right",
    ]
    assert compare_exports(tmp_path / "left", tmp_path / "right", versions=False).count == 4
    assert not await compare_with_database(tmp_path / "right", cluster.async_client, "right")
    assert await compare_with_database(tmp_path / "right", cluster.async_client, "left")


async def test_comparison_requires_sorted_rids(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    records = ",".join(msgspec.json.encode({"@type": "d", "@rid": f"#4:{n}", "@version": 1}).decode() for n in (2, 1))
    path.write_text('{"records":[' + records + "]}")
    with pytest.raises(InvalidRequest, match="order"):
        compare_exports(path, path)


SECTIONS = ("info", "clusters", "schema", "records", "indexes", "manual_indexes")


def list_enabled_sections(options: ExportOptions) -> list[str]:
    return [name for name in SECTIONS if getattr(options, name)]


@pytest.mark.parametrize(
    ("text", "sections"),
    [
        ("", list(SECTIONS)),
        ("-excludeAll", []),
        ("-excludeAll -includeRecords=true", ["records"]),
        # As in OrientDB, the schema brings along what it needs.
        ("-EXCLUDEALL -includeschema=TRUE", ["info", "clusters", "schema"]),
        ("-includeSchema=false", ["info", "clusters", "records", "indexes", "manual_indexes"]),
        ("-includeRecords=false -excludeAll -includeInfo", ["info"]),
        ("-includeRecords=false -includeClass=A", list(SECTIONS)),
        ("-includeClusterDefinitions=false -includeManualIndexes=false", ["info", "schema", "records", "indexes"]),
        ("-includeIndexDefinitions = false", ["info", "clusters", "schema", "records", "manual_indexes"]),
    ],
)
def test_section_options_are_parsed(text: str, sections: list[str]) -> None:
    assert list_enabled_sections(parse_export_options(text)) == sections


def test_filter_and_format_options_are_parsed() -> None:
    options = parse_export_options(
        "-includeClass=\"Person Animal\" -excludeClass='v' -includeCluster=a,b -excludeCluster=c "
        "-includeSecurity=false -compressionLevel=9 -compressionBuffer=16384 -useLineFeedForRecords=true "
        "-preserveRids=true"
    )
    assert options.include_classes == {"person", "animal"}
    assert options.exclude_classes == {"v"}
    assert options.include_clusters == {"a", "b"}
    assert options.exclude_clusters == {"c"}
    assert options.security is False
    assert (options.level, options.buffer_bytes, options.line_feeds) == (9, 16_384, True)


@pytest.mark.parametrize(
    "text",
    [
        "-includeRecord=true",
        "records",
        "-includeRecords=perhaps",
        "-includeClass",
        '-includeClass=""',
        "-compressionLevel=10",
        "-compressionLevel=x",
        "-compressionBuffer=1",
        '-includeClass="A',
    ],
)
def test_invalid_option_is_named_in_error(text: str) -> None:
    with pytest.raises(InvalidOption) as caught:
        parse_export_options(text)
    assert caught.value.fields["option"] in text


@pytest.mark.extended
@given(st.text())
def test_any_text_parses_or_raises_invalid_option(text: str) -> None:
    with contextlib.suppress(InvalidOption):
        assert isinstance(parse_export_options(text), ExportOptions)


def test_flags_match_console_options() -> None:
    assert build_export_options() == ExportOptions()
    assert list_enabled_sections(build_export_options(only="info, schema")) == ["info", "schema"]
    assert list_enabled_sections(build_export_options(without="records")) == [
        name for name in SECTIONS if name != "records"
    ]
    spelt = "-includeClass=A -excludeCluster=b -includeSecurity=true -compressionLevel=3 -useLineFeedForRecords"
    flags = build_export_options(
        include_classes=("A",), exclude_clusters=("B",), security=True, level=3, line_feeds=True, engine=ENGINES["3.2"]
    )
    assert flags == parse_export_options(spelt)
    both = build_export_options(engine=ENGINES["2.2"], level=7, options="-excludeAll -compressionLevel=3")
    assert (both.engine, both.level, list_enabled_sections(both)) == (ENGINES["2.2"], 7, [])
    for wrong in ({"only": "record"}, {"without": " "}):
        with pytest.raises(InvalidOption):
            build_export_options(**wrong)
    with pytest.raises(ValueError, match=r"2\.2, 3\.0, 3\.1, 3\.2"):
        parse_engine_version("1.7")


def test_empty_text_gives_default_options() -> None:
    assert parse_import_options("") == ImportOptions()


def test_names_are_read_in_any_case_and_lists_in_quotes() -> None:
    options = parse_import_options(
        "-MERGE=true -preserveRids=false -preserveclusterids=FALSE -migrateLinks=false -deleteRIDMapping=false "
        "-includeClass=\"City Country\" -excludeCluster='city_1,city_2' -ignoreFailedRecords=true"
    )
    assert options == ImportOptions(
        merge=True,
        preserve_rids=False,
        preserve_cluster_ids=False,
        migrate_links=False,
        delete_rid_mapping=False,
        include_classes=frozenset({"City", "Country"}),
        exclude_clusters=frozenset({"city_1", "city_2"}),
        on_error=OnError.SKIP,
    )


def test_a_bare_switch_is_true() -> None:
    assert parse_import_options("-merge").merge


def test_ineffective_options_are_reported() -> None:
    options = parse_import_options("-rebuildIndexes=false -format=orientdb -includeSecurity=true")
    assert options == ImportOptions()
    assert [one.split(":")[0] for one in options.without_effect] == ["-rebuildIndexes", "-format", "-includeSecurity"]


@pytest.mark.parametrize(
    "text", ["-mrege=true", "-merge=yes", "-format=graphml", "merge=true", "-includeClass=", '-includeClass="a', "-"]
)
def test_unknown_options_are_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest):
        parse_import_options(text)


@pytest.mark.parametrize("oversize", [float("inf"), float("nan"), 3.4028234e38])
async def test_any_oversize_can_be_imported_again(cluster: InProcessCluster, tmp_path: Path, oversize: float) -> None:
    add_small_database(cluster, 0)
    await cluster.async_client.raw.alter_schema("small", [entries.new_class("A", cluster_ids=[4], oversize=oversize)])
    await export_database(cluster.async_client.raw, "small", tmp_path / "small.json.gz")
    await import_database(cluster.async_client, tmp_path / "small.json.gz", "again")
