"""Selection, layout and security of exports: files that can be imported by themselves, for each engine."""

import json
from pathlib import Path
from typing import Any

import pytest

from dev.harness.paths import EXAMPLES, ROOT
from quiesce.errors import UnknownClass, UnknownRecordCluster
from quiesce.records import RID, LinkBag, LinkList, LinkSet, decode_document
from quiesce.v1.databases_pb2 import PreserveSection, SchemaChange
from quiesce_cli.terminal.commands.data.export import build_export_options
from quiesce_core.orientdb import (
    ExportOptions,
    ExportReport,
    compare_exports,
    export_database,
    import_database,
    parse_export_options,
)
from quiesce_core.orientdb.json_text import escape_double_quotes_in_regexp, replace_double_quotes_in_default
from quiesce_core.orientdb.options import ENGINES
from tests.support.cluster import InProcessCluster
from tests.support.core.sample_database import add_sample_database

CODEWORD = "correct horse"
ALL = ["Animal", "City", "Dog", "E", "V"]
BOTH = ["Animal.name", "V.name"]


@pytest.fixture
def cluster() -> InProcessCluster:
    made = InProcessCluster()
    add_sample_database(made)
    return made


async def export_and_parse(
    cluster: InProcessCluster, tmp_path: Path, options: ExportOptions | str, name: str = "own"
) -> tuple[dict[str, Any], ExportReport]:
    """Export, check that the file can be imported, and return its content."""
    chosen = parse_export_options(options) if isinstance(options, str) else options
    out = tmp_path / "out.json"
    report = await export_database(cluster.async_client.raw, name, out, options=chosen, gzip=False, overwrite=True)
    document = json.loads(out.read_text())
    if chosen.info and chosen.clusters and chosen.schema:
        await import_database(cluster.async_client, out, "back")
        await cluster.async_client.drop_database("back")
    return document, report


def list_class_names(document: dict[str, Any]) -> list[str]:
    return [one["name"] for one in document["schema"]["classes"]]


def list_rids(document: dict[str, Any]) -> list[str]:
    return [one["@rid"] for one in document["records"] if not one["@rid"].startswith("#0:")]


@pytest.mark.parametrize(
    ("options", "schema", "records", "indexes"),
    [
        ("", ALL, ["#4:0", "#4:1", "#7:1", "#8:2", "#9:0"], BOTH),
        # Superclasses and linked classes are included, but without their records.
        ("-includeClass=dog", ["Animal", "City", "Dog"], ["#7:1"], ["Animal.name"]),
        ("-includeClass=City", ["City"], ["#8:2"], []),
        ("-excludeClass=Animal", ALL, ["#4:0", "#4:1", "#7:1", "#8:2", "#9:0"], BOTH),
        ("-excludeClass='Dog City'", ["Animal", "E", "V"], ["#4:0", "#4:1", "#9:0"], BOTH),
        ("-includeCluster=notes", ALL, ["#9:0"], BOTH),
        ("-excludeCluster='v notes'", ALL, ["#7:1", "#8:2"], BOTH),
    ],
)  # fmt: skip
async def test_filters_select_classes_and_records(
    cluster: InProcessCluster, tmp_path: Path, options: str, schema: list[str], records: list[str], indexes: list[str]
) -> None:
    document, report = await export_and_parse(cluster, tmp_path, options)
    assert list_class_names(document) == schema
    assert list_rids(document) == records
    assert [one["name"] for one in document["indexes"]] == indexes
    assert (report.records, report.classes, report.indexes) == (len(records), len(schema), len(indexes))
    # Ids are preserved, so the file lists every record cluster id up to the highest.
    ids = [one["id"] for one in document["clusters"]]
    assert ids == list(range(len(ids)))
    named = {one["id"] for one in document["clusters"] if not one["name"].startswith("gap_")}
    assert named >= {one for each in document["schema"]["classes"] for one in each["cluster-ids"]}


