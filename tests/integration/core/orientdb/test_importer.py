"""An import loads either the entire file or nothing. These tests use the in-process cluster."""

import asyncio
import contextlib
import gzip
import os
import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from dev.harness.paths import EXAMPLES, SMALL_EXPORTS, WORLD
from quiesce.errors import (
    DatabaseExists,
    DatabaseNotEmpty,
    DuplicateKeyInExport,
    FileUnusable,
    ImportIncomplete,
    ImportLeftBehind,
    InvalidDatabaseName,
    InvalidRequest,
    MalformedExport,
    NoLeader,
    NotAnExport,
    QuiesceError,
    RecordTooLarge,
    TruncatedExport,
    UnfinishedImport,
    UnknownDatabase,
    UnknownExportVersion,
)
from quiesce.records import create
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexField, PropertyDefinition
from quiesce.v1.records_pb2 import Operation, RecordKind
from quiesce_core.orientdb import ExportSurvey, ImportOptions, ImportProgress, OnError, export_database, import_database
from quiesce_core.orientdb.imports import plan as import_plan
from quiesce_core.records import loader
from tests.support.cluster import InProcessCluster
from tests.support.comparison import compare_with_database
from tests.support.core.export_builder import CLUSTERS, INDEXES, SCHEMA, build_record_json, write_export
from tests.support.core.sample_database import (
    IMPORTING,
    ONLINE,
    add_database,
    capture_database,
    lose_last_record_of_each_batch,
)
from tests.support.nodes import entries
from tests.support.sampling import choose_seeds, sample
from tests.support.virtual_time import in_virtual_time


@pytest.fixture
def cluster() -> InProcessCluster:
    return InProcessCluster()


async def test_ids_versions_and_bodies_are_kept(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json", build_record_json(14, 5, code="x", next="#15:100"), build_record_json(15, 100, code="y")
    )
    report = await import_database(cluster.async_client, path, "x")
    stored = cluster.databases["x"]
    assert stored.definition.state == ONLINE
    assert {rid: (one.version, one.body) for rid, one in stored.records.items()} == {
        (14, 5): (3, b'{"@class":"A","code":"x","next":"#15:100","@fieldTypes":"next=x"}'),
        (15, 100): (3, b'{"@class":"A","code":"y"}'),
    }
    assert (report.records, report.engine_records, report.clusters) == (2, 1, {"a": 1, "b": 1})
    assert (report.classes, report.indexes, report.links, report.dangling) == (2, 1, 1, 0)


async def test_dangling_links_are_kept_and_listed(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json",
        build_record_json(14, 0, code="#15:77", next="#15:78"),
        build_record_json(
            14, 1, text="#15:79", more=["#15:80", "#14:0"], map={"k": "#15:81"}, **{"@fieldTypes": "more=z"}
        ),
        build_record_json(14, 2, code="c", inside={"@type": "d", "@version": 0, "far": "#0:1", "@fieldTypes": "far=x"}),
    )
    report = await import_database(cluster.async_client, path, "x")
    # A string that looks like a record id is not a link in a STRING property or an untyped field.
    assert [str(one) for one in report.dangling_listed] == [
        "#14:0 next -> #15:78",
        "#14:1 more[0] -> #15:80",
        "#14:1 map.k -> #15:81",
        "#14:2 inside.far -> #0:1",
    ]
    assert report.dangling == 4
    assert b'"#15:78"' in cluster.databases["x"].records[14, 0].body


@pytest.mark.parametrize("packed", [False, True])
async def test_truncated_file_leaves_no_database(cluster: InProcessCluster, tmp_path: Path, *, packed: bool) -> None:
    whole = write_export(
        tmp_path / "x.json", build_record_json(14, 0, code="x"), build_record_json(14, 1, code="y")
    ).read_bytes()
    data = gzip.compress(whole) if packed else whole
    path = tmp_path / "cut"
    for end in sample(range(len(data)), 7):
        path.write_bytes(data[:end])
        with pytest.raises((TruncatedExport, MalformedExport, NotAnExport)):
            await import_database(cluster.async_client, path, "x")
    assert not cluster.calls["create_database"]
    path.write_bytes(data)
    assert (await import_database(cluster.async_client, path, "x")).records == 2


