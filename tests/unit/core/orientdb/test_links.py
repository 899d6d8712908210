"""When record ids change, every link is remapped. The tests identify linked records by name instead of by id."""

import gzip
import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dev.harness.paths import EXAMPLES, ROOT
from quiesce.records import LinkBag, encode_document
from quiesce.records.decoding import decode_document
from quiesce.records.types import RID, Document
from quiesce.v1.databases_pb2 import ClassDefinition, PropertyDefinition, RecordCluster
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core._native import KnownRecords
from quiesce_core.orientdb import ExportOptions, ImportOptions, export_database, import_database
from quiesce_core.orientdb.links import LinkTypeAnnotator, check_and_remap_links
from quiesce_core.orientdb.options import ENGINES
from quiesce_core.orientdb.reader import ExportReader
from quiesce_core.orientdb.record_ids import RidMap, RidSet
from quiesce_core.orientdb.record_text import DOCUMENT, ExportedRecord
from quiesce_core.orientdb.sections import ExportInfo
from quiesce_core.records.links import LinkChecker, LinkWalker
from quiesce_core.records.lossless_json import format_json, parse_json
from tests.support.cluster import InProcessCluster
from tests.support.comparison import compare_with_database
from tests.support.core.export_builder import CLUSTERS, SCHEMA, build_record_json, write_export
from tests.support.core.sample_database import add_database, allocate_record_cluster
from tests.support.sampling import examples

DENSE = ImportOptions(preserve_rids=False)
ALL_NEW = ImportOptions(preserve_rids=False, preserve_cluster_ids=False)
WAYS = [ImportOptions(), DENSE, ALL_NEW, ImportOptions(merge=True), ImportOptions(merge=True, preserve_rids=False)]


@pytest.fixture
def cluster() -> InProcessCluster:
    return InProcessCluster()


def read_documents(cluster: InProcessCluster, database: str) -> dict[RID, Document]:
    return {
        RID(*rid): decode_document(one.body)
        for rid, one in cluster.databases[database].records.items()
        if one.kind == RecordKind.RECORD_KIND_DOCUMENT
    }


def replace_links_with_names(value: Any, by_id: dict[RID, Document], field: str) -> Any:
    """Put the name of a record in place of each link."""
    if isinstance(value, RID):
        return ("link", by_id[value].get(field)) if value in by_id else ("nothing",)
    if isinstance(value, dict):
        # A map of links carries no type in an export of OrientDB.
        links = not isinstance(value, Document)
        return {
            key: replace_links_with_names(
                RID(item) if links and isinstance(item, str) and item[:1] == "#" else item, by_id, field
            )
            for key, item in value.items()
        }
    if isinstance(value, set | frozenset):
        return sorted((replace_links_with_names(item, by_id, field) for item in value), key=repr)
    if isinstance(value, list):
        return [replace_links_with_names(item, by_id, field) for item in value]
    return value


def read_exported_documents(path: Path) -> dict[RID, Document]:
    """Return the documents of an export, read without the importer."""
    data = path.read_bytes()
    text = (gzip.decompress(data) if data[:2] == b"\x1f\x8b" else data).decode().replace(",,", ",")
    found = {}
    for one in json.loads(text)["records"]:
        rid = RID(one["@rid"])
        if one["@type"] == "d" and rid.cluster > 2:
            found[rid] = decode_document(json.dumps(one).encode())
    return found


@pytest.mark.extended
@pytest.mark.parametrize(
    ("file", "field", "options"),
    [
        *(("link-swap-all-kinds.json", "name", options) for options in WAYS),
        # 30,000 links, once with the ids of the file, and once with others.
        pytest.param("graph", "id", WAYS[0], marks=pytest.mark.long),
        pytest.param("graph", "id", WAYS[-1], marks=pytest.mark.long),
    ],
)
async def test_remapped_links_connect_the_same_records(
    cluster: InProcessCluster, graph_export: Path, options: ImportOptions, file: str, field: str
) -> None:
    path = graph_export if file == "graph" else EXAMPLES / file
    if options.merge:
        # All ids of the file are taken.
        taken = [RecordCluster(id=number, name=f"taken_{number}") for number in range(60)]
        add_database(cluster, "x", [], taken)
    report = await import_database(cluster.async_client, path, "x", options)
    assert report.dangling == 0
    before = read_exported_documents(path)
    after = read_documents(cluster, "x")
    # Every document as a whole, with names where links are.
    ours, theirs = (
        sorted(repr(replace_links_with_names(one, side, field)) for one in side.values()) for side in (after, before)
    )
    assert ours == theirs
    assert bool(set(after) & set(before)) == (not options.merge)
    links = sum(text.count("('link'") for text in ours)
    assert links >= (10 if field == "name" else 30_000)


