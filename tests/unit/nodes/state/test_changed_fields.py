"""From level 6, the nodes check an update only in the fields that it changes."""

from pathlib import Path
from unittest import mock

import pytest

from quiesce.v1.databases_pb2 import CreateProperty, IndexField, PropertyDefinition, SchemaChange
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_core.schema import write_budget
from quiesce_core.schema.bodies import validate_and_read_class
from tests.support.nodes import entries
from tests.support.nodes.entries import Replica, alter, create_in, update, write

ITEMS = 6
# With this many commas, the node leaves a list undecoded.
PADDING = b',"padding":"%b"' % (b"," * 50)
# A property `n`, what a record already stores, other spellings of that, and changes that are invalid too.
VIOLATIONS = [
    ({"type": "INTEGER"}, b',"n":19.99', [b',"n":1.999e1'], [b',"n":19.98']),
    ({"type": "STRING"}, b',"n":1', [b',"n":1.0'], [b',"n":true', b',"n":2']),
    ({"type": "LONG", "min": "0"}, b',"n":-3', [], [b',"n":-4']),
    ({"type": "STRING", "regexp": "[a-z]+"}, b',"n":"A"', [b',"n":"\\u0041"'], [b',"n":"B"']),
    ({"type": "STRING", "mandatory": True, "not_null": True}, b"", [], [b',"n":null']),
    ({"type": "STRING", "mandatory": True, "not_null": True}, b',"n":null', [], [b""]),
    ({"type": "EMBEDDEDLIST", "max": "1"}, b',"n":[1,2]', [b',"n":[1, 2]' + PADDING], [b',"n":[1,3]' + PADDING]),
    ({"type": "EMBEDDEDLIST", "max": "1"}, b',"n":[1,2]' + PADDING, [b',"n":[1, 2]' + PADDING], [b',"n":[1,3]']),
]


def item(members: bytes) -> bytes:
    return b'{"@class":"Item"%b}' % members


def declare(replica: Replica, **attributes) -> None:
    declared = PropertyDefinition(name="n", **attributes)
    replica.apply_ok(alter(SchemaChange(create_property=CreateProperty(class_name="Item", property=declared))))


def raise_level(replica: Replica, level: int) -> None:
    replica.apply_ok(entries.command(raise_level=ClusterLevel(level=level, version="test")))


def try_update(replica: Replica, members: bytes) -> str:
    return replica.write(update(ITEMS, 0, item(members))).failure.reason


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    replica = Replica(tmp_path)
    replica.apply_ok(entries.new_database(), alter(entries.new_class("Item")))
    raise_level(replica, 5)
    return replica


@pytest.mark.parametrize(("attributes", "stored", "spellings", "invalid_changes"), VIOLATIONS)
def test_stored_violation_blocks_other_fields_only_below_level_6(
    replica: Replica, attributes, stored, spellings, invalid_changes
) -> None:
    replica.apply_ok(write(create_in(ITEMS, item(stored))))
    declare(replica, **attributes)
    assert try_update(replica, stored + b',"other":1') == "CONSTRAINT_VIOLATED"

    raise_level(replica, 6)
    for members in invalid_changes:
        assert try_update(replica, members) == "CONSTRAINT_VIOLATED"
    for members in (stored, *spellings):
        assert try_update(replica, members + b',"other":1') == ""
    assert replica.write(create_in(ITEMS, item(stored))).failure.reason == "CONSTRAINT_VIOLATED"


@pytest.mark.parametrize("members", [b',"n":1.0', b',"n":true', b',"n":null', b""])
def test_valid_field_cannot_become_invalid(replica: Replica, members: bytes) -> None:
    raise_level(replica, 6)
    declare(replica, type="INTEGER", mandatory=True, not_null=True)
    replica.apply_ok(write(create_in(ITEMS, item(b',"n":1'))))
    assert try_update(replica, members) == "CONSTRAINT_VIOLATED"


def test_invalid_key_from_an_old_snapshot_may_stay(replica: Replica) -> None:
    stored = b',"map":{"@fieldTypes":1}'
    with mock.patch("quiesce_node.state.writes.applier.validate_strictly_and_read_class", validate_and_read_class):
        replica.apply_ok(write(create_in(ITEMS, item(stored))))
    assert try_update(replica, stored + b',"other":1') == "INVALID_DOCUMENT"

    raise_level(replica, 6)
    assert try_update(replica, stored + b',"other":1') == ""
    assert try_update(replica, stored + b',"other":{"@fieldTypes":1}') == "INVALID_DOCUMENT"


def test_too_many_stored_keys_may_stay(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    by_item = [IndexField(name="n", key_type="LONG", by=IndexField.BY_ITEM)]
    replica.apply_ok(alter(entries.new_index("Item", "n", kind="NOTUNIQUE", fields=by_item)))
    replica.apply_ok(write(create_in(ITEMS, item(b',"n":[1,2,3]'))))
    monkeypatch.setattr(write_budget, "RECORD_KEYS_WORK", 1)
    assert try_update(replica, b',"n":[1,2,3],"other":1') == "INVALID_DOCUMENT"

    raise_level(replica, 6)
    assert try_update(replica, b',"n":[1,2,3],"other":1') == ""
    assert try_update(replica, b',"n":[1,2,4]') == "INVALID_DOCUMENT"
