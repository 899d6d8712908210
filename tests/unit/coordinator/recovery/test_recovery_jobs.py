"""Recovery jobs and their service, with attempts that the test directs. The suite `crashes` has real processes."""

import asyncio
import copy
import itertools
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.errors import (
    QuiesceError,
    RecordsConflict,
    RecoveryCancelled,
    RecoveryInterrupted,
    RecoveryRefused,
    RecoveryUnfinished,
    RequestIdReused,
    UnknownJob,
)
from quiesce.v1 import jobs_pb2
from quiesce.v1.access_pb2 import RIGHT_BACKUP, RIGHT_MONITOR, RIGHT_READ, RIGHT_RESTORE
from quiesce.v1.databases_pb2 import DATABASE_STATE_IMPORTING
from quiesce.v1.jobs_pb2 import JOB_KIND_RECOVERY, JOB_STATE_SUCCEEDED, Job, JobProgress
from quiesce.v1.recovery_job_pb2 import RecoverRequest, Recovery
from quiesce.v1.users_pb2 import DatabaseGrant
from quiesce_coordinator.api.jobs import JobsService
from quiesce_coordinator.api.recoveries import RecoveriesService
from quiesce_coordinator.cluster_state.job_store import MAX_ENDED_JOBS
from quiesce_coordinator.cluster_state.leadership import Leadership, run_while_leading
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.jobs.recovery.model import HIDDEN_TEXT
from quiesce_coordinator.jobs.recovery.recovery_handler import MAX_ATTEMPTS, RecoveryHandler
from quiesce_coordinator.jobs.recovery.uploads import SnapshotUploads
from quiesce_coordinator.jobs.results import build_failure
from quiesce_coordinator.jobs.spool import Spool
from quiesce_core.recovery.hidden import format_hidden_name
from quiesce_core.server.access import CALLER, Caller
from quiesce_core.server.shares import OWN_WORK, PRINCIPAL, AdmissionController
from tests.support.cluster import InProcessCluster
from tests.support.nodes import entries

PART: Any = {"classes": ["Order"]}
NO_CONTEXT: Any = None
SUCCESS = Job(state=JOB_STATE_SUCCEEDED, recovery=Recovery(report={"records": 7}))


class Services(RecoveriesService, JobsService):
    """Both services of one coordinator."""


class ScriptedRecoveries(InProcessCluster):
    """The cluster, and the processes of all its coordinators. A process does what the test puts into its queue."""

    def __init__(self) -> None:
        super().__init__()
        self.uploads = SnapshotUploads(
            Spool(Path("unused"), AdmissionController(""), "upload", max_bytes=0, max_directories=0)
        )
        self.attempts: list[tuple[Job, asyncio.Queue[Job | Recovery | JobProgress | None]]] = []
        self.tasks: list[asyncio.Task[Any]] = []
        self._ids = itertools.count(1)

    async def choose_snapshot(self, request: RecoverRequest, *_: object) -> None:
        request.snapshot_id = request.snapshot_id or f"s{next(self._ids)}"

    async def run(self, job: Job, document: object, stop: asyncio.Future[str]) -> AsyncGenerator[JobProgress]:
        queue: asyncio.Queue[Job | Recovery | JobProgress | None] = asyncio.Queue()
        assert not job.id or PRINCIPAL.get() == OWN_WORK
        self.attempts.append((copy.deepcopy(job), queue))
        if job.id and not job.recovery.request.HasField("selection"):
            name = format_hidden_name(job.id, job.attempts)
            self.apply(entries.new_database(name, importing=True, request_id=job.id))
        stop.add_done_callback(lambda _: queue.put_nowait(None))
        while (item := await queue.get()) is not None:
            yield (
                item
                if isinstance(item, JobProgress)
                else JobProgress(job=item if isinstance(item, Job) else Job(recovery=item))
            )
            if isinstance(item, Job):
                return
        raise RecoveryInterrupted(detail="its process was killed by SIGKILL")

    async def direct(self, number: int, *items: Job | Recovery | JobProgress | None) -> None:
        """Wait for the process with this number, from 1, and let it report these items. None kills it."""
        await async_until(lambda: len(self.attempts) >= number)
        for item in items:
            self.attempts[number - 1][1].put_nowait(item)
        await asyncio.sleep(0.1)

    def publish(self) -> None:
        [name] = self.hidden_names
        self.apply(entries.command(publish_recovered={"database": name, "new_name": "shop"}))

    @property
    def hidden_names(self) -> list[str]:
        return [
            name for name, database in self.databases.items() if database.definition.state == DATABASE_STATE_IMPORTING
        ]

    async def start_coordinator(self) -> tuple[Services, asyncio.Task[None]]:
        """Start a coordinator that leads immediately. The previous leader does not notice, as if it were paused."""
        client = self.connect()
        processes = cast("Any", self)
        leadership = Leadership(client, holder="me", address="me:1", clock_ms=lambda: 0, ttl_ms=1 << 40)
        self.tasks.append(asyncio.create_task(leadership.run()))
        await leadership.gained.wait()
        handler = RecoveryHandler(client, processes, AdmissionController(""))
        jobs = JobManager([handler], leadership, AdmissionController(""), AsyncMock(), "")
        self.tasks.append(
            asyncio.create_task(run_while_leading(leadership, [jobs.run_as_leader, handler.sweep_hidden_databases]))
        )
        await jobs.ready.wait()
        return Services(client, jobs, handler), self.tasks[-1]