async def test_invalid_name_is_rejected_before_file_is_read(cluster: InProcessCluster, tmp_path: Path) -> None:
    with pytest.raises(InvalidDatabaseName):
        await import_database(cluster.async_client, tmp_path / "no such file", "a b")
    await cluster.async_client.create_database("x")
    with pytest.raises(DatabaseExists):
        await import_database(
            cluster.async_client, tmp_path / "no such file", "x", ImportOptions(discard_unfinished=True)
        )
    assert cluster.calls["create_database"] == 1


async def test_unfinished_import_is_discarded_on_request(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, code="x"))
    await cluster.async_client.raw.create_database("x", importing=True)
    with pytest.raises(UnfinishedImport, match="discard_unfinished=True"):
        await import_database(cluster.async_client, path, "x")
    assert (await import_database(cluster.async_client, path, "x", ImportOptions(discard_unfinished=True))).records == 1


async def test_a_duplicate_key_is_reported_with_both_records(cluster: InProcessCluster, tmp_path: Path) -> None:
    records = [build_record_json(14, n, code=f"k{n % 1750}") for n in range(2000)]
    with pytest.raises(DuplicateKeyInExport) as caught:
        await import_database(cluster.async_client, write_export(tmp_path / "x.json", *records), "x")
    assert caught.value.fields["index"] == "A.code"
    # Batches are in flight together, so any of the 250 may be the first.
    first, second = sorted(int(caught.value.fields[name].removeprefix("#14:")) for name in ("rid", "other"))
    assert second - first == 1750
    assert caught.value.fields["key"] == f'"k{first}"'
    assert cluster.databases == {}


async def test_unique_index_of_1_6_ignores_null_keys(cluster: InProcessCluster) -> None:
    """Two records lack the field of the index, and the engine wrote no `nullValuesIgnored`."""
    assert (
        await import_database(cluster.async_client, Path(__file__).with_name("null-keys-1.6.json"), "x")
    ).records == 2
    await cluster.async_client.database("x").write([create({"name": "Edsger"}, class_name="Person")])


async def test_null_field_types_of_1_6_do_not_hide_the_real_list(cluster: InProcessCluster) -> None:
    await import_database(cluster.async_client, Path(__file__).with_name("null-field-types-1.6.json"), "x")
    [record] = cluster.databases["x"].records.values()
    assert record.body == b'{"@class":"Person","name":"Ada","visits":3,"@fieldTypes":"visits=l"}'


@pytest.mark.parametrize(
    ("members", "body"),
    [
        ('"a":null,"@fieldTypes":null', '{"a":null}'),
        ('"@fieldTypes":"a=l","a":1,"@fieldTypes":null', '{"a":1,"@fieldTypes":"a=l"}'),
        ('"a":[{"@fieldTypes":null,"b":1,"@fieldTypes":"b=l"}]', '{"a":[{"b":1,"@fieldTypes":"b=l"}]}'),
        ('"a":{"@type":"d","b":null,"@fieldTypes":null}', '{"a":{"@type":"d","b":null}}'),
        ('"@type":null,"@version":null,"@class":"A","@class":null', '{"@class":"A"}'),
        ('"@type":"b","value":null', ""),
    ],
)
async def test_null_attribute_of_a_record_counts_as_missing(
    cluster: InProcessCluster, tmp_path: Path, members: str, body: str
) -> None:
    path = write_export(tmp_path / "x.json", f'{{"@rid":"#14:0",{members}}}')
    await import_database(cluster.async_client, path, "x")
    assert cluster.databases["x"].records[14, 0].body.decode() == body


async def test_null_in_definitions_counts_as_missing(cluster: InProcessCluster, tmp_path: Path) -> None:
    flags = '"mandatory":null,"readonly":null,"not-null":null,"customFields":{"note":null}'
    schema = SCHEMA.replace('"type":"LINK"', f'"type":"LINK",{flags}')
    schema = schema.replace('"name":"B"', '"name":"B","properties":null,"abstract":null,"strictMode":null')
    indexes = INDEXES.replace('["b","a"]', "null").replace('"field"', '"indexDefinitions":null,"field"')
    with_nulls = write_export(tmp_path / "x.json", sections=('"info":null', CLUSTERS, schema, indexes))
    await import_database(cluster.async_client, with_nulls, "x")
    await import_database(cluster.async_client, write_export(tmp_path / "y.json"), "y")
    imported = cluster.databases["x"].definition
    expected = cluster.databases["y"].definition
    assert (imported.classes, imported.indexes) == (expected.classes, expected.indexes)

    await export_database(cluster.async_client.raw, "x", tmp_path / "again.json")
    assert (await import_database(cluster.async_client, tmp_path / "again.json", "z")).indexes == 1


