"""An import into an existing database: all records become visible at the same time, or none."""

import asyncio
import json
from pathlib import Path

import pytest

from quiesce.errors import (
    DuplicateKeyInExport,
    ImportIncomplete,
    MergeConflict,
    NoLeader,
    QuiesceError,
    UnfinishedImport,
    UnfitRecordInExport,
    UnknownDatabase,
)
from quiesce.v1.databases_pb2 import ClassDefinition, RecordCluster, SchemaChange
from quiesce_core.orientdb import (
    ImportOptions,
    ImportProgress,
    OnError,
    export_database,
    import_database,
    parse_export_options,
)
from tests.support.cluster import InProcessCluster
from tests.support.core.export_builder import CLUSTERS, INDEXES, SCHEMA, build_record_json, write_export
from tests.support.core.sample_database import (
    ONLINE,
    allocate_record_cluster,
    capture_database,
    lose_last_record_of_each_batch,
)
from tests.support.nodes import entries

MERGE = ImportOptions(merge=True)


@pytest.fixture
async def cluster(tmp_path: Path) -> InProcessCluster:
    """Return a cluster whose database has the record clusters 14 and 15, and two records."""
    cluster = InProcessCluster()
    path = write_export(
        tmp_path / "first.json",
        build_record_json(14, 0, code="one"),
        build_record_json(15, 3, code="two", next="#14:0"),
    )
    await import_database(cluster.async_client, path, "x")
    return cluster


async def test_conflicting_ids_and_their_links_are_remapped(cluster: InProcessCluster, tmp_path: Path) -> None:
    before = capture_database(cluster, "x")[1]
    path = write_export(
        tmp_path / "x.json", build_record_json(14, 0, code="three", next="#15:3"), build_record_json(15, 3, code="four")
    )
    report = await import_database(cluster.async_client, path, "x", MERGE)
    stored = cluster.databases["x"]
    assert report.merged
    assert report.moved_clusters[14] == 16
    assert {rid: one.body for rid, one in stored.records.items() if rid[0] > 15} == {
        (16, 0): b'{"@class":"A","code":"three","next":"#17:3","@fieldTypes":"next=x"}',
        (17, 3): b'{"@class":"A","code":"four"}',
    }
    assert before.items() <= capture_database(cluster, "x")[1].items()
    assert [(one.id, one.name, one.importing) for one in stored.definition.clusters][-2:] == [
        (16, "a_1", False),
        (17, "b_1", False),
    ]
    assert {one.name: list(one.cluster_ids) for one in stored.definition.classes} == {"A": [14, 16], "B": [15, 17]}


async def test_free_ids_are_kept(cluster: InProcessCluster, tmp_path: Path) -> None:
    sections = (
        '"clusters":[{"name":"a","id":14},{"name":"c","id":40}]',
        '"schema":{"classes":[{"name":"A","cluster-ids":[14]},{"name":"C","cluster-ids":[40],"super-class":"A"}]}',
        '"indexes":[]',
    )
    path = write_export(tmp_path / "x.json", build_record_json(40, 7, code="n", next="#40:7"), sections=sections)
    report = await import_database(cluster.async_client, path, "x", MERGE)
    assert cluster.databases["x"].records[40, 7].body == b'{"@class":"A","code":"n","next":"#40:7"}'
    assert report.moved_clusters.get(40, 40) == 40
    assert [one.name for one in cluster.databases["x"].definition.classes] == ["A", "B", "C"]
    # An empty record cluster of an existing class is not added.
    assert len(cluster.databases["x"].definition.clusters) == 4


async def test_dangling_link_never_resolves_to_existing_record(cluster: InProcessCluster, tmp_path: Path) -> None:
    # Both links dangle in the file, but the database contains records with these ids.
    path = write_export(
        tmp_path / "x.json",
        build_record_json(14, 9, code="n", next="#15:3"),
        build_record_json(14, 10, code="m", next="#14:0"),
    )
    report = await import_database(cluster.async_client, path, "x", MERGE)
    assert report.dangling == 2
    records = cluster.databases["x"].records
    bodies = [one.body for rid, one in records.items() if rid[0] > 15]
    assert bodies == [
        b'{"@class":"A","code":"n","next":"#17:3","@fieldTypes":"next=x"}',
        b'{"@class":"A","code":"m","next":"#16:0","@fieldTypes":"next=x"}',
    ]
    assert (17, 3) not in records
    assert [one.id for one in cluster.databases["x"].definition.clusters] == [0, 14, 15, 16]
    assert allocate_record_cluster(cluster, "x") == 18


