"""Every kind of document keeps what a later version has added to it, however this version writes it back."""

import asyncio
import base64
import dataclasses
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from google.protobuf.message import Message

from quiesce import records
from quiesce.client import AsyncClient
from quiesce.errors import OutcomeUnknown
from quiesce.records.changes import ChangePosition
from quiesce.tasks import cancel_tasks
from quiesce.v1.conditions_pb2 import ArchiveStatus
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.cluster_state.document_classes import DocumentClass
from quiesce_coordinator.cluster_state.documents import DocumentStore, JointUpdate, StoredDocument
from quiesce_coordinator.cluster_state.leadership import LEASE_NAME, LEASES, CoordinatorLease, Leadership
from quiesce_coordinator.cluster_state.standbys import KnownStandby, StandbyRoster
from quiesce_coordinator.health.alerts import Alert
from quiesce_coordinator.health.conditions import Condition, Severity
from quiesce_coordinator.health.coordinators import COORDINATOR_RECORDS, CoordinatorRecord, CoordinatorRegistry
from quiesce_coordinator.health.webhook import AlertLog
from quiesce_coordinator.repositories.known_repositories import KNOWN_REPOSITORIES, KnownRepositories, KnownRepository
from quiesce_coordinator.repositories.lineage import LineageDecisions, WindowMark
from quiesce_coordinator.scheduling.policies import BackupPolicy, CopyState
from quiesce_coordinator.scheduling.store import POLICIES
from quiesce_coordinator.upkeep.archive_state import ArchiveProgress, ArchiveState
from quiesce_coordinator.upkeep.record_loss import RecordLoss
from quiesce_coordinator.upkeep.repository_monitor import RepositoryInventory
from quiesce_coordinator.upkeep.results import UPKEEP_RESULTS, UpkeepResults, WorkKey, WorkKind, WorkResult
from quiesce_coordinator.upkeep.window import WindowState
from quiesce_core.repository.archive.archive import ArchiveEnd
from quiesce_core.repository.archive.standby_reports import StandbyReport
from quiesce_core.repository.archive.window import Period
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.schema.system import SYSTEM
from tests.support.cluster import InProcessCluster
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.documents import find_document_classes
from tests.support.coordinator.parts import new_repository
from tests.support.coordinator.policies import HOUR, START, Coordinator, serving, wait_for_jobs
from tests.support.coordinator.specs import make_spec

VIRTUAL_TIME = True

CLASSES = find_document_classes()
LATER = {"nested": [1, None, {"text": "é"}]}
# Field 1000 with the number 7, in protobuf's wire format.
LATER_BYTES = b"\xc0\x3e\x07"


def build_policy(number: int) -> BackupPolicy:
    assertions = [{"database": "shop", "query": "SELECT true"}]
    spec = make_spec(every_ms=number * HOUR, drill={"every_ms": HOUR}, assertions=assertions)
    policy = BackupPolicy.from_spec(spec, number).with_event(1, "created")
    return policy.with_copy_state(CopyState("offsite", index=number))


def build_job(number: int) -> Job:
    return Job(id="job", attempts=number, backup={"node_id": number})


# Each function builds a value from scratch, with all of its parts. The number changes the content, but no identity.
SAMPLES: dict[str, Callable[[int], Any]] = {
    "AlertLog": lambda number: AlertLog(
        "one", (Alert(Condition("kind", "subject", Severity.ERROR, f"summary {number}", ""), {"a": "b"}, 1, number),)
    ),
    "Archive": lambda number: ArchiveState(
        "id", "/r", 1, ArchiveProgress(ArchiveEnd(number, ChangePosition(number, 1), 1, 1, "digest"), number)
    ),
    "Coordinator": lambda number: CoordinatorRecord("one", "one:1", "1", True, ("name", 1, 2), 1, number),
    "Drill": build_job,
    "Job": build_job,
    "Lease": lambda number: CoordinatorLease(LEASE_NAME, "", "", 1, number),
    "Lineage": lambda number: LineageDecisions(accepted_losses={"/r": WindowMark(number, number)}),
    "Policy": build_policy,
    "Protection": lambda number: KnownRepository("/r", "id", True, number),
    "Recovery": build_job,
    "Repository": lambda number: RepositoryInventory(
        "/r", "id", ["s"], {"t": number}, record_losses=[RecordLoss("nightly", "shop", "s", 9, number, True)]
    ),
    "Standbys": lambda number: StandbyRoster(
        1, 1, (KnownStandby(StandbyReport("id", ChangePosition(number, 1), 1, 1), "default", number, number),)
    ),
    "Upkeep": lambda number: UpkeepResults(((WorkKey(WorkKind.CHECK, "/r"), WorkResult(number, "failed")),)),
    "Window": lambda number: WindowState(
        "/r", 1, ArchiveStatus(repository=f"r{number}").SerializeToString(), WindowMark(number), gap=Period(1, number)
    ),
}


def extend_message(message: Message) -> Message:
    """Add an unknown field to a message, and to each message in it."""
    for _, value in message.ListFields():
        if isinstance(value, Message):
            extend_message(value)
    message.MergeFromString(LATER_BYTES)
    return message