@pytest.mark.parametrize(
    ("flag", "nulls_ignored"),
    [({}, True), ({"nullValuesIgnored": None}, True), ({"nullValuesIgnored": False}, False)],
    ids=["missing", "null", "false"],
)
async def test_composite_index_gets_the_defaults_of_orientdb(
    cluster: InProcessCluster, tmp_path: Path, flag: dict[str, Any], nulls_ignored: bool
) -> None:
    package = "com.orientechnologies.orient.core.index"
    parts = [{"className": "A", "field": name, "keyType": "STRING", **flag} for name in ("code", "name")]
    stream = {"className": "A", "indexDefinitions": parts, "indClasses": [f"{package}.OPropertyIndexDefinition"] * 2}
    definition = {"defClass": f"{package}.OCompositeIndexDefinition", "stream": stream | flag}
    indexes = '"indexes":' + msgspec.json.encode([{"name": "i", "type": "UNIQUE", "definition": definition}]).decode()
    schema = SCHEMA.replace('"type":"STRING"', '"type":"STRING","collate":"ci"')
    path = write_export(tmp_path / "x.json", sections=(CLUSTERS, schema, indexes))
    await import_database(cluster.async_client, path, "x")
    [index] = [index for index in (await cluster.async_client.raw.get_definition("x")).indexes if index.name == "i"]
    assert index.nulls_ignored == nulls_ignored
    assert [(field.nulls_ignored, field.collate) for field in index.fields] == [(nulls_ignored, "default")] * 2


async def test_a_failed_write_leaves_nothing(cluster: InProcessCluster, tmp_path: Path) -> None:
    cluster.fail["write"] = [None, None, NoLeader()]
    path = write_export(tmp_path / "x.json", *(build_record_json(14, n, code=str(n)) for n in range(5000)))
    with pytest.raises(NoLeader):
        await import_database(cluster.async_client, path, "x")
    assert cluster.databases == {}


async def test_cancelling_leaves_nothing(cluster: InProcessCluster, tmp_path: Path) -> None:
    class Stop(ImportProgress):
        def on_records_written(self, records: int, total: int) -> None:
            task.cancel()

    path = write_export(tmp_path / "x.json", *(build_record_json(14, n, code=str(n)) for n in range(5000)))
    task = asyncio.create_task(import_database(cluster.async_client, path, "x", progress=Stop()))
    with pytest.raises(asyncio.CancelledError):
        await task
    assert cluster.databases == {}


@pytest.mark.parametrize("published", [False, True])
async def test_discarded_import_does_not_drop_successors_database(
    cluster: InProcessCluster, tmp_path: Path, *, published: bool
) -> None:
    class Overtaken(ImportProgress):
        """Another import replaces the database of this one before it is published."""

        def on_records_written(self, records: int, total: int) -> None:
            cluster.drop_database("x")
            cluster.apply(entries.new_database("x", importing=not published))

    path = write_export(tmp_path / "x.json", build_record_json(14, 0, code="x"))
    with pytest.raises(ImportIncomplete):
        await import_database(cluster.async_client, path, "x", progress=Overtaken())
    assert cluster.databases["x"].definition.id == 2


async def test_import_reports_that_its_database_was_dropped(cluster: InProcessCluster, tmp_path: Path) -> None:
    class Dropped(ImportProgress):
        def on_records_written(self, records: int, total: int) -> None:
            cluster.drop_database("x")

    with pytest.raises(UnknownDatabase):
        await import_database(
            cluster.async_client, write_export(tmp_path / "x.json", build_record_json(14, 0)), "x", progress=Dropped()
        )


async def test_failed_cleanup_is_reported(cluster: InProcessCluster, tmp_path: Path) -> None:
    cluster.fail = {"write": [NoLeader()], "drop_database": [NoLeader()]}
    with pytest.raises(ImportLeftBehind, match="discard_unfinished=True"):
        await import_database(cluster.async_client, write_export(tmp_path / "x.json", build_record_json(14, 0)), "x")
    assert cluster.databases["x"].definition.state == IMPORTING


