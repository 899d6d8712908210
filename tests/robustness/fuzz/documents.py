"""Everything that reads JSON: the checks of a body, index keys, and the records of an export in both directions."""

import json
from array import array
from typing import Any

from quiesce.errors import InvalidDocument
from quiesce.indexing import KEY_TYPES, plan_index
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField
from quiesce.v1.records_pb2 import Record, ScanResponse
from quiesce_core import _native
from quiesce_core.orientdb.export_text import ClusterIdMapper, format_record
from quiesce_core.orientdb.record_text import DOCUMENT, ExportedRecord, parse_record
from quiesce_core.records.lossless_json import parse_json
from quiesce_core.schema.bodies import validate_and_read_class, validate_strictly_and_read_class
from quiesce_node.store import keys
from quiesce_node.store.index_entries import build_key_extractor
from tests.robustness.simulation.engine import SimulatedIterator, Table
from tests.support.core.reference_parser import RECORD, normalize_document

_BODIES = [
    RECORD.encode(),
    b'{"@class":"A","a":-1.50e+3,"b":["x",null,"#14:1"],"@fieldTypes":"a=c,b=z"}',
    b'{"a":[1,2,true],"b":"#4:1","d":"2014-05-13 16:53:20","e":{"@type":"d","@class":[]}}',
    b'{"a":"#14:2", "\\u0040rid":"#1:1","b":9223372036854775807,"@fieldTypes":["x"]}',
    b'{"a":' + b"[" * 199 + b"]" * 199 + b',"@version":1}',
]
# The first byte selects the index.
SEEDS = [bytes([7 * number]) + body for number, body in enumerate(_BODIES)]

_PLANS = [
    plan_index(3, IndexDefinition(id=4, name="i", type=index_type, fields=fields))
    for key_type in sorted(KEY_TYPES)
    for index_type, fields in (
        ("UNIQUE", [IndexField(name="a", key_type=key_type)]),
        ("NOTUNIQUE", [IndexField(name="a", key_type=key_type, by=IndexField.BY_ITEM, nulls_ignored=True)]),
        (
            "NOTUNIQUE",
            [IndexField(name=name, key_type=key_type, by=IndexField.BY_ITEM, collate="ci") for name in ("a", "b")],
        ),
    )
]
_INDEXES = [(plan, build_key_extractor(plan)) for plan in _PLANS]
_KEY = keys.RECORD.pack(3, 14, 0)
_KNOWN = _native.KnownRecords({14: (array("Q", [0]), array("Q", [9]))}, {(14, 3)}, {(14, 4)})
_MOVED = ClusterIdMapper({4: 21})
_TEXTS = _native.RecordTexts(separator=b"", special_ids=[], wanted=None, moved=[(4, 21)], fallback=lambda *_: None)


def check(data: bytes) -> None:
    """Give a text to each parser. Most of them also get invalid JSON in production, from a damaged file."""
    body = data[1:]
    _check_export_reader(body)
    records = [ExportedRecord(14, 0, 1, DOCUMENT, body, 0)]
    _native.maybe_dated(records)
    _native.maybe_untyped_links(records, DOCUMENT)
    _KNOWN.find_suspects(records, DOCUMENT, suspect_all_links=False)
    _native.excessive_number(body)
    cleaned_body = _native.remove_invalid_keys(body)
    record = Record(cluster=14, version=1, kind=DOCUMENT, body=body)
    _, text, _ = _TEXTS.format_scan(ScanResponse(records=[record]).SerializeToString())
    plan, extract_keys = _INDEXES[sum(data[:1]) % len(_INDEXES)]
    value = keys.RECORD_HEADER.pack(1, DOCUMENT) + body
    entries = list[tuple[bytes, bytes]]()
    _native.index_keys(plan, SimulatedIterator(Table({_KEY: value}, 0)), 9, 1 << 30, lambda *_: [], entries)

    if not _native.doubtful_bodies([body]):
        validate_strictly_and_read_class(body, "")
    try:
        validate_and_read_class(body, "")
    except InvalidDocument:
        return
    assert (_native.reserved_key_error(body) is not None) == _has_invalid_key(_parse_pairs(body), is_root=True)
    assert not _has_invalid_key(_parse_pairs(cleaned_body), is_root=True)
    if entries:
        assert [key for key, _ in entries] == extract_keys(_KEY, value)
    if text:
        assert text == format_record(record, frozenset(), _MOVED)


def _check_export_reader(text: bytes) -> None:
    rows, end, *_ = _native.cut_records(text, 0, 0, True, 1, DOCUMENT)
    if rows:
        record = ExportedRecord._make(rows[0])
        start = text.index(b"{")
        expected = parse_record(text[start:end], start)
        assert record._replace(body=b"") == expected._replace(body=b"")
        assert normalize_document(parse_json(record.body)) == normalize_document(parse_json(expected.body))


def _parse_pairs(body: bytes) -> Any:
    """Parse JSON. An object becomes a tuple of pairs, because a name may occur twice."""
    return json.loads(body, object_pairs_hook=tuple, parse_int=float)


def _has_invalid_key(value: Any, *, is_root: bool = False) -> bool:
    """The rules of docs/formats/record.md for reserved keys."""
    if isinstance(value, list):
        return any(map(_has_invalid_key, value))
    if not isinstance(value, tuple):
        return False
    is_document = is_root or any(name == "@type" for name, _ in value)
    return any(
        (is_root and name in ("@rid", "@type", "@version"))
        or (name == "@fieldTypes" and not isinstance(item, str))
        or (name == "@class" and is_document and not isinstance(item, str | None))
        or _has_invalid_key(item)
        for name, item in value
    )
