"""Data that a command reported as written survives a power cut. A command interrupted by a cut can be rerun."""

import contextlib
import itertools
import math
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.sync_monitor import Sync, SyncMonitor
from dev.harness.waiting import until
from tests.robustness.power_cuts.commands import COMMANDS, DISKS, PEOPLE, Command, Source, Workspace
from tests.robustness.power_cuts.machine import Machine
from tests.robustness.power_cuts.sync_audit import SyncAudit
from tests.support.e2e.people import make_database
from tests.support.sampling import EXHAUSTIVE

# The maximum number of cuts per command unless EXHAUSTIVE=1. They are evenly spaced and include the last fsync.
_SAMPLED_CUTS = 6

pytestmark = pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)


@pytest.fixture(scope="package")
def source(tmp_path_factory: pytest.TempPathFactory) -> Source:
    with Cluster(tmp_path_factory.mktemp("source"), size=1) as cluster:
        with cluster.client() as client:
            make_database(client, PEOPLE)
        with cluster.backups() as backups:
            return Source(cluster.directory, backups.create().wait().snapshot_id)


@pytest.fixture
def workspace(tmp_path: Path, source: Source) -> Workspace:
    for name in DISKS:
        (tmp_path / "root" / name).mkdir(parents=True)
    return Workspace(tmp_path / "root", source)


def test_everything_is_synced(command: Command, workspace: Workspace, monitor: SyncMonitor) -> None:
    for line in command.before:
        workspace.run(line)
    with (
        contextlib.closing(SyncAudit(workspace.root)) as audit,
        monitor.observe(lambda sync: audit.record_sync(sync.path)),
    ):
        workspace.run(command.line)
        assert audit.find_unsynced_changes() == {}


@pytest.mark.timeout(1_800)
def test_command_can_be_rerun_after_power_cut(
    command: Command, workspace: Workspace, machine: Machine, monitor: SyncMonitor
) -> None:
    for name in DISKS:
        machine.add_disk(workspace.root / name)
    reset_disks(command, workspace, machine)
    syncs: list[Sync] = []
    with monitor.observe(syncs.append):
        workspace.run(command.line)
    assert syncs
    machine.cut_power()
    command.check(workspace)

    for number, commit_journal in choose_cuts(len(syncs)):
        reset_disks(command, workspace, machine)
        with monitor.hold("*", number) as held:
            process = workspace.start(command.line)
            # The number of fsyncs varies a little if a command has threads.
            until(lambda: held or not process.running, 60, every_s=0.01)  # noqa: B023
            machine.cut_power(commit_journal=commit_journal)
        print(f"Cut before fsync {number} of {len(syncs)}: {held}, {commit_journal=}")
        answer = workspace.attempt(command.line)
        assert answer.code == 0 or (command.finished and command.finished in answer.error), answer.error
        command.check(workspace)


def choose_cuts(sync_count: int) -> list[tuple[int, bool]]:
    """Return the number of each fsync at which the power fails, and whether the journal is committed before."""
    if EXHAUSTIVE:
        return list(itertools.product(range(1, sync_count + 1), (False, True)))
    numbers = range(sync_count, 0, -math.ceil(sync_count / _SAMPLED_CUTS))
    return list(zip(numbers, itertools.cycle((False, True))))


def reset_disks(command: Command, workspace: Workspace, machine: Machine) -> None:
    machine.erase_disks()
    for line in command.before:
        workspace.run(line)
    machine.sync_disks()
