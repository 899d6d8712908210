"""P10: after an import, every link still points to the same record. Records are compared by name, not by id.

OrientDB's own import leaves thousands of the links in these files on wrong records.
"""

import gzip
import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.paths import EXAMPLES

RID = re.compile(r"#-?\d+:-?\d+")

Records = dict[str, dict[str, Any]]


def of_file(path: Path) -> Records:
    """Return an export file's documents by id. The file is valid JSON except for doubled commas."""
    data = path.read_bytes()
    text = (gzip.decompress(data) if path.suffix == ".gz" else data).decode()
    return {one["@rid"]: one for one in json.loads(text.replace("},,{", "},{"))["records"] if "@class" in one}


def of_database(cluster: Cluster, name: str) -> Records:
    with cluster.client() as client:
        documents = {str(one.rid): json.loads(one.body) for one in client.database(name).scan()}
    return {rid: one for rid, one in documents.items() if "@class" in one}


def name(records: Records, rid: str) -> str:
    """Return a label that identifies a record without its record id. An edge's label includes both vertices."""
    record = records[rid]
    own = f"{record['@class']} {record.get('name')} {record.get('id')}"
    if "out" not in record:
        return own
    return f"{own} from {name(records, record['out'])} to {name(records, record['in'])}"


def links(records: Records) -> Counter[tuple[str, str, str]]:
    """Count all links by source record, field path and target record."""
    found: Counter[tuple[str, str, str]] = Counter()

    def inside(source: str, path: str, value: Any) -> None:
        if isinstance(value, dict):
            for key, item in value.items():
                if not key.startswith("@"):
                    inside(source, f"{path}.{key}", item)
        elif isinstance(value, list):
            for item in value:
                inside(source, f"{path}[]", item)
        elif isinstance(value, str) and RID.fullmatch(value):
            found[source, path, name(records, value)] += 1

    for rid, record in records.items():
        inside(name(records, rid), "", record)
    return found


def assert_same_ends(cluster: Cluster, path: Path, *, at_least: int) -> None:
    answer = quiesce("import", str(path), "--database", "linked", "--cluster", cluster.addresses, timeout_s=120)
    assert answer.code == 0, answer.error
    try:
        expected, found = links(of_file(path)), links(of_database(cluster, "linked"))
    finally:
        with cluster.client() as client:
            client.drop_database("linked")
    assert found - expected == Counter()
    assert expected - found == Counter()
    assert found.total() >= at_least


def test_import_preserves_links_of_every_kind(cluster: Cluster) -> None:
    assert_same_ends(cluster, EXAMPLES / "link-swap-all-kinds.json", at_least=13)


@pytest.mark.long
def test_import_preserves_endpoints_of_ten_thousand_edges(cluster: Cluster, graph_export: Path) -> None:
    records = of_file(graph_export)
    vertices = [name(records, rid) for rid, one in records.items() if one["@class"] == "Person"]
    # The labels must be unique, or a link to the wrong vertex could go unnoticed.
    assert len(vertices) == len(set(vertices)) == 500
    # Each edge has two ends and is in the bags of two vertices.
    assert_same_ends(cluster, graph_export, at_least=40_000)
