"""One run: start the cluster, run clients and faults, heal everything, and check the results."""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from quiesce import AsyncClient
from quiesce.errors import QuiesceError
from quiesce_core.repository import open_repository
from tests.robustness.chaos.backup_site import BackupSite, FailingBucket, build_coordinator_options
from tests.robustness.chaos.convergence import agreed_contents
from tests.robustness.chaos.fault_context import FaultContext
from tests.robustness.chaos.faults.schedule import steps
from tests.robustness.chaos.faults.stores import wait_for_repair
from tests.robustness.chaos.history import Operation
from tests.robustness.chaos.monitor import NodeMonitor
from tests.robustness.chaos.nemesis import Nemesis
from tests.robustness.chaos.network import Network
from tests.robustness.chaos.nodes import NamespacedCluster, Nodes
from tests.robustness.chaos.recorder import Recorder
from tests.robustness.chaos.recovery_points import RecoveryPointCheck
from tests.robustness.chaos.report import report, too_few_learner_backups, too_few_snapshots, too_little
from tests.robustness.chaos.standby_site import StandbySite
from tests.robustness.chaos.workload_context import Contents, Workload, WorkloadContext
from tests.robustness.chaos.workloads.key_pool import DATABASE
from tests.robustness.chaos.workloads.operations import OperatorWorkload
from tests.robustness.chaos.workloads.payments import PaymentWorkload
from tests.robustness.chaos.workloads.registers import RegisterWorkload
from tests.robustness.chaos.workloads.transfers import BankWorkload
from tests.robustness.chaos.workloads.unique_keys import UniqueKeyWorkload

# Long enough for the last calls of clients, which take at most 12 s each. A transaction makes several calls.
_LAST_CALLS_S = 60.0
_STARTED_WITHIN_S = 60.0
_ENOUGH_OPERATIONS_WITHIN_S = 180.0


@dataclass(frozen=True, slots=True)
class RunResult:
    """The report of a run, its violations, and the reasons why it may not be meaningful."""

    text: str
    violations: list[str]
    shortcomings: list[str]


async def run(
    directory: Path,
    network: Network,
    *,
    nodes: int,
    minutes: float,
    seed: int,
    names: list[str],
    points: int,
    bucket: FailingBucket | None,
    with_standby: bool,
    with_learner: bool,
    is_sample: bool,
) -> RunResult:
    """Run for at least `minutes`. Each fault in `names` is used at least once, even if that takes longer.

    With a bucket, the cluster has continuous backup, and so many `points` of its archive are checked.
    """
    daemons = NamespacedCluster(directory, network, nodes, build_coordinator_options(bucket))
    cluster = Nodes(daemons)
    recorder = Recorder(directory / "chaos.log")
    watch = NodeMonitor(cluster, recorder, DATABASE)
    world = WorkloadContext(seed, cluster, recorder, watch)
    site = BackupSite(daemons, recorder, bucket)
    archive = RecoveryPointCheck(world, bucket, directory, points) if bucket else None
    standby = StandbySite(daemons, bucket, recorder, seed) if bucket and with_standby else None
    operator = OperatorWorkload(world, directory)
    workloads: list[Workload] = [
        RegisterWorkload(world),
        UniqueKeyWorkload(world),
        BankWorkload(world),
        PaymentWorkload(world, directory, site.repository),
    ]
    field = FaultContext(cluster, network, watch, recorder, site)
    conductor = Nemesis(field, seed)
    background: list[asyncio.Task[None]] = []
    try:
        await _start(cluster, with_learner=with_learner)
        await _prepare(world, [*workloads, operator] if standby else workloads)
        background.append(coordinating := asyncio.create_task(site.keep_running(), name="coordinator"))
        if archive:
            await archive.turn_on(minutes)
        if standby:
            background.append(asyncio.create_task(standby.keep_running(), name="standby"))
            await standby.seed()
        watching = asyncio.create_task(watch.run(), name="watch")
        clients = [asyncio.create_task(one) for workload in workloads for one in workload.clients()]
        background += [watching, *clients]
        for task in background:
            task.add_done_callback(lambda done: _see_to(done, recorder))
        schedule = steps(Random(f"{seed} steps"), names)
        faults = asyncio.create_task(conductor.run(schedule, recorder.seconds() + 60 * minutes, names))
        await asyncio.gather(faults, *((standby.disturb(names, faults), operator.operate(faults)) if standby else ()))
        await wait_for_repair(field)
        recorder.note("the end: everything is healed")
        await _wait_for_enough_operations(recorder, minutes)
        world.over.set()
        await asyncio.wait(clients, timeout=_LAST_CALLS_S)
        if archive:
            await archive.wait_until_archived()
        if standby and not recorder.violated.is_set():
            await standby.catch_up()
        # The writes of the coordinator would keep the log growing.
        coordinating.cancel()
        await asyncio.wait([coordinating])
        if archive:
            await archive.turn_off()
        contents = await _judge(cluster, recorder, workloads)
        # After a violation, the run has not waited for the last change file, so the archive may end earlier.
        if archive and contents is not None and not recorder.violated.is_set():
            watching.cancel()
            await cluster.end_all()
            await archive.judge(workloads, contents)
            if standby:
                standby.judge(daemons.data(cluster.ids[0]), open_repository(directory / "copy"))
    finally:
        for task in background:
            task.cancel()
        await asyncio.gather(*background, return_exceptions=True)
        await cluster.end_all()
        if standby:
            await standby.nodes.end_all()
        recorder.write_histories(directory / "history.txt", _histories(workloads))
    shortcomings = [
        *too_little(recorder, minutes),
        # A sample runs beside other tests, so the machine's load decides by how much it exceeds its minutes.
        *too_few_snapshots(recorder, conductor, minutes if is_sample else math.inf),
        *_unproven(conductor, names),
        *too_few_learner_backups(recorder, with_learner=with_learner),
    ]
    text = report(recorder, conductor)
    if standby:
        shortcomings += operator.list_shortcomings()
        text += f"\n\nthe standby:\n{report(standby.recorder, standby.nemesis)}"
    return RunResult(text, recorder.violations, shortcomings)