async def test_links_of_every_form_are_remapped(cluster: InProcessCluster, tmp_path: Path) -> None:
    inside = {"@type": "d", "@version": 0, "to": "#15:9", "@fieldTypes": "to=x"}
    text = {"@type": "d", "@version": 0, "text": "#15:9"}
    path = write_export(
        tmp_path / "x.json",
        build_record_json(14, 3, code="#15:9", next="#15:9", inside=inside, many=[inside, {"deep": [inside]}]),
        build_record_json(
            14,
            8,
            code="two",
            list=["#14:3", None, "#15:9"],
            set=["#14:3"],
            bag=["#14:3", "#14:3"],
            map={"k": "#15:9", "gone": "#15:5"},
            **{"@fieldTypes": "list=z,set=n,bag=g"},
        ),
        build_record_json(15, 9, code="end", words=text),
    )
    report = await import_database(cluster.async_client, path, "x", ALL_NEW)
    found = read_documents(cluster, "x")
    one = RID(4, 0)
    two = RID(4, 1)
    end = RID(5, 0)
    assert report.moved_clusters == {14: 4, 15: 5}
    # Strings are not remapped, either in a STRING property or in an untyped field.
    assert (found[one]["code"], found[end]["words"]["text"]) == ("#15:9", "#15:9")
    assert found[one]["next"] == end
    assert found[one]["inside"]["to"] == end
    assert found[one]["many"][0]["to"] == found[one]["many"][1]["deep"][0]["to"] == end
    assert list(found[two]["list"]) == [one, None, end]
    assert (set(found[two]["set"]), list(found[two]["bag"])) == ({one}, [one, one])
    # A dangling link stays dangling, and its target id is never assigned.
    assert found[two]["map"]["k"] == end
    gone = found[two]["map"]["gone"]
    assert gone not in found
    assert cluster.databases["x"].next_positions[gone.cluster] == gone.position + 1


async def test_dangling_link_targets_are_reserved(cluster: InProcessCluster, tmp_path: Path) -> None:
    links = ["#15:40", "#15:3", "#77:2", f"#15:{(1 << 63) - 1}", "#-1:-1"]
    path = write_export(tmp_path / "x.json", build_record_json(14, 0, list=links[:3], **{"@fieldTypes": "list=z"}))
    report = await import_database(cluster.async_client, path, "x")
    assert report.dangling == 3
    assert cluster.databases["x"].next_positions[15] == 41
    path = write_export(tmp_path / "y.json", build_record_json(14, 0, list=links, **{"@fieldTypes": "list=z"}))
    assert (await import_database(cluster.async_client, path, "y")).dangling == 5
    assert allocate_record_cluster(cluster, "x") == allocate_record_cluster(cluster, "y") == 78


async def test_preserved_sections_are_remapped(cluster: InProcessCluster, tmp_path: Path) -> None:
    manual = (
        '"manualIndexes":[{"name":"m","content":[{"@type":"d","@version":0,"binary":false,"key":"#14:3","rid":"#14:3",'
        '"@fieldTypes":"rid=x"}]}]'
    )
    sections = (CLUSTERS, SCHEMA.replace('"blob-clusters":[]', '"blob-clusters":[15]'), manual, '"brokenRids":[#15:3]')
    flat = '{"@type":"f","@rid":"#15:8","@version":1,"value":"text"}'
    path = write_export(tmp_path / "x.json", build_record_json(14, 3), flat, sections=sections)
    await import_database(cluster.async_client, path, "x", ALL_NEW)
    kept = {name: json.loads(text) for name, text in cluster.databases["x"].definition.preserved.items()}
    assert kept["flatRecords"] == ["#5:0"]
    assert kept["manualIndexes"][0]["content"][0]["rid"] == "#4:0"
    # The key of a manual index is text here.
    assert kept["manualIndexes"][0]["content"][0]["key"] == "#14:3"
    assert kept["schema"]["section"]["blob-clusters"] == [5]
    assert kept["brokenRids"] == ["#5:12"]
    [other] = [one for one in cluster.databases["x"].definition.classes if one.name == "B"]
    assert (list(other.cluster_ids), other.default_cluster_id) == ([5], 5)


