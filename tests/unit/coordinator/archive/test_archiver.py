"""The archiver on a real repository, and the cluster in one process."""

import asyncio
import contextlib
import shutil
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import ANY

import pytest
from msgspec.structs import replace

from dev.harness.archives import read_timeline
from dev.harness.waiting import async_until
from quiesce import delete, errors
from quiesce.internal.v1.peer_pb2 import Command, Outcome
from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS
from quiesce.v1.changes_pb2 import Change
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.repositories.archiver_link import ArchiverOrder
from quiesce_coordinator.repositories.lineage import WindowMark
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_coordinator.upkeep import archiver
from quiesce_coordinator.upkeep.archive_state import ArchiverReport, ArchiverTask
from quiesce_coordinator.upkeep.archiver import IDLE_PAUSES_S, Archiver
from quiesce_coordinator.upkeep.window import WindowRequirement, WindowState, assess_window, describe_timeline
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive.archive_format import ArchivedRestorePoint
from quiesce_core.repository.archive.coverage import compute_coverage, summarize_full_groups
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.storage import DirectoryStore
from quiesce_core.snapshot.manifest import ManifestPosition, build_snapshot_id, decode_manifest
from quiesce_node.api import changes
from quiesce_node.store.change_log import build_change_log_status
from tests.support.cluster import CLUSTER_ID, InProcessCluster
from tests.support.coordinator.parts import make_draft
from tests.support.coordinator.specs import make_spec
from tests.support.nodes import entries
from tests.support.nodes.changes import read_changes, set_change_log, trim
from tests.support.virtual_time import ThreadGate

START_MS = 10_000 * DAY_MS


class LoggingCluster(InProcessCluster):
    """A cluster with its change log and a repository. Each entry of the log takes a second."""

    def __init__(self, directory: Path, size: int = 1) -> None:
        super().__init__(size=size)
        self.repository = open_repository(directory / "repository", create=True)
        self.time_ms = START_MS
        self.changes: list[Change] = []
        self.window = WindowState("", 0)
        self.last_end: ArchiveEnd | None = None
        self.apply(entries.new_database())
        self.advance(set_change_log())

    @property
    def index(self) -> int:
        return self.replica.state.applied[0]

    @property
    def archive(self) -> Archive:
        return Archive(self.repository, CLUSTER_ID)

    def advance(self, command: Command | None = None) -> Outcome:
        command = command or entries.tick(0)
        self.time_ms = command.time_ms = self.time_ms + 1_000
        return self.apply(command)

    def write(self, count: int = 1, text: str = "") -> None:
        before = ChangePosition(self.index)
        for _ in range(count):
            self.advance(entries.write(entries.create("V", text=text)))
        self.changes += read_changes(self.replica.state.store, before)

    def trim(self) -> None:
        self.advance(trim(ChangePosition(self.index)))

    def report_archived(self) -> None:
        self.advance(Command(record_archived=ChangePosition(self.index).to_message()))

    def turn_off_and_on(self) -> None:
        for enabled in (False, True):
            self.advance(set_change_log(enabled=enabled))

    def back_up(self) -> None:
        self.advance()
        draft = decode_manifest(make_draft(self.repository.location, build_snapshot_id(self.time_ms, 1), 1, 1))
        self.repository.publish_manifest(replace(draft, log_position=ManifestPosition(1, self.index, self.time_ms, 1)))

    def read_archived(self) -> list[Change]:
        return list(self.archive.read_changes(compute_coverage(self.archive).unbroken_spans[-1].after))


class RunningArchiver:
    """An archiver as a task, with its reports."""

    def __init__(self, cluster: LoggingCluster) -> None:
        cluster.advance(set_change_log())
        change_log = build_change_log_status(cluster.replica.state.store.state.change_log).SerializeToString()
        repository = cluster.repository
        task = ArchiverTask(
            [],
            CLUSTER_ID,
            repository.location,
            repository.protection,
            change_log,
            60,
            cluster.last_end,
            CLUSTER_ID,
        )
        self.cluster = cluster
        self.reports = [ArchiverReport()]
        self.archiver = Archiver(task, cluster.async_client, self.reports.append)
        self.task = asyncio.create_task(self.archiver.run())

    @property
    def position(self) -> ChangePosition:
        return progress.end.position if (progress := self.reports[-1].progress) else ChangePosition(0)

    async def wait_for(self, condition: Callable[[], object]) -> None:
        await async_until(lambda: self.task.done() or condition(), every_s=0.1)
        if self.task.done():
            self.task.result()

    async def catch_up(self) -> None:
        await self.wait_for(lambda: self.position.log_index >= self.cluster.index)

    async def read_window(self) -> WindowState:
        await self.catch_up()
        cluster = self.cluster
        cluster.window = assess_window(cluster.window, read_timeline(cluster.archive), WindowRequirement(0, DAY_MS))
        return cluster.window

    async def wait_for_end(self) -> None:
        await self.wait_for(lambda: False)