async def _start(cluster: Nodes, *, with_learner: bool) -> None:
    await cluster.start(cluster.ids)
    if with_learner:
        await cluster.add_backup_replica()


async def _prepare(world: WorkloadContext, workloads: Sequence[Workload | OperatorWorkload]) -> None:
    """Create the data of the workloads. The first call waits until the cluster answers."""
    async with AsyncClient(world.addresses, timeout=_STARTED_WITHIN_S) as client:
        for workload in workloads:
            await workload.prepare(client)


async def _wait_for_enough_operations(recorder: Recorder, minutes: float) -> None:
    """Let the clients continue until they reach the minimum counts, which takes longer on a slow machine."""
    if shortcomings := too_little(recorder, minutes):
        recorder.note(f"the clients continue without faults: {'; '.join(shortcomings)}")
    deadline_s = recorder.seconds() + _ENOUGH_OPERATIONS_WITHIN_S
    while too_little(recorder, minutes):
        if recorder.seconds() > deadline_s or recorder.violated.is_set():
            return
        await asyncio.sleep(0.2)


async def _judge(cluster: Nodes, recorder: Recorder, workloads: Sequence[Workload]) -> Contents | None:
    for text in cluster.surprises():
        recorder.violate(text)
    if cluster.backup_replica:
        try:
            await cluster.unmark_backup_replica()
        except QuiesceError as error:
            recorder.violate(f"the backup replica could not be unmarked: {error.message()}")
    contents = await agreed_contents(cluster, recorder)
    if contents is not None:
        for workload in workloads:
            workload.judge(contents)
    return contents


def _see_to(task: asyncio.Task[None], recorder: Recorder) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        kind = type(error).__name__
        what = error.message() if isinstance(error, QuiesceError) else repr(error)
        recorder.violate(f"a client of the test fell over, {kind}: {what} {_where(error)}")


def _where(error: BaseException) -> str:
    trace = error.__traceback__
    places: list[str] = []
    while trace is not None:
        places.append(f"{Path(trace.tb_frame.f_code.co_filename).name}:{trace.tb_lineno}")
        trace = trace.tb_next
    return " > ".join(places)


def _histories(workloads: Sequence[Workload]) -> dict[str, list[Operation]]:
    return {key: history for workload in workloads for key, history in workload.histories().items()}


def _unproven(conductor: Nemesis, names: Sequence[str]) -> list[str]:
    missing = [name for name in names if not conductor.proven.get(name)]
    return [f"never seen in force: {', '.join(missing)}", *conductor.unproven] if missing else []