def call_run(service: Services, **fields: Any) -> asyncio.Task[list[JobProgress]]:
    async def collect_events() -> list[JobProgress]:
        return [event async for event in service.Run(RecoverRequest(**{"database": "shop", **fields}), NO_CONTEXT)]

    return asyncio.create_task(collect_events())


async def list_jobs(service: Services) -> list[Job]:
    return list((await service.List(jobs_pb2.ListJobsRequest(), NO_CONTEXT)).jobs)


async def test_watchers_see_the_end_only_after_it_is_recorded() -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    call = call_run(service, selection=PART)
    await world.direct(1)
    world.fail["write"] = [errors.NoLeader() for _ in range(10)]
    await world.direct(1, SUCCESS)
    assert not call.done()
    assert (await list_jobs(service))[0].state == jobs_pb2.JOB_STATE_RUNNING
    assert (await call)[-1].job.recovery.report.records == 7
    assert not world.fail["write"]


@pytest.mark.parametrize("published", [False, True])
async def test_takeover_fences_the_old_attempt_and_publishes_once(published: bool) -> None:
    world = ScriptedRecoveries()
    old, _ = await world.start_coordinator()
    call = call_run(old, replace=True)
    await world.direct(1)
    if published:
        world.publish()
    new, _ = await world.start_coordinator()
    await asyncio.sleep(1)
    job_id = world.attempts[0][0].id
    assert world.hidden_names == ([] if published else [format_hidden_name(job_id, 2)])
    # The old coordinator wakes up. It neither drops the new attempt's database, nor ends the job.
    await world.direct(1, None)
    with pytest.raises(errors.JobTakenOver):
        await call
    if not published:
        assert world.hidden_names
        world.publish()
        await world.direct(2, SUCCESS)
    [job] = await list_jobs(new)
    assert (job.state, job.attempts, len(world.attempts)) == (jobs_pb2.JOB_STATE_SUCCEEDED, 2, 1 if published else 2)


async def test_recovery_fails_after_too_many_takeovers() -> None:
    world = ScriptedRecoveries()
    service, leader = await world.start_coordinator()
    call_run(service).add_done_callback(lambda call: call.exception())
    for number in range(1, MAX_ATTEMPTS + 1):
        await world.direct(number)
        leader.cancel()
        service, leader = await world.start_coordinator()
    await asyncio.sleep(1)
    [job] = await list_jobs(service)
    assert (job.error.reason, len(world.attempts), world.hidden_names) == ("RECOVERY_INTERRUPTED", MAX_ATTEMPTS, [])


