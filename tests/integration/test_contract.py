"""What the proto files promise to clients in any language, for every method of every service."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import json_format, message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from dev.harness.protocol import INTERNAL_PACKAGE, PROTOS, PUBLIC_PACKAGE, list_methods, list_proto_files, list_services
from quiesce.errors import MaxResponseBytesExceeded
from quiesce.indexing import MAX_KEY_BYTES
from quiesce.limits import (
    ASSERTIONS,
    BATCH_OPERATIONS,
    DATABASE_IDS,
    REQUEST_BYTES,
    REQUEST_BYTES_BY_METHOD,
    REQUEST_RATE_S,
    REQUEST_TEXT,
    RESPONSE_BYTES,
    REVOKED_ACCESS_BYTES,
    TOKENS,
    USER_DATABASES,
)
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.v1.access_pb2 import RIGHT_COORDINATE
from quiesce.v1.databases_pb2 import GetDatabaseRequest
from quiesce_coordinator.api import policies as service
from quiesce_coordinator.api.orientdb import CHUNK_BYTES
from quiesce_coordinator.api.snapshots import MAX_LISTED_OTHERS, MAX_LISTED_PINS
from quiesce_coordinator.jobs import runner
from quiesce_coordinator.scheduling import policies
from quiesce_core.recovery.marker import LISTED_ITEMS
from quiesce_core.repository.maintenance.recovery_kit import MAX_RECEIPTS
from quiesce_core.repository.maintenance.summary import GROWTH_DAYS
from quiesce_core.schema.accounts import ROLE_RIGHTS
from quiesce_core.server.access import get_required_right
from quiesce_core.server.server import RpcServer
from quiesce_core.snapshot.manifest import MAX_ANCESTORS
from tests.support.sampling import EXHAUSTIVE

SERVICES = list_services()
METHODS = {f"{one.name}.{method.name}": method for one in SERVICES for method in one.methods}

NODES = 9
# The maximum number of items of a field, or of bytes in a text. A field that a response may have needs a row here,
# unless the caller can set `max_response_bytes`.
LIMITS = {
    "AbandonUndoResponse.remaining_changes": LISTED_ITEMS,
    "AbandonUndoResponse.reopened_classes": LISTED_ITEMS,
    "ApplyRetentionResponse.decisions": 0,  # These three are left out if they are too large.
    "ApplyRetentionResponse.refused": 0,
    "ApplyRetentionResponse.removed": 0,
    "BackupPreview.candidates": NODES,
    "NextRun.policy": 64,
    "ResolvedTarget.warnings": 6,
    # It names at most 1,000 databases and 1,000 indexes.
    "RestorePlan.manifest": 1_200_000,
    "RestorePlan.point_manifest": 1_200_000,
    "RestorePlan.finished_node_ids": NODES,
    "RestoreProgress.point_manifest": 1_200_000,
    "Database.allocation": 0,  # Only snapshots have it.
    "Database.classes": 0,  # These are left out of the answer to `Databases.Create` if they are too large.
    "Database.clusters": 0,
    "Database.closed_clusters": 0,
    "Database.former_ids": DATABASE_IDS,
    "Database.indexes": 0,
    "Database.preserved": 0,
    "Database.unfinished_undo": 0,
    "Database.version_floors": 0,
    "DatabaseGrant.database_ids": 2 * DATABASE_IDS,  # Its own, and those of the database.
    "DemoteResponse.warnings": 50,
    "DrillReport.parts": 10,
    "ExportResponse.data": CHUNK_BYTES,
    "ExportResponse.report": CHUNK_BYTES,
    "ImportResponse.report": CHUNK_BYTES,
    "IndexEntry.key": MAX_KEY_BYTES,
    "BackupReport.confirmed_nodes": NODES,
    "BackupReport.diverged_nodes": NODES,
    "Job.events": runner.EVENT_LIMIT,
    "JobProgress.events": runner.EVENT_LIMIT,
    "BackupReport.failed_nodes": NODES,
    "JobError.fields": 10,
    "Job.recovery": 0,  # The calls that can return these two have `max_response_bytes`.
    "JobProgress.changes": 0,
    "Job.request_digest": 0,  # These three are only stored.
    "CreateBackupRequest.databases": 0,
    "DrillReport.assertions": 0,
    "KitReceipts.receipts": MAX_RECEIPTS,
    "RequestRate.reads": REQUEST_RATE_S,
    "RequestRate.writes": REQUEST_RATE_S,
    "ListNextRunsResponse.runs": service.MAX_RUNS,
    "MemberList.ancestors": MAX_ANCESTORS,
    "MemberList.members": NODES,
    "SystemState.checksums": 20,
    "ChecksumsEntry.value": 16,
    "RepairStatus.repairs": 13,
    # One for each store that was copied while a member was down.
    "Provenance.origins": 20,
    "Provenance.ties": NODES,
    "Origin.agreed_stores": NODES,
    "RepairStatus.tied_nodes": 7,
    "ResolveTieResponse.overruled_nodes": NODES,
    "MemberList.replacements": 500,
    "MemberList.removed_node_ids": 10_000,
    # The file ca.crt of the node. A bundle of all public authorities has about 150.
    "DiskSpace.holders": 10,
    "NodeStatus.authority_fingerprints": 200,
    "NodeStatus.checkpoints": 10,
    "NodeStatus.diverged_nodes": NODES,
    "NodeStatus.prepared_cluster_ids": 100,
    "NodeStatus.state_changes": 64,
    "NodeStatus.members": NODES,
    "NodeStatus.state_transfers": NODES,
    "OtherSnapshots.cluster_ids": MAX_LISTED_OTHERS,
    "OtherSnapshots.policies": MAX_LISTED_OTHERS,
    "Policy.copies": 8,
    "Policy.events": policies.EVENT_LIMIT,
    "PolicySpec.databases": 50,
    "Policy.warnings": 8,
    "PolicySpec.copy_to": 8,
    "PolicySpec.assertions": ASSERTIONS,
    "PromoteResponse.resumed_policies": 16,
    "PromoteResponse.paused_policies": 16,  # 1,000 names of 64 bytes are as long as 16 texts.
    "PromoteResponse.warnings": 50,
    "Replication.open_statements": 20,
    "Record.body": 0,  # Answers to writes have no bodies.
    "RepositoryStatus.daily_sizes": GROWTH_DAYS + 1,
    "RepositoryStatus.error_fields": 10,
    "RestoreExclusions.databases": REQUEST_BYTES // REQUEST_TEXT,  # These two repeat a request.
    "RestoreExclusions.indexes": REQUEST_BYTES // REQUEST_TEXT,
    "RestoreNodeRequest.members": NODES,
    "RetentionDecision.reasons": 100,
    "RevokedAccess.users": 1,  # These three stand for the limit of the whole message.
    "UserRevocation.token_ids": REVOKED_ACCESS_BYTES // REQUEST_TEXT,
    "UserRevocation.remaining": 0,
    "ScanIndexResponse.entries": 40,
    "UnpinSnapshotResponse.accepted_losses": MAX_LISTED_PINS,
    "UnpinSnapshotResponse.reasons": MAX_LISTED_PINS,
    "User.databases": USER_DATABASES,
    "User.grants": USER_DATABASES,
    "User.roles": len(ROLE_RIGHTS),
    "User.tokens": TOKENS,
    "VoteDelay.awaited_node_ids": NODES,
    "WriteResponse.written": BATCH_OPERATIONS,
}
# A call that starts a job returns only its own kind. A drill has an event only for a takeover, a cancel and its end.
# Streams have the events beside the job, not in it.
METHOD_LIMITS = {
    "Backups.Create": {"Job.drill": 0, "Job.events": 0},
    "Drills.Run": {"Job.backup": 0, "Job.events": 0, "JobProgress.events": 10},
    # The plan has a message of its own, which is no larger than the response of PlanRestore.
    "NodeRestore.Restore": {"RestoreProgress.plan": 0},
    "Snapshots.Restore": {"RestoreProgress.plan": 0},
}


def compute_max_message_bytes(kind: Descriptor, limits: dict[str, int]) -> int:
    """Return the maximum size of a message, in bytes."""
    return sum(12 + compute_max_field_bytes(field, limits) for field in kind.fields)


def compute_max_field_bytes(field: FieldDescriptor, limits: dict[str, int]) -> int:
    name = f"{field.containing_type.name}.{field.name}"
    assert name in limits or not (field.is_repeated or field.type == field.TYPE_BYTES), f"{name} has no limit"
    limit = limits.get(name, 1)
    if limit == 0:
        return 0
    if field.type == field.TYPE_BYTES:
        return limit
    if field.type == field.TYPE_STRING:
        return limit * REQUEST_TEXT if field.is_repeated else limits.get(name, REQUEST_TEXT)
    return limit * (12 + compute_max_message_bytes(field.message_type, limits) if field.message_type else 10)


def test_a_response_fits_the_default_of_grpc_clients_unless_the_request_allows_more() -> None:
    for name, method in METHODS.items():
        if "max_response_bytes" not in method.input_type.fields_by_name:
            assert (
                compute_max_message_bytes(method.output_type, LIMITS | METHOD_LIMITS.get(name, {})) < RESPONSE_BYTES
            ), name


def test_every_limit_of_a_field_is_needed() -> None:
    used: set[str] = set()

    class Used(dict[str, int]):
        def get(self, name: str, default: Any = None) -> Any:
            used.add(name)
            return super().get(name, default)

    for method in METHODS.values():
        if "max_response_bytes" not in method.input_type.fields_by_name:
            compute_max_message_bytes(method.output_type, Used(LIMITS))
    assert set(LIMITS) - used == set()


def build_padded_message(kind: Descriptor, size: int) -> Any:
    """Return a message with one more field, of `size` bytes."""
    message = message_factory.GetMessageClass(kind)()
    message.MergeFromString(b"\xfa\xff\x03" + _varint(size) + bytes(size))
    return message


def _varint(number: int) -> bytes:
    return bytes([number & 127 | 128, *_varint(number >> 7)]) if number > 127 else bytes([number])


class OversizedHandler(grpc.GenericRpcHandler):
    """Answers every method with a message of 4 MiB and a few bytes."""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        method = METHODS[".".join(handler_call_details.method.rsplit(".", 1)[1].split("/"))]

        async def answer(_request: Any, _context: Any) -> Any:
            return build_padded_message(method.output_type, RESPONSE_BYTES)

        async def answers(_request: Any, _context: Any) -> Any:
            yield build_padded_message(method.output_type, RESPONSE_BYTES)

        create: Any = getattr(grpc, f"{_shape(method)}_rpc_method_handler")
        parse = message_factory.GetMessageClass(method.input_type).FromString
        return create(
            answers if method.server_streaming else answer, parse, lambda message: message.SerializeToString()
        )


def _shape(method: MethodDescriptor) -> str:
    return "_".join("stream" if streams else "unary" for streams in (method.client_streaming, method.server_streaming))


@pytest.fixture
async def oversized() -> AsyncIterator[grpc.aio.Channel]:
    server = RpcServer("127.0.0.1:0")
    server.grpc.add_generic_rpc_handlers([OversizedHandler()])
    async with open_channel(f"127.0.0.1:{await server.start([])}") as channel:
        yield channel
    await server.stop(0)


async def test_no_handler_exceeds_what_its_caller_accepts(oversized: grpc.aio.Channel) -> None:
    async def call(method: MethodDescriptor, request: bytes) -> Any:
        path = f"/{method.containing_service.full_name}/{method.name}"
        sent: Any = getattr(oversized, _shape(method))(path)(iter([request]) if method.client_streaming else request)
        async with asyncio.timeout(60):
            return await (anext(aiter(sent)) if method.server_streaming else sent)

    # One interceptor checks all methods, so one method of each kind stands for the others.
    by_kind = {
        (_shape(method), "max_response_bytes" in method.input_type.fields_by_name): method
        for method in METHODS.values()
    }
    for method in (METHODS if EXHAUSTIVE else by_kind).values():
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await call(method, b"")
        assert isinstance(from_rpc_error(refused.value, addresses="a"), MaxResponseBytesExceeded), method.name
        if "max_response_bytes" in method.input_type.fields_by_name:
            allows: Any = message_factory.GetMessageClass(method.input_type)(max_response_bytes=5 << 20)
            assert len(await call(method, allows.SerializeToString())) > RESPONSE_BYTES


async def test_a_client_without_proto_files_can_send_json() -> None:
    """Tools such as grpcurl read the descriptors from the server."""

    def look(port: int) -> None:
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            served = ProtoReflectionDescriptorDatabase(channel)
            assert {one.full_name for one in SERVICES} <= set(served.get_services())
            method = DescriptorPool(served).FindServiceByName("quiesce.v1.Databases").methods_by_name["Get"]
            request = json_format.Parse('{"name": "people"}', message_factory.GetMessageClass(method.input_type)())
            assert request.SerializeToString() == GetDatabaseRequest(name="people").SerializeToString()

    server = RpcServer("127.0.0.1:0")
    await asyncio.to_thread(look, await server.start([one.full_name for one in SERVICES]))
    await server.stop(0)


def test_generated_names_do_not_collide() -> None:
    files = list_proto_files()
    types = {name for file in files for name in (*file.message_types_by_name, *file.enum_types_by_name)}
    # In Java each file is a class too. By default it would have the name of the file, such as `Drill`.
    classes = {file.GetOptions().java_outer_classname for file in files}
    assert "" not in classes
    assert len(classes) == len(files)
    assert not classes & types
    # Metrics and the audit log name a service without its package.
    assert len({one.name for one in SERVICES}) == len(SERVICES)


def services() -> Iterator[tuple[str, str]]:
    """Yield the name of each service and its comment."""
    for path in PROTOS:
        for comment, name in re.findall(r"((?:^//.*\n)+)service (\w+)", path.read_text(), re.MULTILINE):
            yield name, " ".join(comment.replace("//", "").split())


def test_each_service_documents_its_daemon_and_message_sizes() -> None:
    comments = dict(services())
    assert set(comments) == {one.name for one in SERVICES}
    for name, comment in comments.items():
        assert "Offered by" in comment, name
        assert "4 MiB" in comment, name


def test_exactly_the_methods_for_daemons_are_internal() -> None:
    for_daemons = [method for method in list_methods() if get_required_right(method) == RIGHT_COORDINATE]
    assert for_daemons == list_methods(INTERNAL_PACKAGE)


def test_public_files_contain_and_import_only_what_public_methods_use() -> None:
    files = [file for file in list_proto_files() if file.package == PUBLIC_PACKAGE]
    assert {imported.package for file in files for imported in file.dependencies} == {PUBLIC_PACKAGE, "google.protobuf"}
    methods = [method for method in METHODS.values() if method.containing_service.file in files]
    used = {message for method in methods for message in (method.input_type, method.output_type)}
    while nested := {field.message_type for message in used for field in message.fields} - used - {None}:
        used |= nested
    assert [name for file in files for name, message in file.message_types_by_name.items() if message not in used] == []


def test_each_service_is_in_the_file_of_its_name() -> None:
    for descriptor in SERVICES:
        assert Path(descriptor.file.name).stem.replace("_", "") == descriptor.name.lower()


def test_request_limits_name_existing_methods() -> None:
    assert set(REQUEST_BYTES_BY_METHOD) <= set(list_methods())