async def test_disabled_link_migration_is_reported(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(tmp_path / "x.json", build_record_json(14, 5, next="#14:5"))
    report = await import_database(
        cluster.async_client, path, "x", ImportOptions(preserve_rids=False, migrate_links=False)
    )
    assert cluster.databases["x"].records[14, 0].body == b'{"@class":"A","next":"#14:5","@fieldTypes":"next=x"}'
    assert any("may point to the wrong records" in note for note in report.notes)


async def test_rid_mapping_can_be_stored(cluster: InProcessCluster, tmp_path: Path) -> None:
    path = write_export(
        tmp_path / "x.json",
        build_record_json(14, 5, code="a"),
        build_record_json(14, 7, code="b"),
        build_record_json(15, 0, code="c"),
    )
    await import_database(cluster.async_client, path, "x", ImportOptions(preserve_rids=False, delete_rid_mapping=False))
    mapping = [one for one in read_documents(cluster, "x").values() if one.class_name == "___exportImportRIDMap"]
    assert [(one["key"], str(one["value"])) for one in mapping] == [("#14:5", "#14:0"), ("#14:7", "#14:1")]
    assert [one.name for one in cluster.databases["x"].definition.indexes] == ["A.code", "___exportImportRIDMapIndex"]


def test_rid_map_is_injective_for_missing_records(tmp_path: Path) -> None:
    path = write_export(tmp_path / "x.json", *(build_record_json(14, n) for n in (0, 1, 5, 9, 10, 11)), sections=())
    rids = RidSet()
    with ExportReader(path) as reader:
        for part in reader:
            if isinstance(part, list):
                rids.add([one for one in part if one.cluster == 14])
    rids.close()
    moved = RidMap(rids, {14: 3}, dense=True)
    assert [moved[14, n][1] for n in (0, 1, 5, 9, 10, 11)] == list(range(6))
    everything = [moved[14, n] for n in range(40)]
    assert len(set(everything)) == 40
    assert dict(moved.iter_changed_rids())[14, 5] == (3, 2)


TEXTS = st.sampled_from(["#14:0", "#15:3", "a #14:0", "\\", '"#14:0"', "é", "#-1:-1"])
CODES = st.sampled_from(["", "x", "z", "n", "g", "m", "e", "l"])


def document_strategy(values: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    """Return documents with the fields a to d, some of which have a code, and some a declared type."""
    fields = st.dictionaries(st.sampled_from("abcd"), st.tuples(values, CODES), max_size=4)

    def document(given: dict[str, tuple[Any, str]]) -> dict[str, Any]:
        types = ",".join(f"{name}={code}" for name, (_, code) in given.items() if code)
        named = {name: value for name, (value, _) in given.items()}
        return {"@type": "d", "@class": "A", **named, **({"@fieldTypes": types} if types else {})}

    return fields.map(document)


VALUES = st.recursive(
    TEXTS | st.none() | st.integers(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3) | document_strategy(inner),
    max_leaves=8,
)


@settings(max_examples=examples(200))
@given(document=document_strategy(VALUES), escaped=st.booleans(), ascii_only=st.booleans())
def test_byte_replacement_and_parsed_remapping_agree(document: dict[str, Any], escaped: bool, ascii_only: bool) -> None:
    # Only embedded documents have this key.
    document = {name: value for name, value in document.items() if name != "@type"}
    body = json.dumps(document, ensure_ascii=ascii_only).encode().replace(b"#15", b"\\u002315" if escaped else b"#15")
    walk = LinkWalker({"A": {"a": "STRING", "b": "LINKLIST"}})

    def moved(rid: tuple[int, int]) -> tuple[int, int]:
        return rid[0] + 100, rid[1] + 1

    quick = LinkChecker(lambda _: True, walk, moved).check_document(body)
    checker = LinkChecker(lambda _: True, walk, moved)
    careful = walk.visit_document_links(parse_json(body), lambda _, target: checker.remap_rid_text(target))
    assert json.loads(quick) == json.loads(format_json(careful))


DOCUMENT_KIND = RecordKind.RECORD_KIND_DOCUMENT
BLOB = RecordKind.RECORD_KIND_BLOB
WALK = LinkWalker({"A": {"b": "LINKLIST"}})
NUMBERS = st.integers(-2, 12).map(str) | st.sampled_from(
    ["", "007", "18446744073709551615", "18446744073709551616", "٥"]
)
LINK_TEXTS = st.one_of(
    st.builds("#{}:{}".format, NUMBERS, NUMBERS),
    st.builds(
        "{}#{}:{}{}".format, st.sampled_from(["", " ", "#", '"']), NUMBERS, NUMBERS, st.sampled_from(["", " ", '"'])
    ),
    st.text('#:"\\-123é', max_size=6),
)
LINK_VALUES = LINK_TEXTS | st.lists(LINK_TEXTS, max_size=4) | st.dictionaries(LINK_TEXTS, LINK_TEXTS, max_size=2)
DOCUMENTS = st.dictionaries(st.sampled_from("abcd"), LINK_VALUES, max_size=3)
RIDS = st.sets(st.tuples(st.integers(0, 12), st.integers(0, 12)), max_size=60)


def encode_body(document: dict[str, object], form: str) -> bytes:
    text = json.dumps({"@class": "A", **document}, ensure_ascii=form != "utf-8").encode()
    return text.replace(b'"#1', b'"\\u00231') if form == "escaped" else text


BODIES = st.builds(encode_body, DOCUMENTS, st.sampled_from(["utf-8", "ascii", "escaped"]))


@pytest.mark.extended
@settings(max_examples=examples(200))
@given(
    RIDS, RIDS, RIDS, st.lists(st.tuples(st.sampled_from([DOCUMENT_KIND, DOCUMENT_KIND, BLOB]), BODIES)), st.booleans()
)
@example({(1, 1)}, set(), set(), [(DOCUMENT_KIND, b'{"a":["#1:1","#1:1"]}')], False)
@example({(1, 1)}, set(), set(), [(DOCUMENT_KIND, b'{"a":"#1:1","b":"#1:2"}')], False)
@example({(1, 1)}, {(1, 1)}, set(), [(DOCUMENT_KIND, b'{"a":"#1:1"}')], False)
@example({(1, 1)}, set(), {(1, 1)}, [(DOCUMENT_KIND, b'{"a":"#1:1"}')], False)
def test_native_and_python_link_checks_agree(
    held: set[tuple[int, int]],
    apart: set[tuple[int, int]],
    skipped: set[tuple[int, int]],
    bodies: list[tuple[RecordKind.ValueType, bytes]],
    moving: bool,
) -> None:
    rids = RidSet()
    rids.add(sorted(held))
    rids.close()

    def resolves(rid: tuple[int, int]) -> bool:
        return rid in rids and rid not in apart and rid not in skipped

    def moved(rid: tuple[int, int]) -> tuple[int, int]:
        return rid[0] + 100, rid[1] + 1

    later: set[tuple[int, int]] = set()
    known = KnownRecords(rids.get_position_runs(range(13)), frozenset(apart), later)
    later |= skipped
    records = [ExportedRecord(14, at, 1, kind, raw, at) for at, (kind, raw) in enumerate(bodies)]
    careful = LinkChecker(resolves, WALK, moved if moving else None)
    quick = LinkChecker(resolves, WALK, moved if moving else None)
    assert check_and_remap_links(records, quick, known) == [
        record if record.kind == BLOB else record._replace(body=careful.check_document(record.body, record.rid))
        for record in records
    ]
    assert (quick.resolved, quick.dangling) == (careful.resolved, careful.dangling)
    assert (quick.dangling_listed, quick.max_dangling_positions) == (
        careful.dangling_listed,
        careful.max_dangling_positions,
    )


def test_known_records_exclude_unlisted_clusters() -> None:
    rids = RidSet()
    rids.add([(1, 1), (2, 1)])
    rids.close()
    known = KnownRecords(rids.get_position_runs([2, 3]), frozenset(), set())
    records = [ExportedRecord(14, 0, 1, DOCUMENT_KIND, b'{"a":"#%d:1"}' % cluster, 0) for cluster in (1, 2, 3)]
    assert known.find_suspects(records, DOCUMENT_KIND, False) == (1, [0, 2])


def test_links_in_mixed_collections_are_remapped() -> None:
    document = Document(
        a=[1, RID(5, 1), "#5:1"],
        b={"x": RID(5, 2), "y": "#5:2", "z": 3},
        c=[[RID(5, 3)], LinkBag([RID(5, 4)]), {"k": [RID(5, 5), 0.5]}],
        d=[Document(e=RID(5, 6)), 1],
    )
    seen: list[tuple[str, str]] = []

    def visit(path: str, target: str) -> str:
        seen.append((path, target))
        return target.replace("#5:", "#9:")

    moved = LinkWalker({}).visit_document_links(parse_json(encode_document(document)), visit)
    assert decode_document(format_json(moved).encode()) == Document(
        a=[1, RID(9, 1), "#5:1"],
        b={"x": RID(9, 2), "y": "#5:2", "z": 3},
        c=[[RID(9, 3)], LinkBag([RID(9, 4)]), {"k": [RID(9, 5), 0.5]}],
        d=[Document(e=RID(9, 6)), 1],
    )
    assert [target for _, target in seen] == [f"#5:{n}" for n in range(1, 7)]
    assert seen[0][0] == "a[1]"


CASES = ROOT / "tests" / "compat" / "interop" / "cases"
LINK = "#14:0"
R = RID(14, 0)


def add_link_types(
    fields: dict[str, Any], exporter: int, *properties: PropertyDefinition, kept: bytes = b""
) -> Document:
    classes = [
        ClassDefinition(name="Address", properties=[PropertyDefinition(name="street", type="STRING")]),
        ClassDefinition(name="A", properties=properties),
        ClassDefinition(name="B", super_classes=["A"]),
    ]
    body = json.dumps({"@class": "B", **fields}).encode()
    record = ExportedRecord(14, 5, 1, DOCUMENT, body, 0)
    [found] = LinkTypeAnnotator(classes, ExportInfo(exporter_version=exporter, quiesce_json=kept)).add_link_types(
        [record]
    )
    return decode_document(found.body)


def make_embedded_document(**fields: Any) -> dict[str, Any]:
    return {"@type": "d", "@version": 0, **fields}


# What OrientDB 3.2.49 made of each value when it imported it.
OLD = [
    (LINK, "", R),
    ("#14:", "", "#14:"),
    (f"x {LINK}", "", f"x {LINK}"),
    (f"{LINK}:1", "", f"{LINK}:1"),
    ([LINK, LINK], "", [R, R]),
    (["text", LINK], "", ["text", R]),
    ([1, LINK], "", [1, R]),
    ([None, LINK], "", [None, R]),
    ([[LINK]], "", [[R]]),
    ([{"a": LINK}, {"a": "text"}], "", [{"a": R}, {"a": "text"}]),
    ([LINK], "e", {R}),
    (["text", LINK], "e", {"text", R}),
    (["a", "b"], "e", {"a", "b"}),
    ([], "e", set()),
    ({"a": LINK, "b": None}, "", {"a": R, "b": None}),
    ({"a": LINK, "b": "text"}, "", {"a": R, "b": "text"}),
    ({"a": [LINK]}, "", {"a": [R]}),
    ({"a": {"b": LINK}}, "", {"a": {"b": R}}),
    ([LINK, LINK], "g", LinkBag([R, R])),
    (make_embedded_document(one=LINK, set=[LINK], **{"@fieldTypes": "set=e"}), "", Document(one=R, set={R})),
    ({**make_embedded_document(street=LINK), "@class": "Address"}, "", Document({"@class": "Address", "street": LINK})),
    ([make_embedded_document(street=LINK)], "", [Document(street=R)]),
]


@pytest.mark.parametrize(("value", "code", "expected"), OLD)
def test_link_types_are_inferred_for_old_engines(value: Any, code: str, expected: Any) -> None:
    types = {"@fieldTypes": f"p={code}"} if code else {}
    found = add_link_types({"p": value, **types}, 8)["p"]
    assert found == expected
    assert isinstance(found, set) == isinstance(expected, set)


# Property type, type of its items, value, its code, what OrientDB made of it.
DECLARED = [
    ("STRING", "", LINK, "", LINK),
    ("ANY", "", LINK, "", R),
    ("LINK", "", LINK, "", R),
    ("LINK", "", "no link", "", "no link"),
    ("EMBEDDEDLIST", "", [LINK], "", [R]),
    ("EMBEDDEDLIST", "STRING", [LINK], "", [LINK]),
    ("EMBEDDEDLIST", "LINK", [LINK], "", [R]),
    ("EMBEDDEDMAP", "", {"a": LINK}, "", {"a": R}),
    ("EMBEDDEDMAP", "STRING", {"a": LINK}, "", {"a": LINK}),
    ("EMBEDDEDSET", "", [LINK], "e", {R}),
    ("EMBEDDEDSET", "STRING", [LINK], "e", {LINK}),
    ("LINKSET", "", [LINK], "e", {R}),
    ("LINKSET", "", [LINK], "", {R}),
    ("LINKLIST", "", [LINK], "", [R]),
    ("LINKBAG", "", [LINK], "", [R]),
    ("LINKMAP", "", {"a": LINK}, "", {"a": R}),
]


@pytest.mark.parametrize(("kind", "inside", "value", "code", "expected"), DECLARED)
@pytest.mark.parametrize("exporter", [8, 13])
def test_schema_decides_link_types(exporter: int, kind: str, inside: str, value: Any, code: str, expected: Any) -> None:
    declared = PropertyDefinition(name="p", type=kind, linked_type=inside)
    found = add_link_types({"p": value, **({"@fieldTypes": f"p={code}"} if code else {})}, exporter, declared)["p"]
    # An engine that writes types would have marked this value as a link.
    assert found == (value if kind == "ANY" and exporter == 13 else expected)


def test_embedded_documents_use_linked_class() -> None:
    home = PropertyDefinition(name="home", type="EMBEDDED", linked_class="Address")
    assert add_link_types({"home": make_embedded_document(street=LINK, next=LINK)}, 8, home)["home"] == Document(
        street=LINK, next=R
    )


def test_newer_engines_need_inference_only_in_lists_and_maps() -> None:
    fields = {"one": LINK, "list": [LINK], "set": [LINK], "map": {"a": LINK}, "among": ["text", LINK]}
    found = add_link_types({**fields, "@fieldTypes": "set=e"}, 13)
    assert found == Document({"@class": "B", **fields, "set": {LINK}, "map": {"a": R}, "among": ["text", R]})
    # Quiesce writes all types.
    ours = add_link_types(fields, 13, kept=b'{"preserved":{}}')
    assert ours == Document({"@class": "B", **fields})


@settings(max_examples=examples(200))
@given(document=document_strategy(VALUES), exporter=st.sampled_from([8, 13]), escaped=st.booleans())
def test_native_prefilter_misses_no_untyped_link(document: dict[str, Any], exporter: int, escaped: bool) -> None:
    body = json.dumps(document).encode().replace(b"#15", b"\\u002315" if escaped else b"#15")
    record = ExportedRecord(14, 0, 1, DOCUMENT, body, 0)
    classes = [ClassDefinition(name="A", properties=[PropertyDefinition(name="b", type="LINKLIST")])]
    types = LinkTypeAnnotator(classes, ExportInfo(exporter_version=exporter))
    assert types.add_link_types([record]) == [types.add_record_link_types(record)]


async def test_comparison_distinguishes_links_from_strings() -> None:
    cluster = InProcessCluster()
    await import_database(cluster.async_client, CASES / "links-1.7.json", "x")
    assert (await compare_with_database(CASES / "links-1.7.json", cluster.async_client, "x")).listed == []
    stored = cluster.databases["x"].records[20, 1]
    assert decode_document(stored.body)["set"] == {RID(20, 0)}
    # As an import without types left it.
    body = stored.body.replace(b"one=x,", b"").replace(b"set=n", b"set=e")
    source = cluster.databases["x"]
    source.records[20, 1].body = body
    cluster.drop_database("x")
    cluster.load_database(source.definition, source.records.values())
    found = await compare_with_database(CASES / "links-1.7.json", cluster.async_client, "x")
    assert {(one.path, one.left, one.right) for one in found.listed} == {
        ("one", '"#20:0" (x)', '"#20:0"'),
        ("set", '["#20:0"] (n)', '["#20:0"] (e)'),
        ("emb.set", '["#20:0"] (n)', '["#20:0"] (e)'),
    }


@pytest.mark.parametrize("security", [None, True])
async def test_links_are_remapped_in_export_for_another_version(tmp_path: Path, security: bool | None) -> None:
    cluster = InProcessCluster()
    path = tmp_path / "x.json"
    await import_database(cluster.async_client, CASES / "links-cluster4-1.7.json", "x")
    options = ExportOptions(engine=ENGINES["2.2"], security=security)
    await export_database(cluster.async_client.raw, "x", path, options=options, gzip=False)
    [target, record] = [one for one in json.loads(path.read_text())["records"] if one.get("@class") == "A"]
    rid = target["@rid"]
    # Clusters 4 and 5 are those of roles and users there.
    assert int(rid[1:-2]) > 5
    assert (record["one"], record["list"], record["set"], record["emb"]["set"]) == (rid, [rid], [rid], [rid])
