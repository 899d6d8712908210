"""Generated writes to broken graphs end with a result or a typed error. A panic would stop every replica."""

import json
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1.databases_pb2 import IndexField, PropertyDefinition
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Operation
from tests.support.nodes.entries import Replica, alter, new_class, new_database, new_index, write
from tests.support.sampling import sample

CLASSES = {4: "V", 5: "E", 6: "Checked", 7: "Both"}
NAMES = [b"out_", b"in_", b"out_Both", b"in_Both", b"\\u006fut_", b"in_\\ud83d\\ude00", b"out", b"in", b"name"]
ODD_LINKS = [b'"#99999:1"', b'"#5:9999999999999999999"', b'"#-1:-1"', b'"\\u00235:0"', b'"#05:00"', b"null"]
ODD_VALUES = [b'"\xff"', b'"\\ud800"', b'["#:"]', b'["#]"]', b'["#,#::",""]', b"{}", b"1", b"1e999999999", b"[ ]"]
# Inside a document, these depths are at, just above and far above MAX_NESTING (200).
ODD_VALUES += [b"[" * depth + b"]" * depth for depth in (199, 200, 20_000)]


def choose_id(random: Random) -> dict[str, int]:
    if random.random() < 0.05:
        return {"cluster": random.choice([0, 4, MAX_CLUSTER_ID]), "position": MAX_POSITION}
    return {"cluster": random.choice(list(CLASSES)), "position": random.randrange(4)}


def generate_link(random: Random) -> bytes:
    return random.choice(ODD_LINKS) if random.random() < 0.1 else b'"#%d:%d"' % tuple(choose_id(random).values())


def generate_body(random: Random, cluster: int) -> bytes:
    comma = random.choice([b",", b" ,\n"])
    fields = [b'"@class":"%s"' % CLASSES.get(cluster, "V").encode()]
    fields += [b'"%s":%s' % (end, generate_link(random)) for end in (b"out", b"in") if random.random() < 0.9]
    types = []
    for name in random.choices(NAMES, k=random.randrange(4)):
        array = b"[%s]" % comma.join(generate_link(random) for _ in range(random.randrange(4)))
        value, codes = random.choice([(array, b"ggzne"), (generate_link(random), b"x")])
        fields.append(b'"%s":%s' % (name, random.choice(ODD_VALUES) if random.random() < 0.1 else value))
        if random.random() < 0.8:
            types.append(b"%s=%c" % (name, random.choice(codes)))
    if types:
        fields.append(b'"@fieldTypes":"%s"' % b",".join(types))
    random.shuffle(fields)
    return b"{%s}" % comma.join(fields)


def generate_operation(random: Random) -> Operation:
    rid = choose_id(random)
    body = generate_body(random, rid["cluster"])
    unsafe = random.random() < 0.4
    expected = {"expected_body": random.choice([b"", b"", body])}
    document = {"cluster": rid["cluster"], "kind": RECORD_KIND_DOCUMENT, "body": body}
    key = {"index_name": "Checked.name", "key": b"[%s]" % random.choice([*ODD_VALUES, generate_link(random)])}
    links = [{"field": random.choice(["out_", "in_", 'in_"\0']), "target": choose_id(random)} for _ in range(3)]
    merge = {"added": links[:2], "removed": links[1:], **expected}
    choices: list[dict[str, Any]] = [
        {"create": {**document, "unsafe": unsafe}},
        {"create": {**document, "out_key": key}},
        {"update": {**rid, **expected, "body": body, "unsafe": unsafe}},
        {"delete": {**rid, **expected, "with_edges": random.random() < 0.7}},
        {"unlink": {**rid, "links": [choose_id(random) for _ in range(3)]}},
        {"put": {**rid, **document}},
        {"put": {**rid, "body": expected["expected_body"], "merge": merge}},
    ]
    return Operation(**random.choice(choices))


def build_replica(directory: Path) -> Replica:
    replica = Replica(directory)
    properties = [PropertyDefinition(name="out_", type="LINKLIST"), PropertyDefinition(name="in_", type="LINK")]
    schema = alter(
        new_class("Checked", super_classes=["V"], properties=properties),
        new_class("Both", super_classes=["V", "E"]),
        new_index("Checked", "name"),
        new_index("Checked", "out_", kind="NOTUNIQUE", fields=[IndexField(name="out_")]),
    )
    replica.apply_ok(new_database(), schema)
    return replica


@pytest.mark.extended
@pytest.mark.parametrize("seed", sample(range(2), one_in=2))
def test_generated_writes_cause_no_fault_and_store_valid_json(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    replica = build_replica(tmp_path)
    accepted = 0
    with closing(replica.state):
        for _ in range(40):
            commands = [write(*(generate_operation(random) for _ in range(random.randint(1, 2)))) for _ in range(50)]
            for command, outcome in zip(commands, replica(*commands), strict=True):
                assert outcome.failure.reason != "UNEXPECTED_FAULT", command
                # Sessions store errors, and the limit on recursion differs between replicas.
                assert "recursion" not in str(outcome.failure)
                accepted += outcome.HasField("write")
            for cluster in CLASSES:
                assert all(map(json.loads, replica.read_bodies(cluster)))
    assert accepted > 100