def extend_json(value: Any, encoded: Any) -> Any:
    """Return the JSON form of a value with another field in each object, and another position in each named tuple."""
    if isinstance(value, msgspec.Struct | Message) or dataclasses.is_dataclass(value):
        return {name: extend_json(getattr(value, name), item) for name, item in encoded.items()} | {"later": LATER}
    if isinstance(value, bytes):
        return base64.b64encode(base64.b64decode(encoded) + LATER_BYTES).decode()
    if isinstance(encoded, dict):
        return {name: extend_json(value[name], item) for name, item in encoded.items()}
    if isinstance(encoded, list):
        items = [extend_json(*pair) for pair in zip(value, encoded, strict=True)]
        return [*items, LATER] if hasattr(value, "_fields") else items
    return encoded


def encode_as_later_version(documents: DocumentClass[Any], value: Any) -> dict[str, Any]:
    fields = {"@class": documents.name, **documents.encode(value), "later": LATER}
    if isinstance(value, Message):
        extended = extend_message(type(value).FromString(value.SerializeToString()))
        fields["message"] = base64.b64encode(extended.SerializeToString()).decode()
    elif (name := documents.name.lower()) in fields:
        fields[name] = msgspec.json.encode(extend_json(value, json.loads(fields[name]))).decode()
    return fields


async def store_fields(client: AsyncClient, documents: DocumentClass[Any], fields: dict[str, Any]) -> None:
    await DocumentStore(client, documents).ensure_class()
    document = {"@class": documents.name, **fields}
    await client.database(SYSTEM).write([records.create(document, class_name=documents.name)])


async def store_as_later_version(client: AsyncClient, documents: DocumentClass[Any], value: Any) -> None:
    await store_fields(client, documents, encode_as_later_version(documents, value))


async def check_is_stored_with_later_fields(client: AsyncClient, documents: DocumentClass[Any]) -> Any:
    """Check that the only document has every field that the later version had added. Return its value."""
    [entry] = await DocumentStore(client, documents).load_all()
    value = entry.value
    if isinstance(value, Message):
        value.DiscardUnknownFields()
    if isinstance(value, WindowState):
        value = msgspec.structs.replace(value, status=value.status.removesuffix(LATER_BYTES))
    stored = dict(entry.decode_fields())
    expected = encode_as_later_version(documents, value)
    if (name := documents.name.lower()) in expected:
        assert json.loads(stored.pop(name)) == json.loads(expected.pop(name))
    assert stored == expected
    return value


async def write_alone(store: DocumentStore[Any], entry: StoredDocument[Any], value: Any, _: AsyncClient) -> None:
    await store.put(entry, value)


async def write_in_batch(store: DocumentStore[Any], _entry: StoredDocument[Any], value: Any, _: AsyncClient) -> None:
    await store.put_all([(*await store.load_all(), value)])


async def write_jointly(store: DocumentStore[Any], entry: StoredDocument[Any], value: Any, client: AsyncClient) -> None:
    other_name = "Lineage" if isinstance(value, CoordinatorLease) else "Lease"
    other_store = DocumentStore(client, CLASSES[other_name])
    await other_store.store_single(SAMPLES[other_name](1))
    [other_entry] = await other_store.load_all()
    await other_store.update_jointly(other_entry, SAMPLES[other_name](2), JointUpdate(store, entry, value))


def test_each_kind_of_document_has_a_sample() -> None:
    assert SAMPLES.keys() == CLASSES.keys()


@pytest.mark.parametrize("write", [write_alone, write_in_batch, write_jointly])
@pytest.mark.parametrize("name", SAMPLES)
async def test_unknown_fields_survive_writes_of_rebuilt_values(name: str, write: Callable[..., Any]) -> None:
    client = InProcessCluster().async_client
    documents = CLASSES[name]
    await store_as_later_version(client, documents, SAMPLES[name](1))
    assert await check_is_stored_with_later_fields(client, documents) == SAMPLES[name](1)

    store = DocumentStore(client, documents)
    [entry] = await store.load_all()
    # The second write uses what the first one has left in `entry`.
    for number in (2, 3):
        await write(store, entry, SAMPLES[name](number), client)
        assert await check_is_stored_with_later_fields(client, documents) == SAMPLES[name](number)