def build_record_without_rid(**fields: object) -> str:
    return json.dumps({"@type": "d", "@version": 1, **fields})


async def test_records_without_an_id_get_new_ones(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json",
        build_record_without_rid(**{"@class": "a"}, code="n", next="#15:3", **{"@fieldTypes": "next=x"}),
        build_record_json(15, 3, code="m"),
        build_record_without_rid(**{"@class": "Fresh"}, n=1),
        build_record_without_rid(**{"@class": "A"}, code="o"),
        build_record_without_rid(text="no class"),
    )
    report = await import_database(cluster.async_client, path, "x", ImportOptions(merge=True, delete_rid_mapping=False))
    assert "the file contains 4 records without an id; the import assigns new ids" in report.notes
    assert (report.records, report.moved_clusters[15]) == (5, 16)
    stored = cluster.databases["x"]
    classes = {one.name: list(one.cluster_ids) for one in stored.definition.classes}
    names = {one.id: one.name for one in stored.definition.clusters}
    assert [names[cluster] for cluster in (classes["A"][1], classes["Fresh"][0])] == ["a_1", "fresh"]
    bodies = {rid: one.body for rid, one in stored.records.items()}
    assert bodies[classes["A"][1], 0] == b'{"@class":"a","code":"n","next":"#16:3","@fieldTypes":"next=x"}'
    assert bodies[classes["A"][1], 1] == b'{"@class":"A","code":"o"}'
    # Only the record with an id has an old id to map.
    assert [body for body in bodies.values() if b"ExportImport" in body or b"exportImport" in body] == [
        b'{"@class":"___exportImportRIDMap","key":"#15:3","value":"#16:3","@fieldTypes":"value=x"}'
    ]


async def test_keys_of_records_without_an_id_are_checked(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json", *(build_record_without_rid(**{"@class": "A"}, code=code) for code in ("one", "n", "n"))
    )
    with pytest.raises(DuplicateKeyInExport) as caught:
        await import_database(cluster.async_client, path, "x", MERGE)
    assert (caught.value.fields["count"], caught.value.fields["other"]) == ("2", "#-1:-1")
    report = await import_database(cluster.async_client, path, "x", ImportOptions(merge=True, on_error=OnError.SKIP))
    assert (report.records, report.skipped) == (1, 2)


