"""An export of a graph, written without Quiesce: 500 vertices of class Person and 10,000 edges of class Friend.

Each of them has a unique `id`. The records of a class are spread over three record clusters, as OrientDB does it.
"""

import gzip
import json
import random
from pathlib import Path
from typing import Any

from dev.harness.paths import EXAMPLES

VERTICES = 500
EDGES = 10_000
# The template's record clusters from this id on belong to its own classes.
_FIRST_CLUSTER = 14
_CLUSTERS_PER_CLASS = 3


def write_graph_export(path: Path) -> Path:
    """Write the export with gzip, and return its path. It also has the 10 users, roles and policies of OrientDB."""
    export = json.loads((EXAMPLES / "orient-3.2-template.json").read_text())
    schema = export["schema"]
    export["clusters"] = export["clusters"][:_FIRST_CLUSTER]
    schema["classes"] = [entry for entry in schema["classes"] if entry["default-cluster-id"] < _FIRST_CLUSTER]
    export["indexes"] = [index for index in export["indexes"] if index["name"] != "Person.name"]
    export["records"] = [record for record in export["records"] if _parse_rid(record)[0] < _FIRST_CLUSTER]
    vertices = _add_class(export, "Person", "V", VERTICES)
    edges = _add_class(export, "Friend", "E", EDGES)
    generator = random.Random(1)
    for edge in edges:
        for end, vertex in zip(("out", "in"), generator.sample(vertices, 2), strict=True):
            edge[end] = vertex["@rid"]
            vertex.setdefault(f"{end}_Friend", []).append(edge["@rid"])
        edge["@fieldTypes"] = "out=x,in=x"
    for vertex in vertices:
        vertex["@fieldTypes"] = ",".join(f"{field}=g" for field in vertex if field.endswith("_Friend"))
    export["records"] += sorted([*vertices, *edges], key=_parse_rid)
    path.write_bytes(gzip.compress(json.dumps(export, separators=(",", ":")).encode(), compresslevel=1))
    return path


def _parse_rid(record: dict[str, Any]) -> tuple[int, ...]:
    return tuple(map(int, record["@rid"][1:].split(":")))


def _add_class(export: dict[str, Any], name: str, superclass: str, record_count: int) -> list[dict[str, Any]]:
    """Add a class with its record clusters and a unique index. Return its records, which are not added yet."""
    cluster_ids = [len(export["clusters"]) + offset for offset in range(_CLUSTERS_PER_CLASS)]
    cluster_names = [name.lower(), *(f"{name.lower()}_{offset}" for offset in range(1, _CLUSTERS_PER_CLASS))]
    export["clusters"] += [{"name": text, "id": id_} for text, id_ in zip(cluster_names, cluster_ids, strict=True)]
    export["schema"]["classes"].append({
        "name": name, "default-cluster-id": cluster_ids[0], "cluster-ids": cluster_ids, "super-classes": [superclass],
        "cluster-selection": "round-robin", "properties": [{"name": "id", "type": "INTEGER", "collate": "default"}],
    })  # fmt: skip
    export["indexes"].append({
        "name": f"{name}.id", "type": "UNIQUE", "algorithm": "CELL_BTREE", "clustersToIndex": cluster_names,
        "definition": {
            "defClass": "com.orientechnologies.orient.core.index.OPropertyIndexDefinition",
            "stream": {"@type": "d", "@version": 0, "className": name, "field": "id", "keyType": "INTEGER",
                       "collate": "default", "nullValuesIgnored": False},
        },
    })  # fmt: skip
    rids = (f"#{cluster_ids[n % _CLUSTERS_PER_CLASS]}:{n // _CLUSTERS_PER_CLASS}" for n in range(record_count))
    return [{"@type": "d", "@rid": rid, "@version": 1, "@class": name, "id": n} for n, rid in enumerate(rids)]
