"""The binary formats: requests of clients, answers of scans, segments of snapshots, and messages of Raft."""

import base64
import json
import random
from contextlib import suppress
from unittest import mock

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

from dev.harness.reference_segments import decode_segment, encode_page
from quiesce.errors import InvalidRequest, RequestTooLarge
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Record, ScanResponse, WriteRequest
from quiesce_core import _native
from quiesce_core.server import admission
from quiesce_core.snapshot.pages import PAGE_POSITIONS
from tests.support.nodes import raft_messages as raft

_parse_write = admission.make_bounded_parser("/quiesce.v1.Records/Write", WriteRequest.FromString)
_TEXTS = _native.RecordTexts(separator=b"", special_ids=[], wanted=None, moved=[], fallback=lambda *_: b"")
_PAGE = 3


def _admit_write(data: bytes, max_elements: int) -> WriteRequest | None:
    with (
        mock.patch.object(admission, "REQUEST_ELEMENTS", max_elements),
        suppress(InvalidRequest, RequestTooLarge),
    ):
        return _parse_write(data)
    return None


def _check_write(data: bytes) -> None:
    sizes = _native.created_sizes(data)
    created = _native.created_records(data, "A", bytes(6), 7, is_edge_class=True)
    # The guard counts the elements only if a request has more bytes than the limit.
    if (request := _admit_write(data, max(0, len(data) - 1))) is None:
        return
    # A request that passes the guard has no elements that the guard has missed.
    if count := _count_elements(request):
        assert _admit_write(data, count - 1) is None
    creates = [operation.create for operation in request.operations]
    bodies = [create.body for create in creates]
    assert sizes in (None, [len(create.body + create.out_key.key + create.in_key.key) for create in creates])
    assert created is None or [(value or b"")[5:] for value in created[0].values()] == bodies


def _count_elements(message: Message) -> int:
    count = 0
    for field, value in message.ListFields():
        items = value if field.is_repeated else [value]
        count += len(items) + (sum(map(_count_elements, items)) if field.type == FieldDescriptor.TYPE_MESSAGE else 0)
    return count


def _check_scan_response(data: bytes) -> None:
    try:
        index, _, counts = _TEXTS.format_scan(data)
        response = ScanResponse.FromString(data)
    except ValueError, DecodeError:
        return
    assert (index, sum(count for _, count in counts)) == (response.index, len(response.records))


def _check_segment(data: bytes) -> None:
    with suppress(ValueError):
        _native.segment_checksum(int.from_bytes(data[-8:]), data)
    with suppress(ValueError):
        _native.apply_delta(data, data[:1024].ljust(1024) + data)
    with suppress(ValueError):
        # The input is a segment, and also the value of a changed record.
        changes = {_PAGE * PAGE_POSITIONS + 1: data, _PAGE * PAGE_POSITIONS + 2: b""}
        _native.merge_segments(_PAGE, [data], changes, lambda value, _: bytes(value), 64, lambda _: None)
    try:
        rows = _native.segment_rows(b"", _PAGE, data)
    except ValueError:
        return
    expected = [(record.position, record.body) for record in decode_segment(_PAGE, data)]
    assert [(int.from_bytes(key), value[5:]) for key, value in rows] == expected


def _check_raft_messages(data: bytes) -> None:
    """The first byte selects the receiver and the sender. `_SEPARATOR` is between the messages."""
    receiver, sender = divmod(sum(data[:1]) % 25, 5)
    core = raft.start_cores()[receiver + 1]
    committed = raft.read_committed_entries(core)
    for message in data[1:].split(_SEPARATOR):
        with suppress(ValueError):
            _native.describe_snapshot(message)
            _native.snapshot_members(message)
        core.step(sender + 1, [message])
        core.claim()
        core.tick()
        while core.ready() is not None:
            core.advance()
    assert raft.read_committed_entries(core)[: len(committed)] == committed


def _check_columns(data: bytes) -> None:
    """The input is a scan, and also a body. Each letter is a field, with another column for each kind of collection."""
    with suppress(ValueError):
        _native.split_scan(data)
    run = ScanResponse(records=[Record(kind=RECORD_KIND_DOCUMENT, body=data)]).SerializeToString()
    for collection in ("", "list", "map"):
        builder = _native.ColumnBuilder("A", [(name, collection, kind) for name, kind in _COLUMNS.items()], None)
        builder.append(run)
        rest = builder.take()[-1][1][-1]
        if builder.invalid_documents:
            assert base64.b64decode(json.loads(rest)["value"]) == data
        else:
            stored, kept = (json.loads(text, parse_int=str) for text in (data, rest))
            assert all(kept[name] == stored[name] for name in stored.keys() - {*_COLUMNS, "@class", "@fieldTypes"})


_COLUMNS = {
    "a": "DATE", "b": "BINARY", "c": "DECIMAL", "d": "DOUBLE", "f": "FLOAT", "j": "JSON", "l": "LONG", "o": "BOOLEAN",
    "s": "STRING", "t": "DATETIME", "x": "LINK",
}  # fmt: skip
_SEPARATOR = b"\xfe\xfe"
_CHECKS = (_check_write, _check_scan_response, _check_segment, _check_raft_messages, _check_columns)


def check(data: bytes) -> None:
    """The first byte selects the format."""
    _CHECKS[sum(data[:1]) % len(_CHECKS)](data[1:])


def _build_seeds() -> list[bytes]:
    body = b'{"@class":"A","a":1}'
    create = {"create": {"class_name": "A", "kind": RECORD_KIND_DOCUMENT, "body": body}}
    operation = WriteRequest(operations=[create]).SerializeToString()
    writes = [
        WriteRequest(database="d", operations=[create, create], session_id=1, statement_id=2).SerializeToString(),
        WriteRequest(operations=[{"fill": {"positions": [1, 300], "bodies": [b"", b""]}}]).SerializeToString(),
        # A number that Python's parser accepts and prost refuses.
        b"\x18" + b"\x80" * 9 + b"\x02" + b"\x12\x00" * 9,
        # A delete replaces the create in the same operation.
        raft.encode_bytes_field(2, operation[2:] + raft.encode_bytes_field(3, b"")),
    ]
    scan = ScanResponse(
        index=9, records=[Record(cluster=4, position=5, version=6, kind=RECORD_KIND_DOCUMENT, body=body)]
    )
    # The end of the second body, read as the number of a page, is too large for positions.
    [(segment, _)] = encode_page(_PAGE, [(_PAGE * 1024, 1, 1, body), (_PAGE * 1024 + 9, 2, 2, b"\xff" * 8)])
    seeds = [b"\0" + write for write in writes] + [b"\1" + scan.SerializeToString(), b"\2" + segment]
    seeds += [
        b'\4{"@class":"A","a":0,"b":"AQ==","c":1.50e2,"f":"NaN","s":"\\ud83d\\ude00","x":"#1:2","@fieldTypes":"f=f,z=l"}',
        b'\4{"l":[1,null],"d":{"a b":1},"o":[true],"z":{},"@fieldTypes":"l==[l;],d=={a%20b:s}"}',
    ]
    rng = random.Random(1)
    cores = raft.start_cores()
    for pair in range(25):
        receiver, sender = (number + 1 for number in divmod(pair, 5))
        messages = (raft.generate_message(rng, cores[receiver], sender, receiver) for _ in range(4))
        seeds.append(bytes([3, pair]) + _SEPARATOR.join(messages))
    return seeds


SEEDS = _build_seeds()