@pytest.mark.parametrize(
    ("flags", "has_dog"),
    [
        ({"exclude_classes": ("animal",)}, False),
        ({"include_classes": ("Animal",)}, True),
        ({"options": "-includeClass=Animal"}, False),
        ({"options": "-includeClass=City", "include_classes": ("Animal",)}, True),
        ({"options": "-excludeClass=Animal", "include_classes": ("Animal",)}, True),
    ],
)
async def test_only_orientdb_syntax_leaves_out_subclasses(
    cluster: InProcessCluster, tmp_path: Path, flags: dict[str, Any], has_dog: bool
) -> None:
    document, _ = await export_and_parse(cluster, tmp_path, build_export_options(**flags))
    assert ("#7:1" in list_rids(document)) == has_dog


async def test_excluded_security_classes_are_not_exported(tmp_path: Path) -> None:
    cluster = InProcessCluster()
    await import_database(cluster.async_client, EXAMPLES / "orient-3.2-template.json", "shop")
    document, _ = await export_and_parse(
        cluster, tmp_path, build_export_options(exclude_classes=("OIdentity",)), "shop"
    )
    assert {"OUser", "ORole"}.isdisjoint(record.get("@class") for record in document["records"])


async def test_unknown_filter_names_are_rejected(cluster: InProcessCluster, tmp_path: Path) -> None:
    with pytest.raises(UnknownClass):
        await export_and_parse(cluster, tmp_path, "-includeClass=Dgo")
    with pytest.raises(UnknownRecordCluster):
        await export_and_parse(cluster, tmp_path, "-excludeCluster=nowhere")
    assert not (tmp_path / "out.json").exists()


@pytest.mark.parametrize(
    ("options", "sections"),
    [
        ("-excludeAll", []),
        ("-excludeAll -includeInfo=true", ["info"]),
        ("-excludeAll -includeRecords=true", ["records", "brokenRids"]),
        ("-excludeAll -includeIndexDefinitions=true", ["indexes"]),
        ("-excludeAll -includeSchema=true", ["info", "clusters", "schema"]),
        ("-includeRecords=false", ["info", "clusters", "schema", "indexes", "manualIndexes"]),
        ("-includeRecords=false -includeManualIndexes=false", ["info", "clusters", "schema", "indexes"]),
        # Without the definitions OrientDB's import fails at the content.
        ("-includeIndexDefinitions=false", ["info", "clusters", "schema", "records", "brokenRids"]),
    ],
)
async def test_options_select_sections(
    cluster: InProcessCluster, tmp_path: Path, options: str, sections: list[str]
) -> None:
    section = PreserveSection(section="manualIndexes", json=b'[{"name":"m","content":[]}]')
    await cluster.async_client.raw.alter_schema("own", [SchemaChange(preserve=section)])
    document, _ = await export_and_parse(cluster, tmp_path, options)
    assert list(document) == sections


async def test_compression_level_and_line_feeds(cluster: InProcessCluster, tmp_path: Path) -> None:
    sizes = []
    for level in (0, 1, 9):
        out = tmp_path / f"{level}.gz"
        await export_database(
            cluster.async_client.raw, "own", out, options=parse_export_options(f"-compressionLevel={level}")
        )
        sizes.append(out.stat().st_size)
    assert sizes == sorted(sizes, reverse=True)
    assert len(set(sizes)) == 3
    out = tmp_path / "lines"
    await export_database(
        cluster.async_client.raw, "own", out, gzip=False, options=parse_export_options("-useLineFeedForRecords=true")
    )
    assert out.read_text().count("\n") == len(json.loads(out.read_text())["records"]) - 1


