"""The streaming diff equals a naive one, which decodes both sides into memory."""

import json
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.errors import UnknownClass
from quiesce.records import RID, RawRecord, RecordKind
from quiesce.sql.point_queries import PointView
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition, PropertyDefinition, RecordCluster
from quiesce_core.recovery.diff import DatabaseDiff
from quiesce_core.recovery.fields import compare_fields
from tests.support.client.memory_point import MemoryPointDatabase
from tests.support.sampling import examples

# The class of each record cluster. None: it has none.
Owners = dict[int, str | None]
# The fields of a document, or the bytes of a blob.
Content = dict[str, Any] | bytes

_VALUES = st.sampled_from([1, 2, "a", "é", "1", None, True, [1, 2], [2, 1], {"x": 1, "y": 2}, {"y": 2, "x": 1}])
_BAGS = st.lists(st.sampled_from(["#1:1", "#1:2"]), max_size=3)
_CONTENTS: st.SearchStrategy[Content] = st.sampled_from([b"{}", b"\xff"]) | st.fixed_dictionaries(
    {}, optional={"a": _VALUES, "b": _VALUES, "bag": _BAGS}
)
_RIDS = st.builds(RID, st.integers(1, 3), st.integers(0, 9))
_OWNERS = st.fixed_dictionaries({1: st.just("A"), 2: st.sampled_from(["B", "B", "C", None])}, optional={3: st.none()})


def build_definition(owners: Owners) -> Database:
    """B is a sub-class of A."""
    return Database(
        name="shop",
        clusters=[RecordCluster(id=cluster, name=f"c{cluster}") for cluster in owners],
        classes=[
            ClassDefinition(name=name, cluster_ids=[cluster], super_classes=["A"] * (name == "B"))
            for cluster, name in owners.items()
            if name
        ],
    )


def build_record(rid: RID, content: Content, *, rewritten: bool) -> RawRecord:
    """A rewritten record has another version, and other bytes with the same meaning."""
    if isinstance(content, bytes):
        return RawRecord(rid, 1 + rewritten, RecordKind.BLOB, content)
    fields = dict(reversed(content.items())) if rewritten else dict(content)
    if "bag" in fields:
        fields |= {"bag": fields["bag"][:: -1 if rewritten else 1], "@fieldTypes": "bag=g"}
    return RawRecord(rid, 1 + rewritten, RecordKind.DOCUMENT, json.dumps(fields, ensure_ascii=rewritten).encode())


def normalize(content: Content) -> dict[str, str] | bytes:
    if isinstance(content, bytes):
        return content
    return {
        name: json.dumps(sorted(value) if name == "bag" else value, sort_keys=True) for name, value in content.items()
    }


def index_naively(owners: Owners, contents: dict[RID, Content], classes: Sequence[str]) -> dict[tuple[RID, str], Any]:
    named = {(rid, owners[rid.cluster] or f"cluster:{rid.cluster}"): content for rid, content in contents.items()}
    return {key: normalize(content) for key, content in named.items() if not classes or key[1] in ("A", "B")}


@pytest.mark.extended
@settings(max_examples=examples(500))
@given(
    owners=st.tuples(_OWNERS, _OWNERS),
    contents=st.dictionaries(_RIDS, _CONTENTS, max_size=20),
    classes=st.sampled_from([(), (), ("a",)]),
    data=st.data(),
)
def test_diff_equals_a_naive_diff(
    owners: tuple[Owners, Owners], contents: dict[RID, Content], classes: Sequence[str], data: Any
) -> None:
    touched = st.sampled_from(sorted(contents)) | _RIDS if contents else _RIDS
    changes = data.draw(st.dictionaries(touched, st.none() | _CONTENTS, max_size=5))
    rewritten = data.draw(st.sets(touched, max_size=5))
    sides = [
        {rid: content for rid, content in side.items() if content is not None and rid.cluster in side_owners}
        for side, side_owners in zip((contents, contents | changes), owners, strict=True)
    ]
    before, after = (
        MemoryPointDatabase(
            build_definition(owners[number]),
            [build_record(rid, content, rewritten=bool(number) and rid in rewritten) for rid, content in side.items()],
        )
        for number, side in enumerate(sides)
    )
    diff = DatabaseDiff(PointView(before), PointView(after), classes)
    found = list(diff.iter_records())

    old, new = (index_naively(owners[number], side, classes) for number, side in enumerate(sides))
    expected = [
        (*key, "added" if key not in old else "removed" if key not in new else "changed")
        for key in old | new
        if old.get(key) != new.get(key)
    ]
    assert sorted((record.rid, record.class_name, record.change) for record in found) == sorted(expected)
    assert [record.rid for record in found] == sorted(record.rid for record in found)
    tallies = Counter((name, change) for _, name, change in expected)
    tallies.update((name, side) for side, keys in (("before", old), ("after", new)) for _, name in keys)
    columns = ("before", "after", "added", "removed", "changed")
    assert (
        +Counter({(row["name"], name): row[name] for row in diff.summarize()["classes"] for name in columns}) == tallies
    )
    for record in found:
        left, right = (side.get((record.rid, record.class_name), {}) for side in (old, new))
        if isinstance(left, dict) and isinstance(right, dict):
            names = {field.path.partition("[")[0].partition(".")[0] for field in record.list_fields()}
            assert names == {name for name in left | right if left.get(name) != right.get(name)}
        else:
            assert record.list_fields()
    if owners[0] == owners[1]:
        equal_pages = set(before.list_pages()) & set(after.list_pages())
        assert equal_pages.isdisjoint(before.pages_read + after.pages_read)