@pytest.mark.parametrize("name", SAMPLES)
async def test_unknown_fields_survive_a_lost_response(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    client = InProcessCluster().async_client
    documents = CLASSES[name]
    await store_as_later_version(client, documents, SAMPLES[name](1))
    store = DocumentStore(client, documents)
    [entry] = await store.load_all()
    raw_class = type(client.raw)
    write = raw_class.write

    async def lose_response(*arguments: Any) -> None:
        await write(*arguments)
        raise OutcomeUnknown

    with monkeypatch.context() as patch:
        patch.setattr(raw_class, "write", lose_response)
        await store.compare_and_set(entry, SAMPLES[name](2))
    await store.compare_and_set(entry, SAMPLES[name](3))
    assert await check_is_stored_with_later_fields(client, documents) == SAMPLES[name](3)


async def test_new_leader_keeps_unknown_fields_of_the_lease() -> None:
    client = InProcessCluster().async_client
    await store_as_later_version(client, LEASES, SAMPLES["Lease"](1))
    leadership = Leadership(client, holder="two", address="two:1", clock_ms=lambda: 0)
    task = asyncio.create_task(leadership.run())
    await asyncio.wait_for(leadership.gained.wait(), 5)
    await cancel_tasks(task)
    assert (await check_is_stored_with_later_fields(client, LEASES)).holder == "two"


async def test_renewal_keeps_unknown_fields_of_the_coordinator() -> None:
    client = InProcessCluster().async_client
    await store_as_later_version(client, COORDINATOR_RECORDS, SAMPLES["Coordinator"](1))
    registry = CoordinatorRegistry(
        client, holder="one", address="new:1", is_leader=lambda: True, lacks_alarm=False, min_lock_days={}
    )
    await registry.renew()
    assert (await check_is_stored_with_later_fields(client, COORDINATOR_RECORDS)).address == "new:1"


async def test_accepted_repository_and_its_manifest_document_keep_unknown_fields() -> None:
    client = InProcessCluster().async_client
    await store_as_later_version(client, KNOWN_REPOSITORIES, SAMPLES["Protection"](1))
    known = KnownRepositories(client, {"default": "/r"}, {})
    await known.store_protection("/r", Protection("other", True, 5), accept=True)
    assert (await check_is_stored_with_later_fields(client, KNOWN_REPOSITORIES)).id == "other"
    [document] = known.to_manifest_documents()
    assert json.loads(document.protection)["later"] == LATER


async def test_policy_keeps_unknown_settings_through_commands_runs_and_manifests(tmp_path: Path) -> None:
    cluster = BackupCluster(tmp_path)
    client = cluster.async_client
    fields = encode_as_later_version(POLICIES, BackupPolicy.from_spec(make_spec(every_ms=HOUR), START))
    fields["policy"] = fields["policy"].replace("OVERLAP_SKIP", "OVERLAP_OF_A_LATER_VERSION")
    await store_fields(client, POLICIES, fields)
    coordinator = Coordinator(cluster, new_repository(tmp_path))

    async def read_stored_spec() -> dict[str, Any]:
        entry = await coordinator.policies.find_policy("nightly")
        stored = json.loads(entry.decode_fields()["policy"])
        [in_manifest] = await coordinator.policies.build_manifest_documents()
        spec = stored["spec"]
        assert json.loads(in_manifest.policy)["spec"] == spec
        parts = stored, stored["backups"]["table"], spec, spec["schedule"], spec["retention"]
        assert [part["later"] for part in parts] == [LATER] * len(parts)
        return dict(spec)

    async with serving(coordinator) as served:
        coordinator.at(START + HOUR)
        await wait_for_jobs(coordinator, 1)
        await served.policies.update("nightly", keep_last=3, confirm=True)
        assert (await read_stored_spec())["retention"]["keep_last"] == 3

        # A file replaces all settings that this version knows.
        await served.policies.apply([PolicySpec(name="nightly", schedule={"cron": "0 3 * * *"})], confirm=True)
        spec = await read_stored_spec()
        assert "keep_last" not in spec["retention"]
        assert "every_ms" not in spec["schedule"]
        assert spec["schedule"]["overlap"] == "OVERLAP_OF_A_LATER_VERSION"

        await served.policies.update("nightly", overlap="wait", confirm=True)
        assert (await read_stored_spec())["schedule"]["overlap"] == "OVERLAP_WAIT"

        await served.policies.delete("nightly")
        await served.policies.apply([make_spec(every_ms=HOUR)])
        assert b"later" not in (await coordinator.policies.find_policy("nightly")).body


def test_flat_settings_of_an_old_policy_are_not_kept_as_unknown_fields() -> None:
    old_policy = {"spec": {"name": "nightly", "cron": "30 2 * * *"}, "backups": {"table": {"decided_ms": 0}}}
    stored = {"policy": json.dumps(old_policy)}
    policy = POLICIES.decode(stored)
    assert POLICIES.encode(policy, stored) == POLICIES.encode(policy)


async def test_work_of_an_unknown_kind_is_kept_and_finished_work_is_not() -> None:
    client = InProcessCluster().async_client
    unknown_work = [["work of a later version", "/r", ""], [2, "failed", "", False]]
    renewal = [["lock renewal", "/r", ""], [1, "denied", "", False]]
    # Version 0.7.0 stores lock renewals in a list of their own.
    results = {"failed": [unknown_work], "failed_with_new_kinds": [renewal]}
    await store_fields(client, UPKEEP_RESULTS, {"id": "results", "upkeep": json.dumps(results)})
    store = DocumentStore(client, UPKEEP_RESULTS)
    assert await store.load_single() == UpkeepResults(((WorkKey(WorkKind.RENEW_LOCKS, "/r"), WorkResult(1, "denied")),))

    await store.store_single(UpkeepResults())
    [entry] = await store.load_all()
    assert json.loads(entry.decode_fields()["upkeep"]) == {"failed": [unknown_work]}