@pytest.mark.parametrize("version", ["2.2", "3.0"])
async def test_cluster_ids_are_remapped_for_old_engines(
    cluster: InProcessCluster, tmp_path: Path, version: str
) -> None:
    options = ExportOptions(engine=ENGINES[version], security=True, admin_password=CODEWORD)
    document, report = await export_and_parse(cluster, tmp_path, options)
    names = {one["name"]: one["id"] for one in document["clusters"]}
    assert (names["orole"], names["ouser"]) == (4, 5)
    assert "renumbers 4 to" in report.notes[0]
    assert {one["algorithm"] for one in document["indexes"]} == {"SBTREE"}
    assert "OSecurityPolicy" not in list_class_names(document)
    [owner] = [one for one in document["schema"]["classes"] if one["name"] == "V"]
    assert owner["cluster-ids"] == [names["v"]] == [owner["default-cluster-id"]]

    [record] = [one for one in document["records"] if one["@rid"] == f"#{names['v']}:0"]
    moved = decode_document(json.dumps(record).encode())
    first = RID(names["v"], 0)
    second = RID(names["v"], 1)
    assert moved["one"] == second
    assert moved["many"] == LinkList([first, RID(7, 1)])
    assert moved["unordered"] == LinkSet([first])
    assert moved["bag"] == LinkBag([first, first])
    assert moved["by"] == {"x": first}
    assert moved["inside"]["deep"] == [second, 5, "#4:1"]
    assert moved["nested"] == [{"k": second, "n": 1}]
    # These values are not typed as links, so they are not remapped.
    assert (moved["inside"]["text"], moved["declared"], moved["text"]) == ("#4:1", "#4:1", "#4:1 is no link")


@pytest.mark.parametrize("version", list(ENGINES))
async def test_info_section_names_the_target_engine(cluster: InProcessCluster, tmp_path: Path, version: str) -> None:
    document, report = await export_and_parse(cluster, tmp_path, ExportOptions(engine=ENGINES[version]))
    assert document["info"]["engine-version"].startswith(version)
    assert document["info"]["exporter-version"] == (13 if version == "3.2" else 12)
    assert report.orientdb_version == version


async def test_security_option_adds_admin_to_database_without_users(cluster: InProcessCluster, tmp_path: Path) -> None:
    plain, report = await export_and_parse(cluster, tmp_path, "")
    assert "no users" in report.notes[0]
    document, report = await export_and_parse(cluster, tmp_path, ExportOptions(security=True, admin_password=CODEWORD))
    assert report.notes == []
    assert set(list_class_names(document)) - set(list_class_names(plain)) == {
        "OIdentity",
        "OSecurityPolicy",
        "ORole",
        "OUser",
    }
    assert list_rids(document) == [*list_rids(plain), "#10:0", "#11:0", "#12:0"]
    user = document["records"][-1]
    assert (user["name"], user["roles"], user["@fieldTypes"]) == ("admin", ["#11:0"], "roles=n")
    # The file contains only a hash of the password.
    assert CODEWORD not in json.dumps(document)
    again, _ = await export_and_parse(cluster, tmp_path, ExportOptions(security=True, admin_password=CODEWORD))
    assert again == document
    nobody, report = await export_and_parse(cluster, tmp_path, "-includeSecurity=true")
    assert list_rids(nobody) == [*list_rids(plain), "#10:0", "#11:0"]
    assert "no users" in report.notes[0]
    assert CODEWORD not in repr(ExportOptions(admin_password=CODEWORD))


async def test_security_option_includes_or_excludes_existing_users(tmp_path: Path) -> None:
    cluster = InProcessCluster()
    await import_database(cluster.async_client, EXAMPLES / "orient-3.2-template.json", "shop")
    everything, _ = await export_and_parse(cluster, tmp_path, "", "shop")
    assert (await export_and_parse(cluster, tmp_path, "-includeSecurity=true", "shop"))[0] == everything
    without, _ = await export_and_parse(cluster, tmp_path, "-includeSecurity=false", "shop")
    assert set(list_class_names(everything)) - set(list_class_names(without)) == {"ORole", "OUser", "OSecurityPolicy"}
    assert list_rids(without) == [one for one in list_rids(everything) if one.split(":")[0] not in {"#4", "#5", "#6"}]
    # A new database has record clusters with these names, so the export must not rename them.
    assert [one["name"] for one in without["clusters"]] == [one["name"] for one in everything["clusters"]]
    # An export of one class includes the users, because the database could not be opened without them.
    person, _ = await export_and_parse(cluster, tmp_path, "-includeClass=Person", "shop")
    assert {one["@class"] for one in person["records"] if "@class" in one} == {
        "Person", "ORole", "OUser", "OSecurityPolicy",
    }  # fmt: skip