@contextlib.asynccontextmanager
async def archiving(cluster: LoggingCluster) -> AsyncIterator[RunningArchiver]:
    running = RunningArchiver(cluster)
    try:
        yield running
    finally:
        running.task.cancel()
        await asyncio.gather(running.task, return_exceptions=True)


async def archive_all(cluster: LoggingCluster) -> WindowState:
    async with archiving(cluster) as running:
        return await running.read_window()


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LoggingCluster:
    monkeypatch.setattr(archiver, "FLUSH_INTERVAL_S", 0.0)
    # Only changes and snapshots give files.
    monkeypatch.setattr(archiver, "IDLE_PAUSES_S", (1e6,))
    return LoggingCluster(tmp_path)


@pytest.fixture
def busy_cluster(cluster: LoggingCluster, monkeypatch: pytest.MonkeyPatch) -> LoggingCluster:
    """Each entry of the log gives a file."""
    monkeypatch.setattr(archiver, "IDLE_PAUSES_S", (0.0,))
    return cluster


def intercept_uploads(monkeypatch: pytest.MonkeyPatch, intercept: Callable[[Callable[[], bool]], bool]) -> None:
    upload = DirectoryStore.put_if_absent
    monkeypatch.setattr(DirectoryStore, "put_if_absent", lambda *arguments: intercept(lambda: upload(*arguments)))


@pytest.fixture
def small_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive_format, "GROUP_FILES", 4)


async def test_each_archiver_continues_where_the_last_one_ended(busy_cluster: LoggingCluster) -> None:
    for count in (3, 0, 5):
        busy_cluster.write(count)
        await archive_all(busy_cluster)
        assert busy_cluster.read_archived() == busy_cluster.changes
    assert compute_coverage(busy_cluster.archive).gaps == []


@pytest.mark.parametrize("is_stored", [False, True])
async def test_failed_upload_is_not_reported_and_loses_nothing(
    busy_cluster: LoggingCluster, monkeypatch: pytest.MonkeyPatch, is_stored: bool
) -> None:
    """tikv/tikv#19897: the reported position passed the stored data."""

    def fail_upload(upload: Callable[[], bool]) -> bool:
        if is_stored:
            upload()
        raise errors.RepositoryUnusable(repository="r", detail="no answer")

    async with archiving(busy_cluster) as running:
        await running.catch_up()
        reported = running.position
        with monkeypatch.context() as patch:
            intercept_uploads(patch, fail_upload)
            busy_cluster.write(2)
            with pytest.raises(errors.RepositoryUnusable):
                await running.wait_for_end()
        assert running.position == reported
    busy_cluster.write(2)
    await archive_all(busy_cluster)
    assert busy_cluster.read_archived() == busy_cluster.changes