async def test_lost_record_is_detected(cluster: InProcessCluster, tmp_path: Path) -> None:
    cluster.log.before_apply = lose_last_record_of_each_batch
    with pytest.raises(ImportIncomplete, match="contains 1 records, but 2 were expected"):
        await import_database(
            cluster.async_client,
            write_export(tmp_path / "x.json", build_record_json(14, 0), build_record_json(14, 1, code="x")),
            "x",
        )
    assert cluster.databases == {}


async def test_lost_publish_response_is_not_a_failure(cluster: InProcessCluster, tmp_path: Path) -> None:
    cluster.fail["publish_database_answer"] = [NoLeader()]
    await import_database(cluster.async_client, write_export(tmp_path / "x.json", build_record_json(14, 0)), "x")
    assert cluster.databases["x"].definition.state == ONLINE


@pytest.mark.extended
@in_virtual_time
async def test_batches_are_bounded(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json", *(build_record_json(14, n, code=str(n), text="x" * 20_000) for n in range(500))
    )
    sizes = []
    in_flight = []

    async def write_slowly(_database: str, operations: Sequence[Operation]) -> None:
        sizes.append(sum(len(body) for operation in operations for body in operation.fill.bodies))
        in_flight.append(cluster.calls["write"] - cluster.calls["write_answer"])
        await asyncio.sleep(1)

    cluster.hooks["write"] = write_slowly
    await import_database(cluster.async_client, path, "x")
    assert max(sizes) <= loader.BATCH_BYTES
    assert 1 < max(in_flight) <= loader.BATCHES_IN_FLIGHT < len(sizes)


async def test_oversized_record_is_rejected(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loader, "RECORD_BYTES", 100)
    with pytest.raises(RecordTooLarge):
        await import_database(
            cluster.async_client, write_export(tmp_path / "x.json", build_record_json(14, 0, text="x" * 101)), "x"
        )
    assert cluster.databases == {}


async def test_oversized_preserved_section_is_rejected(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_plan, "MAX_PRESERVED_BYTES", 100)
    path = write_export(tmp_path / "x.json", sections=(CLUSTERS, '"other":"' + "x" * 100 + '"'))
    with pytest.raises(FileUnusable, match="section:other"):
        await import_database(cluster.async_client, path, "x")
    assert not cluster.calls["create_database"]


@pytest.mark.parametrize(
    ("sections", "says"),
    [
        (('"clusters":[{"name":"a","id":40000}]',), "id 40000 of cluster `a` is out of range"),
        (('"clusters":[{"name":"a","id":4},{"name":"a","id":5}]',), "same id or name"),
        (('"clusters":{}',), "Expected `array`"),
        (('"schema":{"classes":[{"name":"A","super-classes":["Z"]}]}',), "extends `Z`"),
        (('"schema":{"classes":[{"name":"A","super-class":"A"}]}',), "extends itself"),
        (('"schema":[]',), "expected a JSON object"),
        (('"indexes":[{"name":"x"}]',), "missing required field `type`"),
        (('"brokenRids":["x"]',), "is not a record id"),
        (('"info":{"exporter-version":"x"}',), "exporter-version"),
    ],
)
async def test_malformed_sections_are_rejected(
    cluster: InProcessCluster, tmp_path: Path, sections: tuple[str, ...], says: str
) -> None:
    with pytest.raises(MalformedExport, match=says):
        await import_database(cluster.async_client, write_export(tmp_path / "x.json", sections=sections), "x")
    assert not cluster.calls["create_database"]


@pytest.mark.parametrize("version", [14, 99])
async def test_unknown_format_version_is_imported_only_on_request(
    cluster: InProcessCluster, tmp_path: Path, version: int
) -> None:
    info = f'"info":{{"exporter-version":{version}}}'
    path = write_export(tmp_path / "x.json", build_record_json(14, 3), sections=(info,))
    for options in (ImportOptions(), ImportOptions(dry_run=True), ImportOptions(on_error=OnError.SKIP)):
        with pytest.raises(UnknownExportVersion, match=f"version {version}, but Quiesce knows only versions 0 to 13"):
            await import_database(cluster.async_client, path, "x", options)
    assert not cluster.calls["create_database"]

    report = await import_database(cluster.async_client, path, "x", ImportOptions(allow_unknown_version=True))
    assert report.records == 1
    assert f"unknown format version {version}" in " ".join(report.notes)


