"""What must be in the restored cluster, from what the clients were told alone.

That is the records before the load, changed by each write that was acknowledged.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from dev.demo.journal import Acknowledged
from quiesce.indexing import build_index_entries
from quiesce.records import Document, decode_document
from quiesce.rpc import open_channel
from quiesce.rpc.credentials import build_auth_metadata, resolve_credentials
from quiesce.v1 import databases_pb2, records_pb2, records_pb2_grpc
from quiesce_core.schema.bodies import validate_and_read_class
from quiesce_core.schema.compiled_schema import CompiledSchema

Place = tuple[int, int]


@dataclass
class Content:
    """Records by place as (version, body), and the log index at which they were read."""

    index: int
    database: databases_pb2.Database
    records: dict[Place, tuple[int, bytes]] = field(default_factory=dict)


async def read_content(address: str, database: str) -> Content:
    """Read a whole database from one node, at one index, linearizably."""
    content: Content | None = None
    credentials = resolve_credentials(address)
    async with open_channel(address, credentials) as channel:
        request = records_pb2.ScanRequest(database=database, whole_database=True)
        async for answer in records_pb2_grpc.RecordsStub(channel).Scan(
            request, metadata=build_auth_metadata(credentials)
        ):
            if content is None:
                content = Content(answer.index, answer.database)
            for record in answer.records:
                content.records[record.cluster, record.position] = (record.version, record.body)
    assert content is not None, "a scan of a whole database begins with the database"
    return content


async def read_entries(address: str, database: str, index_name: str) -> set[tuple[bytes, Place]]:
    """Read every entry of an index from one node, as (key, record)."""
    found: set[tuple[bytes, Place]] = set()
    credentials = resolve_credentials(address)
    async with open_channel(address, credentials) as channel:
        request = records_pb2.ScanIndexRequest(database=database, index_name=index_name)
        async for answer in records_pb2_grpc.RecordsStub(channel).ScanIndex(
            request, metadata=build_auth_metadata(credentials)
        ):
            found.update((entry.key, (entry.id.cluster, entry.id.position)) for entry in answer.entries)
    return found


def expected_entries(
    database: databases_pb2.Database, records: dict[Place, tuple[int, bytes]]
) -> dict[str, set[tuple[bytes, Place]]]:
    """Return the entries that each index that is kept must have for these records."""
    schema = CompiledSchema(database)
    entries: dict[str, set[tuple[bytes, Place]]] = {index.name: set() for index in database.indexes if index.maintained}
    for place, (_, body) in records.items():
        if place[0] not in schema.owners or (name := validate_and_read_class(body, str(place))) is None:
            continue
        plan = schema.get_class_plan(name)
        values = plan.read_fields(body)[1] if plan.read_fields else ()
        for index in plan.indexes:
            for key in build_index_entries(index, values, plan.field_positions, b"", str(place)):
                entries[index.name].add((key[len(index.prefix) :], place))
    return entries


def play(before: Content, writes: Iterable[Acknowledged], log_position: int) -> dict[Place, tuple[int, bytes]]:
    """Return the expected records at `log_position`: `before`, changed by the writes acknowledged up to there.

    Of several writes to one record the greatest version is the last, and a removed record never comes back.
    """
    records = dict(before.records)
    removed: set[Place] = set()
    for write in writes:
        place = (write.cluster, write.position)
        if not before.index < write.index <= log_position or place in removed:
            continue
        if write.body is None:
            removed.add(place)
            records.pop(place, None)
        elif place not in records or records[place][0] < write.version:
            records[place] = (write.version, write.body)
    return records


def differences(
    expected: dict[Place, tuple[int, bytes]], found: dict[Place, tuple[int, bytes]], undone: Mapping[Place, Document]
) -> list[str]:
    """Return one line for each difference between `found` and `expected`.

    `undone` has the old values of the fields that the undo has reverted. No client saw that write, nor its versions.
    """
    wrong = [f"#{place[0]}:{place[1]} is missing" for place in expected.keys() - found.keys()]
    wrong += [f"#{place[0]}:{place[1]} should not exist" for place in found.keys() - expected.keys()]
    for place in expected.keys() & found.keys():
        if place in undone:
            is_right = decode_document(expected[place][1]) | undone[place] == decode_document(found[place][1])
        else:
            is_right = expected[place] == found[place]
        if not is_right:
            wrong.append(f"#{place[0]}:{place[1]} is {found[place]}, expected {expected[place]}")
    return sorted(wrong)


async def index_differences(
    address: str, database: databases_pb2.Database, records: dict[Place, tuple[int, bytes]]
) -> tuple[int, list[str]]:
    """Compare a node's index entries with `records`. Return the expected entry count and the differences."""
    wrong: list[str] = []
    count = 0
    for name, expected in expected_entries(database, records).items():
        found = await read_entries(address, database.name, name)
        count += len(expected)
        wrong += [f"index {name} is missing entry {entry}" for entry in sorted(expected - found)]
        wrong += [f"index {name} has unexpected entry {entry}" for entry in sorted(found - expected)]
    return count, wrong