@pytest.mark.parametrize(
    ("selection", "items", "cancel", "error"),
    [
        (None, [build_failure(errors.DamagedObject())], False, errors.DamagedObject),
        (None, [Recovery(writing=True), None], False, RecoveryInterrupted),
        (None, [Recovery(writing=True)], True, RecoveryCancelled),
        (PART, [None], False, RecoveryInterrupted),
        (PART, [], True, RecoveryCancelled),
        (PART, [build_failure(errors.NoLeader())], False, RecoveryInterrupted),
        (PART, [Recovery(writing=True), None], False, RecoveryUnfinished),
        (PART, [Recovery(writing=True)], True, RecoveryUnfinished),
        (PART, [Recovery(writing=True), build_failure(errors.NoAnswer())], False, RecoveryUnfinished),
        (PART, [Recovery(writing=True), build_failure(errors.StaleVersion())], False, errors.StaleVersion),
    ],
)
async def test_error_says_whether_anything_was_changed(
    selection: Any, items: list[Job | Recovery | None], cancel: bool, error: type[QuiesceError]
) -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    call = call_run(service, selection=selection)
    await world.direct(1, *items)
    if cancel:
        ended = await service.Cancel(jobs_pb2.JobRequest(job_id=world.attempts[0][0].id), NO_CONTEXT)
        assert ended.state == jobs_pb2.JOB_STATE_CANCELLED
    with pytest.raises(error):
        await call
    assert not world.hidden_names


async def test_only_the_same_request_continues_an_unfinished_part() -> None:
    world = ScriptedRecoveries()
    service, leader = await world.start_coordinator()
    request: dict[str, Any] = {"selection": PART, "snapshot_id": "s"}
    call_run(service, **request).add_done_callback(lambda call: call.exception())
    await world.direct(1, Recovery(version_floor=7, start_index=9), Recovery(writing=True))
    leader.cancel()
    service, _ = await world.start_coordinator()
    await world.direct(2, build_failure(RecordsConflict()))
    message = (await list_jobs(service))[0].error.message
    assert ("may have written" in message, "Nothing was changed" in message) == (True, False)
    for number, snapshot_id in enumerate(["other", "s", "s"], 3):
        call = call_run(service, **{**request, "snapshot_id": snapshot_id})
        await world.direct(number, SUCCESS)
        await call
    assert [job.recovery.version_floor for job, _ in world.attempts] == [0, 7, 0, 7, 0]
    assert [job.recovery.start_index for job, _ in world.attempts] == [0, 9, 0, 9, 0]


@pytest.mark.parametrize("end", [None, build_failure(errors.OutcomeUnknown())])
async def test_published_database_is_a_success_whatever_the_process_says(end: Job | Recovery | None) -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    call = call_run(service)
    await world.direct(1)
    world.publish()
    world.fail["list_databases"] = [errors.NoLeader(), errors.NoLeader()]
    await world.direct(1, end)
    assert (await call)[-1].job.state == jobs_pb2.JOB_STATE_SUCCEEDED
    assert len(world.attempts) == 1


async def test_database_recovery_restarts_after_a_cluster_outage() -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    call = call_run(service)
    await world.direct(1, build_failure(errors.OutcomeUnknown()))
    await world.direct(2, SUCCESS)
    assert (await call)[-1].job.attempts == 2


async def test_hidden_databases_without_a_running_attempt_are_dropped() -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    call = call_run(service)
    await world.direct(1)
    in_use = world.hidden_names
    for name in (format_hidden_name("recovery-gone", 1), "an-import"):
        world.apply(entries.new_database(name, importing=True))
    await asyncio.sleep(60)
    assert world.hidden_names == [*in_use, "an-import"]
    call.cancel()


async def test_requests_are_repeatable_and_exclude_each_other() -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    calls = [call_run(service, request_id="a"), call_run(service, request_id="a")]
    await world.direct(1)
    with pytest.raises(RequestIdReused):
        await call_run(service, request_id="a", replace=True)
    with pytest.raises(RecoveryRefused, match="is already writing to database `shop`"):
        await call_run(service, database="other", target_database="shop")
    await world.direct(1, SUCCESS)
    assert (await calls[0])[-1] == (await calls[1])[-1]
    assert len(await list_jobs(service)) == 1


def act_as(user: str) -> None:
    """Make the next calls as an operator. Only `root` is not limited to databases."""
    caller = Caller(user, frozenset({RIGHT_BACKUP}), frozenset(() if user == "root" else ("shop",)))
    CALLER.set(caller)
    PRINCIPAL.set(caller.principal)