async def test_duplicate_rid_is_rejected(cluster: InProcessCluster, tmp_path: Path) -> None:
    for records in (
        [build_record_json(14, 0), build_record_json(14, 0)],
        [build_record_json(14, 0), build_record_json(14, 1), build_record_json(15, 0), build_record_json(14, 1)],
    ):
        with pytest.raises(MalformedExport, match=r"record #14:. appears twice"):
            await import_database(cluster.async_client, write_export(tmp_path / "x.json", *records), "x")


async def test_file_with_only_records_is_imported(cluster: InProcessCluster, tmp_path: Path) -> None:
    report = await import_database(
        cluster.async_client, write_export(tmp_path / "x.json", build_record_json(14, 3), sections=()), "x"
    )
    assert [(one.id, one.name) for one in cluster.databases["x"].definition.clusters] == [
        (0, "cluster_0"),
        (14, "cluster_14"),
    ]
    assert report.clusters == {"cluster_14": 1}


async def test_sections_may_follow_the_records(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    path.write_text("{" + ",".join(['"records":[' + build_record_json(15, 0) + "]", INDEXES, SCHEMA, CLUSTERS]) + "}")
    await import_database(cluster.async_client, path, "x")
    assert [one.name for one in cluster.databases["x"].definition.classes] == ["A", "B"]


class RecordingProgress(ImportProgress):
    def __init__(self) -> None:
        self.done: list[tuple[str, int]] = []
        self.parts: list[float] = []
        self.counts: list[tuple[int, int]] = []

    def on_survey_progress(self, fraction: float) -> None:
        self.parts.append(fraction)

    def on_survey_done(self, survey: ExportSurvey) -> None:
        self.total = survey.records

    def on_records_written(self, records: int, total: int) -> None:
        self.counts.append((records, total))

    def on_cluster_done(self, name: str, records: int) -> None:
        self.done.append((name, records))


@pytest.mark.long
async def test_world_export_is_imported(cluster: InProcessCluster) -> None:
    lines = RecordingProgress()
    path = WORLD
    report = await import_database(cluster.async_client, path, "world", progress=lines)
    assert (report.records, report.engine_records, report.classes, report.indexes) == (79_505, 3, 18, 11)
    assert ("city", 17_003) in lines.done
    assert sum(count for _, count in lines.done) == lines.total == 79_505
    assert lines.counts[-1] == (79_505, 79_505)
    assert lines.parts[-1] == 1
    assert report.dangling == 0
    assert report.unmaintained_indexes == []
    database = cluster.databases["world"].definition
    city = next(one for one in database.classes if one.name == "City")
    assert city == ClassDefinition(
        name="City",
        super_classes=["Place"],
        cluster_ids=[18, 19],
        default_cluster_id=18,
        cluster_selection="round-robin",
        properties=[
            PropertyDefinition(name="alternatenames", type="EMBEDDEDLIST", linked_type="STRING", collate="default"),
            PropertyDefinition(name="at", type="EMBEDDED", linked_class="Coordinates", collate="default"),
            PropertyDefinition(name="country", type="LINK", linked_class="Country", collate="default"),
            PropertyDefinition(name="geonameid", type="INTEGER", collate="default"),
            PropertyDefinition(name="population", type="LONG", collate="default"),
        ],
    )
    index = next(one for one in database.indexes if one.name == "City.country_name")
    assert index.maintained
    assert [(one.name, one.key_type, one.by, one.nulls_ignored) for one in index.fields] == [
        ("country", "LINK", IndexField.BY_VALUE, True),
        ("name", "STRING", IndexField.BY_VALUE, True),
    ]
    assert not await compare_with_database(path, cluster.async_client, "world")


@pytest.mark.extended
async def test_imported_graph_has_no_wrong_edge(cluster: InProcessCluster, graph_export: Path) -> None:
    """OrientDB's own importer misconnects most edges of this graph. Compare both endpoints with the file."""
    path = graph_export
    report = await import_database(cluster.async_client, path, "graph")
    assert (report.records, report.dangling) == (10_510, 0)
    assert report.clusters["friend"] + report.clusters["friend_1"] + report.clusters["friend_2"] == 10_000

    text = gzip.decompress(path.read_bytes()).decode()
    in_file = {one["@rid"]: one for one in msgspec.json.decode(text)["records"]}
    stored = {
        f"#{one.cluster}:{one.position}": msgspec.json.decode(one.body)
        for one in cluster.databases["graph"].records.values()
        if one.kind == RecordKind.RECORD_KIND_DOCUMENT
    }
    friends = {rid: one for rid, one in stored.items() if one.get("@class") == "Friend"}
    assert len(friends) == 10_000
    wrong = [
        rid
        for rid, edge in friends.items()
        for end in ("out", "in")
        if stored[edge[end]]["id"] != in_file[in_file[rid][end]]["id"] or rid not in stored[edge[end]][f"{end}_Friend"]
    ]
    assert wrong == []
    by_id = {one["id"]: rid for rid, one in friends.items()}
    assert all(in_file[by_id[one["id"]]]["out"] == one["out"] for one in friends.values())


async def test_every_sample_file_is_imported_completely(cluster: InProcessCluster) -> None:
    for path in SMALL_EXPORTS:
        name = path.name.replace(".", "_")
        report = await import_database(cluster.async_client, path, name)
        assert not await compare_with_database(path, cluster.async_client, name)
        database: Database = cluster.databases[name].definition
        assert {one.name for one in database.indexes if not one.maintained} == set(report.unmaintained_indexes)


async def test_links_of_every_kind_are_preserved(cluster: InProcessCluster) -> None:
    """With these three records, OrientDB's own importer misdirects links of every kind."""
    path = EXAMPLES / "link-swap-all-kinds.json"
    report = await import_database(cluster.async_client, path, "x")
    assert report.dangling == 0
    assert not await compare_with_database(path, cluster.async_client, "x")


REPLACE = ImportOptions(replace_empty=True)


def add_empty_database_with_class(cluster: InProcessCluster) -> Database:
    """Add a database `x` with a class, but without records."""
    add_database(cluster, "x", [], [], classes=[ClassDefinition(name="Mine", abstract=True)])
    return cluster.databases["x"].definition


async def test_an_empty_database_is_replaced_when_the_import_is_complete(
    cluster: InProcessCluster, tmp_path: Path
) -> None:
    before = add_empty_database_with_class(cluster)

    class Seen(ImportProgress):
        def on_records_written(self, records: int, total: int) -> None:
            assert cluster.databases["x"].definition == before

    # The remains of an interrupted import do not stop this one.
    await cluster.async_client.raw.create_database("x$import", importing=True)
    path = write_export(tmp_path / "x.json", build_record_json(14, 0))
    report = await import_database(cluster.async_client, path, "x", REPLACE, progress=Seen())
    assert (report.database, list(cluster.databases)) == ("x", ["x"])
    assert [one.name for one in cluster.databases["x"].definition.classes] == ["A", "B"]
    with pytest.raises(DatabaseNotEmpty):
        await import_database(cluster.async_client, path, "x", REPLACE)
    assert len(cluster.databases["x"].records) == 1


@pytest.mark.parametrize("step", ["file", "schema", "write", "publish"])
async def test_a_failed_import_leaves_the_empty_database(cluster: InProcessCluster, tmp_path: Path, step: str) -> None:
    before = add_empty_database_with_class(cluster)
    path = write_export(tmp_path / "x.json", build_record_json(14, 0))
    if step == "file":
        path.write_text("nothing")
    elif step == "schema":
        cluster.fail["alter_schema"] = [NoLeader()]
    elif step == "write":
        cluster.fail["write"] = [NoLeader()]
    else:
        cluster.fail["publish_database"] = [NoLeader()]
    with pytest.raises((NoLeader, NotAnExport)):
        await import_database(cluster.async_client, path, "x", REPLACE)
    assert list(cluster.databases) == ["x"]
    assert cluster.databases["x"].definition == before


async def test_lost_replace_response_is_not_a_failure(cluster: InProcessCluster, tmp_path: Path) -> None:
    add_empty_database_with_class(cluster)
    cluster.fail["publish_database_answer"] = [NoLeader()]
    await import_database(
        cluster.async_client, write_export(tmp_path / "x.json", build_record_json(14, 0)), "x", REPLACE
    )
    assert (list(cluster.databases), len(cluster.databases["x"].records)) == (["x"], 1)


DAMAGES = int(os.environ.get("IMPORT_DAMAGES", "400"))
WAYS = {
    "new": ImportOptions(),
    "renumbered": ImportOptions(preserve_rids=False, preserve_cluster_ids=False, delete_rid_mapping=False),
    "skipping": ImportOptions(on_error=OnError.SKIP),
    "merge": ImportOptions(merge=True),
    "merge, skipping": ImportOptions(merge=True, on_error=OnError.SKIP, preserve_rids=False),
}


def small(tmp_path: Path) -> bytes:
    inside = {"@type": "d", "@version": 0, "when": "2014-05-13 16:53:20", "@fieldTypes": "when=t"}
    return write_export(
        tmp_path / "small.json",
        build_record_json(14, 0, code="x", next="#15:1", inside=inside),
        build_record_json(14, 5, code="y", list=["#14:0", None], **{"@fieldTypes": "list=z"}),
        '{"@type":"b","@rid":"#15:0","@version":1,"value":"AQID"}',
        build_record_json(15, 1, code="z", map={"k": "#14:0"}),
    ).read_bytes()


def corrupt_randomly(data: bytes, chance: random.Random) -> bytes:
    at = chance.randrange(len(data))
    match chance.randrange(5):
        case 0:
            return data[:at] + bytes([chance.randrange(256)]) + data[at + 1 :]
        case 1:
            return data[:at] + data[at + chance.randrange(1, 9) :]
        case 2:
            return data[:at] + data[at : at + chance.randrange(1, 60)] + data[at:]
        case 3:
            return data[:at] + chance.choice([b'"', b"}", b"]", b"{", b",", b"#14:0", b"\\", b"9" * 20]) + data[at:]
        case _:
            other = chance.randrange(len(data))
            size = chance.randrange(1, 30)
            return data[:at] + data[other : other + size] + data[at + size :]


def generate_corruptions(data: bytes) -> Iterator[tuple[int, bytes]]:
    for seed in choose_seeds(DAMAGES):
        yield seed, corrupt_randomly(data, random.Random(seed))


def capture_state(cluster: InProcessCluster) -> dict[str, Any]:
    return {name: capture_database(cluster, name) for name in cluster.databases}


async def target(tmp_path: Path) -> InProcessCluster:
    """Return a cluster with a database whose ids and names are those of the file."""
    cluster = InProcessCluster()
    await import_database(
        cluster.async_client, write_export(tmp_path / "first.json", build_record_json(14, 0, code="one")), "there"
    )
    return cluster


async def try_import_and_verify(cluster: InProcessCluster, path: Path, options: ImportOptions) -> bool:
    """Return whether the import succeeded. A failure must change nothing, and a success must match its report."""
    name = "there" if options.merge else "x"
    before = capture_state(cluster)
    try:
        report = await import_database(cluster.async_client, path, name, options)
    except QuiesceError:
        assert capture_state(cluster) == before
        return False
    stored = cluster.databases[name]
    assert stored.definition.state == ONLINE
    assert not any(one.importing for one in stored.definition.clusters)
    assert dict(before["there"][1]).items() <= dict(capture_state(cluster)["there"][1]).items()
    kept = len(before["there"][1]) if options.merge else 0
    mapping = sum(b'"___exportImportRIDMap"' in one.body for one in stored.records.values())
    assert len(stored.records) == report.records + kept + mapping
    if options == ImportOptions():
        # It refuses to compare a file whose records are not in the order of their ids any more.
        with contextlib.suppress(InvalidRequest):
            differences = (await compare_with_database(path, cluster.async_client, name)).listed
            # The nodes normalize a damaged definition. For example, they choose a missing default record cluster.
            assert [difference for difference in differences if difference.kind == "record"] == []
    return True


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.timeout(600)
@pytest.mark.long
async def test_corrupt_file_raises_typed_error_or_imports_as_reported(tmp_path: Path, way: str) -> None:
    path = tmp_path / "x.json"
    came_in = 0
    for seed, data in generate_corruptions(small(tmp_path)):
        path.write_bytes(data)
        try:
            with await target(tmp_path) as cluster:
                async with cluster.async_client:
                    came_in += await try_import_and_verify(cluster, path, WAYS[way])
        except Exception as error:
            raise AssertionError(f"seed {seed}: {data!r}") from error
    # The test is only meaningful if some imports succeeded and some failed.
    assert 20 < came_in < DAMAGES - 20


@pytest.mark.parametrize("way", ["skipping", "merge"])
async def test_file_truncated_at_any_byte_is_rejected(tmp_path: Path, way: str) -> None:
    data = small(tmp_path)
    path = tmp_path / "x.json"
    cluster = await target(tmp_path)
    for end in sample(range(len(data)), 13):
        path.write_bytes(data[:end])
        assert not await try_import_and_verify(cluster, path, WAYS[way])