async def test_preserved_index_omits_missing_clusters(tmp_path: Path) -> None:
    names = {"a": 3, "b": 4}
    index = {"name": "A.t", "type": "FULLTEXT", "algorithm": "LUCENE", "clustersToIndex": list(names)}
    index["definition"] = {"defClass": "x.OPropertyIndexDefinition", "stream": {"className": "A", "field": "t"}}
    source = {
        "clusters": [{"name": name, "id": at} for name, at in names.items()],
        "schema": {"classes": [{"name": name.upper(), "cluster-ids": [at]} for name, at in names.items()]},
        "records": [],
        "indexes": [index],
    }
    path = tmp_path / "in.json"
    path.write_text(json.dumps(source))
    cluster = InProcessCluster()
    await import_database(cluster.async_client, path, "own")
    document, _ = await export_and_parse(cluster, tmp_path, "-includeClass=A")
    assert document["indexes"] == [index | {"clustersToIndex": ["a"]}]


EXAMPLE = ROOT / "tests" / "compat" / "interop" / "cases" / "default-with-quotes.json"


# In OrientDB 3.2.49, importing `readable` gives the same default as setting `text` with ALTER PROPERTY.
@pytest.mark.parametrize(
    ("text", "readable"),
    [
        ("sequence('s').next()", "sequence('s').next()"),
        ('sequence("s").next()', "sequence('s').next()"),
        ('"text"', "'text'"),
        ('"it\'s"', "'it's'"),
        ('{"x":[1,"a"]}', "{'x':[1,'a']}"),
        ("'it''s'", "'it''s'"),
        ('say "hi"', None),
        ("['say \"hi\"']", None),
        ('["it\'s"]', None),
    ],
)
def test_double_quotes_in_default_values_are_replaced(text: str, readable: str | None) -> None:
    assert replace_double_quotes_in_default(text) == readable


@pytest.mark.parametrize(
    ("text", "readable"),
    [
        (r"^[a-z]\d+$", r"^[a-z]\d+$"),
        (r'^"[a-z]\d+"$', r"^\x22[a-z]\d+\x22$"),
        (r"a\"b", r"a\x22b"),
        (r"\\\"", r"\\\x22"),
        (r'\Qa"b\E"', r"\Qa\E\x22\Qb\E\x22"),
    ],
)
def test_double_quotes_in_regexps_are_escaped(text: str, readable: str) -> None:
    assert escape_double_quotes_in_regexp(text) == readable


async def test_quoted_property_texts_survive_round_trip(tmp_path: Path) -> None:
    cluster = InProcessCluster()
    await import_database(cluster.async_client, EXAMPLE, "x")
    first = tmp_path / "first.json"
    second = tmp_path / "second.json"
    report = await export_database(cluster.async_client.raw, "x", first, gzip=False)
    [written] = [one for one in json.loads(first.read_text())["schema"]["classes"] if one["name"] == "T"]
    by_name = {one["name"]: one for one in written["properties"]}
    assert by_name["v"]["default-value"] == "sequence('s').next()"
    assert by_name["re"]["regexp"] == r"^\x22[a-z]\d+\x22$"
    # OrientDB's importer takes the last text for the default value.
    assert [key for key in by_name["both"] if key != "customFields"][-1] == "default-value"
    assert "default-value" not in by_name["lost"]
    assert [one for one in report.notes if "T.lost" in one]
    await import_database(cluster.async_client, first, "y")
    await export_database(cluster.async_client.raw, "y", second, gzip=False)
    assert compare_exports(EXAMPLE, first).listed == compare_exports(first, second).listed == []