async def test_frozen_archiver_is_fenced(busy_cluster: LoggingCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """gardener/etcd-backup-restore#1043: the old and the new leader wrote overlapping files."""
    is_frozen = threading.Event()
    may_continue = ThreadGate()

    def freeze_first_upload(upload: Callable[[], bool]) -> bool:
        if not is_frozen.is_set():
            is_frozen.set()
            may_continue.wait(60)
        return upload()

    async with archiving(busy_cluster) as old:
        await old.catch_up()
        intercept_uploads(monkeypatch, freeze_first_upload)
        busy_cluster.write(2)
        await async_until(is_frozen.is_set)
        async with archiving(busy_cluster) as new:
            await new.catch_up()
            may_continue.set()
            with pytest.raises(errors.ArchiveAdvanced):
                await old.wait_for_end()
            busy_cluster.write(2)
            await new.catch_up()
    assert busy_cluster.read_archived() == busy_cluster.changes


async def test_trimmed_changes_give_a_gap_and_an_alarm(busy_cluster: LoggingCluster) -> None:
    """apple/foundationdb#11908: a worker did not notice that its log was trimmed."""
    cluster = busy_cluster
    assert (await archive_all(cluster)).needs_snapshot
    cluster.back_up()
    window = await archive_all(cluster)
    assert not window.needs_snapshot
    cluster.write(3)
    cluster.trim()
    gap = (window := await archive_all(cluster)).gap
    assert window.needs_snapshot
    assert gap is not None
    assert "limit" in gap.gap
    for _ in range(3):
        cluster.back_up()
        window = await archive_all(cluster)
        assert (window.needs_snapshot, window.gap and window.gap.start_ms) == (False, gap.start_ms)
    timeline = read_timeline(cluster.archive)
    assert [bool(period.gap) for period in timeline.list_periods()] == [False, True, False]
    # The alarm ends when the gap has left the window, is accepted, or continuous backup has begun again.
    for promise in (
        WindowRequirement(0, 2_000),
        WindowRequirement(0, DAY_MS, WindowMark(cluster.index)),
        WindowRequirement(1, DAY_MS),
    ):
        assert assess_window(window, timeline, promise).gap is None
    whole = assess_window(window, timeline, WindowRequirement(0, 2_000))
    assert assess_window(whole, timeline, WindowRequirement(0, DAY_MS)).gap is None, "a longer window is young"
    turned_on_again = assess_window(whole, timeline, WindowRequirement(1, DAY_MS, has_begun=False))
    assert turned_on_again.promised_start is None, "the time in which continuous backup was off is no loss"


async def test_time_without_change_log_is_a_gap(busy_cluster: LoggingCluster) -> None:
    busy_cluster.back_up()
    await archive_all(busy_cluster)
    busy_cluster.turn_off_and_on()
    busy_cluster.write(2)
    assert (await archive_all(busy_cluster)).needs_snapshot
    assert [gap.gap for gap in compute_coverage(busy_cluster.archive).gaps] == ["continuous backup was off"]
    assert busy_cluster.read_archived() == busy_cluster.changes


async def test_missing_file_needs_a_new_snapshot(busy_cluster: LoggingCluster) -> None:
    busy_cluster.back_up()
    for _ in range(3):
        busy_cluster.write()
        await archive_all(busy_cluster)
    archive = busy_cluster.archive
    archive.repository.objects.delete(archive.format_name((archive.find_last_number() or 0) - 1))
    window = await archive_all(busy_cluster)
    assert window.needs_snapshot
    assert window.gap is not None
    assert "missing" in window.gap.gap


@pytest.mark.extended
@pytest.mark.usefixtures("small_groups")
@pytest.mark.parametrize("first_lost_group", [0, 1])
@pytest.mark.parametrize("has_end_markers", [False, True])
async def test_lost_last_groups_are_a_gap_although_their_summaries_remain(
    busy_cluster: LoggingCluster, first_lost_group: int, has_end_markers: bool
) -> None:
    cluster = busy_cluster
    await archive_all(cluster)
    cluster.back_up()
    while len(cluster.archive.list_groups()) < 3:
        cluster.write()
        await archive_all(cluster)
    summarize_full_groups(cluster.archive)
    is_remembered = not (first_lost_group or has_end_markers)
    cluster.last_end = cluster.archive.read_end() if is_remembered else None
    cluster.report_archived()
    cluster.write()
    cluster.trim()
    for group in cluster.archive.list_groups(first_lost_group):
        shutil.rmtree(Path(cluster.repository.location) / archive_format.format_group_name(CLUSTER_ID, group))
    if not has_end_markers:
        shutil.rmtree(Path(cluster.repository.location) / "ends")
    async with archiving(cluster) as running:
        await running.catch_up()
    gaps = compute_coverage(cluster.archive).gaps
    assert ("missing" if has_end_markers or is_remembered else "has lost") in gaps[0].gap
    window = await archive_all(cluster)
    assert (window.needs_snapshot, window.gap and window.gap.gap) == (True, gaps[-1].gap)


@pytest.mark.parametrize("later_writes", [0, 5])
async def test_rolled_back_cluster_does_not_continue_the_archive(
    busy_cluster: LoggingCluster, later_writes: int
) -> None:
    cluster = busy_cluster
    cluster.write(2)
    await archive_all(cluster)
    cluster.report_archived()
    old_disk = cluster.replica.directory / "old"
    cluster.replica.state.create_checkpoint(old_disk)
    cluster.write(3)
    await archive_all(cluster)
    end = cluster.archive.read_end()
    cluster.replica.state.install_checkpoint(old_disk)
    cluster.write(later_writes, "other")
    with pytest.raises(errors.ArchiveDiverged):
        await archive_all(cluster)
    assert cluster.archive.read_end() == end


async def test_rollback_that_loses_only_a_checkpoint_is_detected(busy_cluster: LoggingCluster) -> None:
    cluster = busy_cluster
    cluster.write(2)
    await archive_all(cluster)
    cluster.report_archived()
    old_disk = cluster.replica.directory / "old"
    cluster.replica.state.create_checkpoint(old_disk)
    epoch = cluster.advance(entries.acquire_backup_lease(1)).lease.epoch
    cluster.advance(entries.checkpoint_command(epoch))
    await archive_all(cluster)
    archived_index = cluster.index

    cluster.replica.state.install_checkpoint(old_disk)
    while cluster.index <= archived_index:
        cluster.advance()
    with pytest.raises(errors.ArchiveDiverged):
        await archive_all(cluster)


@pytest.fixture
def three_nodes(busy_cluster: LoggingCluster, tmp_path: Path) -> LoggingCluster:
    return LoggingCluster(tmp_path / "three", size=3)


def write_with_divergence(cluster: LoggingCluster, node: int, kind: str) -> None:
    """Commit an entry that one replica applies wrongly, without noticing it."""
    cluster.log.leader_id = node % 3 + 1
    before = ChangePosition(cluster.index)
    right, wrong = (entries.write(entries.create("V", text=text)) for text in ("right", "wrong"))
    commands = {
        "wrong": [wrong],
        "missing": [entries.tick(0)],
        "extra": [right, wrong],
        "time": [right, entries.tick(cluster.time_ms + 2_000)],
        "trimmed": [right, trim(ChangePosition(cluster.index + 1))],
        "off": [set_change_log(enabled=False)],
    }
    cluster.log.append(right, diverged={node: commands[kind]})
    cluster.changes += read_changes(cluster.replica.state.store, before)


@pytest.mark.extended
@pytest.mark.promise("P17", fault="one replica has diverged silently")
@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("kind", ["wrong", "missing", "extra", "time", "trimmed", "off"])
async def test_diverged_replica_neither_spoils_nor_stops_the_archive(
    three_nodes: LoggingCluster, node: int, kind: str
) -> None:
    cluster = three_nodes
    async with archiving(cluster) as running:
        await running.catch_up()
        write_with_divergence(cluster, node, kind)
        await running.catch_up()
    assert compute_coverage(cluster.archive).spans[-1].until_ms <= cluster.time_ms
    # Each new archiver compares the end of the archive with the cluster.
    for _ in range(3):
        cluster.async_client = cluster.connect()
        cluster.write()
        await archive_all(cluster)
        status = await fetch_change_log(cluster.async_client)
        assert ChangePosition.from_message(status.complete_after) < ChangePosition(5)
    assert cluster.read_archived() == cluster.changes
    assert compute_coverage(cluster.archive).gaps == []


async def test_archive_continues_with_one_node_down_and_one_drained(three_nodes: LoggingCluster) -> None:
    await three_nodes.async_client.admin.acquire_lease(3, "test", "maintenance", 3600)
    three_nodes.disconnect(2)
    three_nodes.write(30, "x" * 100_000)
    await archive_all(three_nodes)
    assert three_nodes.read_archived() == three_nodes.changes


async def test_tie_archives_nothing_until_the_third_node_returns(three_nodes: LoggingCluster) -> None:
    await archive_all(three_nodes)
    write_with_divergence(three_nodes, 3, "wrong")
    three_nodes.disconnect(2)
    with pytest.raises(errors.NoMajorityAgrees):
        await archive_all(three_nodes)
    assert three_nodes.read_archived() == []
    three_nodes.listeners[2].is_reachable = True
    await archive_all(three_nodes)
    assert three_nodes.read_archived() == three_nodes.changes


def mark_as_copies(cluster: LoggingCluster, *nodes: int) -> None:
    """Give the stores of these nodes a common origin, as a state transfer does."""
    shared = Provenance(origins={"source": Provenance.Origin(index=cluster.index)})
    for node in nodes:
        cluster.log.replicas[node].state.provenance.update(lambda provenance: provenance.MergeFrom(shared))


@pytest.mark.promise("P17", fault="a state transfer has copied a replica that has diverged")
async def test_copy_of_a_wrong_replica_confirms_nothing(three_nodes: LoggingCluster) -> None:
    await archive_all(three_nodes)
    mark_as_copies(three_nodes, 1, 3)
    right, wrong = (entries.write(entries.create("V", text=text)) for text in ("right", "wrong"))
    three_nodes.log.append(right, diverged={1: [wrong], 3: [wrong]})
    with pytest.raises(errors.NoMajorityAgrees):
        await archive_all(three_nodes)
    assert three_nodes.read_archived() == []


async def test_archive_continues_with_a_store_and_its_copy_if_nobody_contradicts(three_nodes: LoggingCluster) -> None:
    mark_as_copies(three_nodes, 1, 3)
    three_nodes.disconnect(2)
    three_nodes.write(3)
    await archive_all(three_nodes)
    assert three_nodes.read_archived() == three_nodes.changes


@pytest.mark.parametrize("node", [1, 2, 3])
async def test_replica_that_has_lost_the_policies_is_outvoted(three_nodes: LoggingCluster, node: int) -> None:
    """Without its policy, the coordinator would delete the change log."""
    policies = PolicyStore(three_nodes.async_client)
    await policies.put(None, BackupPolicy.from_spec(make_spec(name="p", every_ms=DAY_MS), 1))
    [stored] = await policies.load_all()
    three_nodes.log.append(entries.tick(0), diverged={node: [entries.write(delete(stored.rid), database="system")]})
    for _ in range(6):
        assert await policies.load_all() == [stored]


async def test_nothing_is_written_into_a_wiped_repository(busy_cluster: LoggingCluster) -> None:
    async with archiving(busy_cluster) as running:
        await running.read_window()
        shutil.rmtree(directory := Path(busy_cluster.repository.location))
        await asyncio.to_thread(directory.mkdir)
        busy_cluster.write()
        with pytest.raises(errors.DamagedObject):
            await running.wait_for_end()
    assert await asyncio.to_thread(lambda: list(directory.iterdir())) == []


async def test_idle_cluster_gives_a_file_only_for_a_snapshot(cluster: LoggingCluster) -> None:
    """apple/foundationdb#4640: a jump of versions made masses of empty files."""
    async with archiving(cluster) as running:
        await running.catch_up()
        number = cluster.archive.find_last_number() or 0
        for _ in range(1_000):
            cluster.advance()
        await running.wait_for(lambda: getattr(running.reports[-1].progress, "complete_ms", 0) == cluster.time_ms)
        assert cluster.archive.find_last_number() == number
        epoch = cluster.advance(entries.acquire_backup_lease(1)).lease.epoch
        cluster.advance(entries.checkpoint_command(epoch))
        cluster.advance(entries.release_backup_lease(epoch))
        await running.wait_for(lambda: cluster.archive.find_last_number() != number)
    assert cluster.archive.find_last_number() == number + 1
    assert (len(compute_coverage(cluster.archive).spans[0].checkpoints), cluster.read_archived()) == (1, [])


async def test_idle_hour_needs_at_most_200_requests(
    busy_cluster: LoggingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """benbjohnson/litestream#234: listings were nearly the whole bill."""
    requests: list[str] = []

    def count_calls(name: str) -> None:
        call = getattr(DirectoryStore, name)
        monkeypatch.setattr(DirectoryStore, name, lambda *arguments: (requests.append(name), call(*arguments))[1])

    busy_cluster.back_up()
    async with archiving(busy_cluster) as running:
        await running.read_window()
        for name in ("put_if_absent", "delete", "get", "get_range", "get_size", "list_objects", "list_folders"):
            count_calls(name)
        for _ in range(int(3600 / IDLE_PAUSES_S[-1])):
            busy_cluster.advance()
            await running.catch_up()
    assert 0 < len(requests) <= 200


async def test_changes_wait_in_the_change_log_while_an_upload_hangs(
    cluster: LoggingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "FILE_BYTES", 10_000)
    may_upload = ThreadGate()
    async with archiving(cluster) as running:
        await running.catch_up()
        before = running.reports[-1].progress
        intercept_uploads(monkeypatch, lambda upload: may_upload.wait(60) and upload())
        sent: list[Change] = []
        cluster.hooks["watch_all_answer"] = lambda response: sent.extend(response.changes)
        cluster.write(30, "x" * 100_000)
        count = len(running.reports)
        await running.wait_for(lambda: len(running.reports) > count + 10)
        sent_changes = len(sent)
        during = running.reports[-1].progress
        may_upload.set()
        await running.catch_up()
    assert 0 < sent_changes <= 12
    assert before is not None
    assert during is not None
    assert (during.end, during.complete_ms) == (before.end, before.complete_ms)
    assert cluster.read_archived() == cluster.changes


@pytest.mark.extended
async def test_archiver_outlasts_a_long_outage_and_names_it(
    busy_cluster: LoggingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = get_link(busy_cluster.repository.location)
    outage_ended = ThreadGate()
    monkeypatch.setattr(link, "is_bucket", True)

    def upload_after_outage(upload: Callable[[], bool]) -> bool:
        with link.track_problem("writing", "the server answers 503", time.monotonic()):
            outage_ended.wait(60)
        return upload()

    async with archiving(busy_cluster) as running:
        await running.catch_up()
        intercept_uploads(monkeypatch, upload_after_outage)
        busy_cluster.write()
        await running.wait_for(lambda: "503" in running.reports[-1].outage)
        await asyncio.sleep(300)
        outage_ended.set()
        await running.catch_up()
        assert not running.reports[-1].outage
    assert busy_cluster.read_archived() == busy_cluster.changes


@pytest.mark.extended
async def test_files_are_smaller_on_a_slow_link(cluster: LoggingCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()

    def upload_slowly(upload: Callable[[], bool]) -> bool:
        has_arrived = ThreadGate()
        loop.call_soon_threadsafe(loop.call_later, 6, has_arrived.set)
        has_arrived.wait(60)
        return upload()

    async with archiving(cluster) as running:
        await running.catch_up()
        intercept_uploads(monkeypatch, upload_slowly)
        cluster.write()
        await running.catch_up()
        report_count = len(running.reports)
        cluster.write(30, "x" * 100_000)
        await asyncio.sleep(400)
    # On a fast link, one file has the start of the burst, and a second one has the rest.
    assert sum(len(report.files) for report in running.reports[report_count:]) > 3
    assert cluster.read_archived() == cluster.changes


async def test_incrementally_updated_window_matches_the_repository(busy_cluster: LoggingCluster) -> None:
    busy_cluster.back_up()
    async with archiving(busy_cluster) as running:
        await running.catch_up()
        followed = read_timeline(busy_cluster.archive)
        known_reports = len(running.reports)
        assert followed.bases
        for _ in range(3):
            busy_cluster.write(20)
            await running.catch_up()
    assert all(followed.add_file(header) for report in running.reports[known_reports:] for header in report.files)
    assert describe_timeline(followed) == (window := describe_timeline(read_timeline(busy_cluster.archive)))
    assert [sum(histogram.counts) for histogram in window.histograms] == [60, 60, 60]
    assert window.histograms[0].counts[-2:] == [ANY, busy_cluster.time_ms // 1_000 % 60 + 1]


@pytest.mark.usefixtures("small_groups")
async def test_full_group_gets_its_summary(busy_cluster: LoggingCluster) -> None:
    async with archiving(busy_cluster) as running:
        await running.read_window()
        for _ in range(4):
            busy_cluster.write()
            await running.catch_up()
        await running.wait_for(lambda: list(busy_cluster.repository.objects.list_objects("summaries")))


async def test_order_ends_the_pauses_of_the_node_and_the_archiver(
    cluster: LoggingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "ARCHIVER_POLL_INTERVAL_S", 1e6)
    monkeypatch.setattr(changes, "PROGRESS_INTERVAL_S", 1e6)
    monkeypatch.setattr(archiver, "FLUSH_INTERVAL_S", 1e6)
    points = []
    async with archiving(cluster) as running:
        await running.catch_up()
        # The last two restore points have the same position, so the last file has an empty span.
        for number, writes in enumerate((3, 1, 0)):
            cluster.write(writes)
            position = ChangePosition(cluster.index)
            points.append(ArchivedRestorePoint(f"point-{number}", position, cluster.time_ms, "ada", str(number)))
            running.archiver.accept_order(ArchiverOrder(position, points[-1]))
            await running.wait_for(lambda: compute_coverage(cluster.archive).spans[-1].restore_points == tuple(points))

        # The log advances without a change.
        cluster.report_archived()
        running.archiver.accept_order(ArchiverOrder(ChangePosition(cluster.index)))
        await running.catch_up()
    assert cluster.read_archived() == cluster.changes