@pytest.mark.parametrize(
    ("old", "new", "differs"),
    [
        ('"n":1.50', '"n":1.5,"@fieldTypes":"n=d"', False),
        ('"n":[1.0E10]', '"n":[10000000000.0]', False),
        ('"n":5000000000', '"n":5000000000,"@fieldTypes":"n=l"', False),
        ('"n":"NaNd","@fieldTypes":"n=d"', '"n":"NaN","@fieldTypes":"n=d"', False),
        ('"n":[1,2],"@fieldTypes":"n=e"', '"n":[2,1],"@fieldTypes":"n=e"', False),
        ('"n":{"s":[1,2],"@fieldTypes":"s=e"}', '"n":{"s":[2,1],"@fieldTypes":"s=e"}', False),
        ('"n":{"a":1,"b":2}', '"n":{"b":2,"a":1}', False),
        ('"n":{"a":1}', '"n":{"a":2}', True),
        ('"n":1', '"n":5000000000,"@fieldTypes":"n=l"', True),
        ('"n":1', '"n":1.0', True),
        ('"n":1', '"n":1,"@fieldTypes":"n=l"', True),
        ('"n":1.50,"@fieldTypes":"n=c"', '"n":1.5,"@fieldTypes":"n=c"', True),
        ('"a b":[1]', '"a b":[2]', True),
    ],
)
def test_diff_and_recovery_agree_about_numbers(old: str, new: str, differs: bool) -> None:
    records = [RawRecord(RID(1, 0), 1, RecordKind.DOCUMENT, f"{{{fields}}}".encode()) for fields in (old, new)]
    before, after = (MemoryPointDatabase(build_definition({1: "A"}), [record]) for record in records)
    diff = DatabaseDiff(PointView(before), PointView(after))
    assert [len(record.list_fields()) for record in diff.iter_records()] == [1] * differs
    assert len(list(compare_fields(records[0], records[1], diff.display_schema))) == differs


def test_schema_changes_are_named_without_the_clusters_of_their_classes() -> None:
    old = build_definition({1: "A", 2: "B"})
    new = build_definition({1: "A", 3: None})
    old.indexes.append(IndexDefinition(name="B.n", class_name="B", id=1))
    new.classes[0].properties.append(PropertyDefinition(name="n", type="LONG"))
    diff = DatabaseDiff(PointView(MemoryPointDatabase(old, [])), PointView(MemoryPointDatabase(new, [])))
    assert [(change["change"], change["what"], change["name"]) for change in diff.summarize()["schema"]] == [
        ("added", "cluster", "c3"),
        ("changed", "class", "A"),
        ("removed", "class", "B"),
        ("removed", "index", "B.n"),
    ]
    assert not diff.summarize()["equal"]


def test_missing_live_database_has_lost_all_records() -> None:
    before = MemoryPointDatabase(build_definition({1: "A"}), [build_record(RID(1, 0), {}, rewritten=False)])
    assert [record.change for record in DatabaseDiff(PointView(before), None).iter_records()] == ["removed"]
    with pytest.raises(UnknownClass):
        DatabaseDiff(PointView(before), None, ["Z"])