@pytest.mark.parametrize(("dry_run", "takeover"), [(True, False), (False, False), (False, True)])
async def test_user_leaves_slots_for_another_user_and_an_administrator(dry_run: bool, takeover: bool) -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()

    async def count_admitted(user: str) -> int:
        act_as(user)
        calls = [
            call_run(service, target_database=f"t{len(world.attempts)}x{number}", dry_run=dry_run)
            for number in range(5)
        ]
        refused, running = await asyncio.wait(calls, timeout=1)
        assert all(isinstance(call.exception(), RecoveryRefused) for call in refused)
        return len(running)

    assert await count_admitted("eve") == 2
    if takeover:
        service, _ = await world.start_coordinator()
    assert [await count_admitted(user) for user in ("eve", "bob", "ada", "root")] == [0, 1, 0, 1]
    await world.direct(len(world.attempts) - 1, SUCCESS)
    assert await count_admitted("ada") == 1


async def test_job_that_cannot_be_recorded_returns_its_slot() -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    for _ in range(5):
        world.fail["write"] = [errors.NoLeader()]
        with pytest.raises(errors.NoLeader):
            await call_run(service)


@pytest.mark.extended
async def test_many_jobs_of_one_user_leave_the_ended_jobs_of_others() -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    for number, user in enumerate(["bob", *["eve"] * (MAX_ENDED_JOBS[JOB_KIND_RECOVERY] + 3)], 1):
        act_as(user)
        call = call_run(service, selection=PART)
        await world.direct(number, SUCCESS)
        await call
    users = [job.user for job in await list_jobs(service)]
    assert users == [*["eve"] * MAX_ENDED_JOBS[JOB_KIND_RECOVERY], "bob"]


@pytest.mark.parametrize("may_read", [False, True])
async def test_only_readers_see_values_of_records(may_read: bool) -> None:
    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    CALLER.set(Caller("olga", frozenset({RIGHT_RESTORE, RIGHT_MONITOR, *[RIGHT_READ] * may_read})))
    dry_run = call_run(service, selection=PART, dry_run=True)
    await world.direct(1, JobProgress(changes={}), SUCCESS)
    assert any(event.HasField("changes") for event in await dry_run) == may_read
    call = call_run(service, selection={"where": "pin = 'secret'"})
    try:
        with errors.wrap_errors_after_change("Some records are recovered"):
            raise errors.DuplicateKey(key="secret", index="User.pin", rid="#1:2")
    except errors.FailedAfterChange as wrapped:
        await world.direct(2, Recovery(writing=True), build_failure(wrapped))
    with pytest.raises(errors.QuiesceError) as raised:
        await call
    [job] = await list_jobs(service)
    for text in (str(raised.value), job.recovery.request.selection.where, str(job.error)):
        assert ("secret" in text, HIDDEN_TEXT in text) == (may_read, not may_read)
    CALLER.set(Caller("other", frozenset({RIGHT_MONITOR, RIGHT_READ}), frozenset({"other"})))
    assert await list_jobs(service) == []
    with pytest.raises(UnknownJob):
        await service.Get(jobs_pb2.JobRequest(job_id=job.id), NO_CONTEXT)


async def test_job_is_hidden_from_users_of_another_database_with_the_same_name() -> None:
    def log_in(name: str, database_id: int) -> None:
        grants = {"shop": DatabaseGrant(database_ids=[database_id])}
        CALLER.set(Caller(name, frozenset({RIGHT_MONITOR}), frozenset(grants), grants=grants))

    world = ScriptedRecoveries()
    service, _ = await world.start_coordinator()
    log_in("owner", 7)
    call = call_run(service, selection=PART)
    await world.direct(1, Recovery(source_database_id=7), SUCCESS)
    await call
    for name in ("owner", "colleague"):
        log_in(name, 7)
        assert len(await list_jobs(service)) == 1
        # A user's name can pass to another customer too.
        log_in(name, 8)
        assert await list_jobs(service) == []


async def test_upload_stays_if_its_job_cannot_be_recorded(tmp_path: Path) -> None:
    world = ScriptedRecoveries()
    world.uploads = SnapshotUploads(
        Spool(tmp_path / "spool", AdmissionController(""), "upload", max_bytes=9, max_directories=6)
    )
    service, _ = await world.start_coordinator()
    with world.uploads.create("", "file", "") as upload:
        world.fail["write"] = [errors.NoLeader()]
        with pytest.raises(errors.NoLeader):
            await call_run(service, upload_id=upload.id)
        assert not upload.taken_by_job.is_set()
        call = call_run(service, upload_id=upload.id)
        await upload.taken_by_job.wait()
    assert upload.directory.path.exists()
    await world.direct(1, SUCCESS)
    await call
    assert not upload.directory.path.exists()