async def test_all_conflicts_with_existing_keys_are_reported(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_export(
        tmp_path / "x.json",
        *(build_record_json(14, n, code=code) for n, code in enumerate(("two", "new", "new", "one"))),
    )
    before = capture_database(cluster, "x")
    # Limit each response to one record, so that the result for the other key is truncated.
    monkeypatch.setattr("quiesce_node.api.records.READ_RESPONSE_BYTES", 1)
    with pytest.raises(DuplicateKeyInExport) as caught:
        await import_database(cluster.async_client, path, "x", MERGE)
    assert caught.value.fields["count"] == "3"
    assert capture_database(cluster, "x") == before
    report = await import_database(cluster.async_client, path, "x", ImportOptions(merge=True, dry_run=True))
    assert {(one.key, one.rid, one.in_database, one.other) for one in report.duplicate_keys_listed} == {
        ('"two"', "#15:3", True, "#14:0"),
        ('"one"', "#14:0", True, "#14:3"),
        ('"new"', "#14:1", False, "#14:2"),
    }
    assert capture_database(cluster, "x") == before
    report = await import_database(cluster.async_client, path, "x", ImportOptions(merge=True, on_error=OnError.SKIP))
    assert (report.records, report.skipped) == (1, 3)
    assert sorted(cluster.databases["x"].records) == [(14, 0), (15, 3), (16, 1)]


async def test_link_keys_are_compared_after_remapping(cluster: InProcessCluster, tmp_path: Path) -> None:
    """An id refers to different records in the file and the database, so only remapped links can be duplicates."""
    index = INDEXES.replace('"A.code"', '"A.next"').replace('"field":"code"', '"field":"next"')
    linked = index.replace('"keyType":"STRING"', '"keyType":"LINK"')
    cluster = InProcessCluster()
    first = write_export(
        tmp_path / "first.json", build_record_json(14, 0, next="#14:0"), sections=(CLUSTERS, SCHEMA, linked)
    )
    await import_database(cluster.async_client, first, "x")
    path = write_export(
        tmp_path / "x.json", build_record_json(14, 0, next="#14:0"), sections=(CLUSTERS, SCHEMA, linked)
    )
    await import_database(cluster.async_client, path, "x", MERGE)
    assert cluster.databases["x"].records[16, 0].body == b'{"@class":"A","next":"#16:0","@fieldTypes":"next=x"}'
    path = write_export(
        tmp_path / "x.json",
        build_record_json(14, 0, next="#14:5"),
        build_record_json(14, 1, next="#14:5"),
        sections=(CLUSTERS, SCHEMA, linked),
    )
    with pytest.raises(DuplicateKeyInExport):
        await import_database(cluster.async_client, path, "x", MERGE)


@pytest.mark.parametrize(
    ("schema", "says"),
    [
        (
            '{"name":"A","cluster-ids":[14],"properties":[{"name":"code","type":"LONG"}]}',
            "A.code is STRING in the database",
        ),
        ('{"name":"Z","cluster-ids":[14]}', "index A.code differs in its type"),
        ('{"name":"Gone","cluster-ids":[14]}', "class Gone is abstract in the database"),
    ],
)
async def test_conflicting_definitions_are_rejected(
    cluster: InProcessCluster, tmp_path: Path, schema: str, says: str
) -> None:
    gone = SchemaChange(create_class=ClassDefinition(name="Gone", abstract=True))
    await cluster.async_client.raw.alter_schema("x", [gone])
    indexes = INDEXES.replace('"className":"A"', '"className":"Z"') if '"Z"' in schema else '"indexes":[]'
    path = write_export(
        tmp_path / "x.json",
        build_record_json(14, 0),
        sections=(CLUSTERS, f'"schema":{{"classes":[{schema}]}}', indexes),
    )
    before = capture_database(cluster, "x")
    with pytest.raises(MergeConflict, match=says):
        await import_database(cluster.async_client, path, "x", MERGE)
    assert capture_database(cluster, "x") == before


async def test_new_properties_and_indexes_are_added(cluster: InProcessCluster, tmp_path: Path) -> None:
    schema = SCHEMA.replace('{"name":"next","type":"LINK"}', '{"name":"next","type":"LINK"},{"name":"n","type":"LONG"}')
    index = INDEXES.replace('"A.code"', '"A.n"').replace('"field":"code"', '"field":"n"').replace("UNIQUE", "NOTUNIQUE")
    path = write_export(
        tmp_path / "x.json", build_record_json(14, 0, n=1, code="z"), sections=(CLUSTERS, schema, index)
    )
    await import_database(cluster.async_client, path, "x", MERGE)
    definition = cluster.databases["x"].definition
    assert [one.name for one in definition.classes[0].properties] == ["code", "next", "n"]
    assert [one.name for one in definition.indexes] == ["A.code", "A.n"]


@pytest.mark.extended
@pytest.mark.parametrize("how", ["write", "publish", "count", "cancel"])
async def test_failed_merge_leaves_database_unchanged(cluster: InProcessCluster, tmp_path: Path, how: str) -> None:
    class Stop(ImportProgress):
        def on_records_written(self, records: int, total: int) -> None:
            if how == "cancel":
                task.cancel()

    path = write_export(tmp_path / "x.json", *(build_record_json(14, n, code=str(n)) for n in range(3000)))
    before = capture_database(cluster, "x")
    error: type[QuiesceError] = ImportIncomplete if how == "count" else NoLeader
    if how == "write":
        cluster.fail["write"] = [None, NoLeader()]
    elif how == "publish":
        cluster.fail["alter_schema"] = [None, NoLeader()]
    elif how == "count":
        cluster.log.before_apply = lose_last_record_of_each_batch
    task = asyncio.ensure_future(import_database(cluster.async_client, path, "x", MERGE, progress=Stop()))
    with pytest.raises(asyncio.CancelledError) if how == "cancel" else pytest.raises(error):
        await task
    assert capture_database(cluster, "x") == before


@pytest.mark.parametrize("number", [1, 2])
async def test_lost_response_is_not_a_failure(cluster: InProcessCluster, tmp_path: Path, number: int) -> None:
    cluster.fail["alter_schema_answer"] = [None] * (number - 1) + [NoLeader()]
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, code="n"))
    await import_database(cluster.async_client, path, "x", MERGE)
    assert (16, 0) in cluster.databases["x"].records
    assert not any(one.importing for one in cluster.databases["x"].definition.clusters)


async def test_unfinished_merge_is_discarded_on_request(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, code="n"))
    await cluster.async_client.raw.alter_schema(
        "x", [SchemaChange(create_cluster=RecordCluster(name="a_1", importing=True))]
    )
    with pytest.raises(UnfinishedImport):
        await import_database(cluster.async_client, path, "x", MERGE)
    await import_database(cluster.async_client, path, "x", ImportOptions(merge=True, discard_unfinished=True))
    assert [one.id for one in cluster.databases["x"].definition.clusters] == [0, 14, 15, 17]


async def test_merge_requires_existing_database(cluster: InProcessCluster, tmp_path: Path) -> None:
    with pytest.raises(UnknownDatabase):
        await import_database(cluster.async_client, tmp_path / "no such file", "y", MERGE)
    assert cluster.databases["x"].definition.state == ONLINE


async def test_records_without_schema_go_to_their_class(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json",
        build_record_json(11, 0, code="new", next="#11:1"),
        build_record_json(11, 1, code="newer"),
        sections=(),
    )
    await import_database(cluster.async_client, path, "x", MERGE)
    stored = cluster.databases["x"]
    assert {one.name: list(one.cluster_ids) for one in stored.definition.classes} == {"A": [14, 16], "B": [15]}
    # Only the schema of the database says that `next` is a link.
    assert json.loads(stored.records[16, 0].body)["next"] == "#16:1"


async def test_records_without_schema_create_a_missing_class(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json",
        build_record_json(11, 0, **{"@class": "C"}),
        build_record_json(12, 0, **{"@class": "c"}),
        sections=(),
    )
    await import_database(cluster.async_client, path, "x", MERGE)
    created = cluster.databases["x"].definition.classes[-1]
    assert (created.name, list(created.cluster_ids)) == ("C", [16, 17])


@pytest.mark.parametrize(
    ("second", "sections", "error", "says"),
    [
        (build_record_json(11, 1, code="one"), (), DuplicateKeyInExport, "#14:0 in the database"),
        (
            build_record_json(11, 1, code="z", next=5),
            (),
            UnfitRecordInExport,
            "property `next` of class `A`: 5 is not of type",
        ),
        (
            build_record_json(11, 1, **{"@class": "B"}),
            (),
            UnfitRecordInExport,
            "cluster 11 in the file does not belong to a single class",
        ),
        (
            build_record_json(12, 0, code="one"),
            ('"schema":{"classes":[{"name":"C","cluster-ids":[12]}]}',),
            UnfitRecordInExport,
            "its @class is `A`, but record cluster 12 in the file belongs to `C`",
        ),
    ],
)
async def test_records_that_do_not_fit_their_class_are_refused(
    cluster: InProcessCluster,
    tmp_path: Path,
    second: str,
    sections: tuple[str, ...],
    error: type[QuiesceError],
    says: str,
) -> None:
    before = capture_database(cluster, "x")
    path = write_export(tmp_path / "x.json", build_record_json(11, 0, code="new"), second, sections=sections)
    with pytest.raises(error, match=says):
        await import_database(cluster.async_client, path, "x", MERGE)
    assert capture_database(cluster, "x") == before


@pytest.mark.parametrize("options", ["-excludeAll -includeRecords=true", "-includeSchema=false"])
async def test_partial_exports_add_up_to_the_database(cluster: InProcessCluster, tmp_path: Path, options: str) -> None:
    await cluster.async_client.raw.alter_schema("x", [SchemaChange(create_cluster=RecordCluster(id=3, name="default"))])
    await cluster.async_client.database("x").write([entries.update(15, 3, b'{"@class":"B","code":"two"}')])
    definitions = tmp_path / "definitions.json"
    records = tmp_path / "records.json"
    await export_database(
        cluster.async_client.raw, "x", definitions, options=parse_export_options("-includeRecords=false")
    )
    await export_database(cluster.async_client.raw, "x", records, options=parse_export_options(options))
    await import_database(cluster.async_client, definitions, "y")
    report = await import_database(cluster.async_client, records, "y", MERGE)
    stored = cluster.databases["y"]
    owners = {number: one.name for one in stored.definition.classes for number in one.cluster_ids}
    assert report.records == 2
    assert sorted(owners[number] for number, _ in stored.records) == ["A", "B"]


async def test_all_records_of_a_record_cluster_are_skipped(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json", build_record_json(14, 0, code="one"), build_record_json(15, 3, code="new", next="#14:0")
    )
    report = await import_database(cluster.async_client, path, "x", ImportOptions(merge=True, on_error=OnError.SKIP))
    assert (report.skipped, report.dangling) == (1, 1)
    stored = cluster.databases["x"]
    assert {rid: one.body for rid, one in stored.records.items() if rid[0] > 15} == {
        (16, 3): b'{"@class":"A","code":"new","next":"#17:0","@fieldTypes":"next=x"}'
    }
    assert [(one.id, one.importing) for one in stored.definition.clusters if one.id > 15] == [(16, False)]
