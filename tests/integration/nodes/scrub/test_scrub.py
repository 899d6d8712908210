"""The scrub finds what `quiesce nodes check` finds, in steps, while the store changes, and across restarts."""

import asyncio
import contextlib
import resource
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from dev.harness.waiting import async_until
from quiesce.errors import DiskFailed
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.text import DAY_MS
from quiesce.v1.databases_pb2 import IndexField
from quiesce_node.data_directory import DataDirectory, NodeIdentity
from quiesce_node.disk.watermark import Watermark
from quiesce_node.offline.check_content import ContentCheck
from quiesce_node.offline.check_files import Findings
from quiesce_node.scrub import scheduler, worker
from quiesce_node.scrub.progress import ScrubPosition, ScrubProgress, ScrubReport, ScrubStage
from quiesce_node.scrub.scheduler import Scrubber
from quiesce_node.scrub.worker import run_scrub_step
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS, Batch, Engine
from tests.support.cleanup import set_python_path
from tests.support.nodes import damages, entries
from tests.support.nodes.checksums import add_people, record_verification
from tests.support.nodes.directories import make_killed_node
from tests.support.nodes.entries import Replica
from tests.support.nodes.hostile_commands import COMMANDS, prelude
from tests.support.sampling import examples

pytestmark = pytest.mark.extended

PERIOD_MS = 8 * DAY_MS


def run_shortest_step(engine: Engine, position: ScrubPosition) -> ScrubReport:
    return run_scrub_step(engine, position, lambda: True, lambda _: None)


def run_pass(engine: Engine) -> list[ScrubReport]:
    reports = [run_shortest_step(engine, ScrubPosition())]
    while (position := reports[-1].position) is not None:
        reports.append(run_shortest_step(engine, position))
    return reports


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_killed_node(tmp_path_factory.mktemp("node")).path


def test_steps_visit_each_key_of_a_sound_store_once(node: Path, tmp_path: Path) -> None:
    with contextlib.closing(Engine(shutil.copytree(node / "store/store-1", tmp_path / "store"))) as engine:
        reports = run_pass(engine)
    assert reports[-1] == ScrubReport(None)
    stages = [report.position.stage for report in reports if report.position]
    # Sixty people with two entries each, and nine topics.
    assert (stages.count(ScrubStage.INDEXED_RECORDS), stages.count(ScrubStage.INDEX_ENTRIES)) == (60, 129)


@pytest.mark.parametrize("alter", [alter for alter, _ in damages.INCONSISTENCIES])
def test_scrub_finds_what_the_check_finds(node: Path, tmp_path: Path, alter: Callable[[Engine, Batch], None]) -> None:
    copy = shutil.copytree(node / "store/store-1", tmp_path / "store/store-1")
    damages.alter_store(tmp_path, alter)
    logged: list[str] = []
    with contextlib.closing(Engine(copy)) as engine:
        report = run_scrub_step(engine, ScrubPosition(), lambda: False, logged.append)
        assert report.damage
        assert run_pass(engine)[-1] == report
    assert "Person " not in report.damage + "".join(logged), "neither the status nor the log may have data"


@settings(max_examples=examples(30), deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(COMMANDS, min_size=10, max_size=30), st.integers(1, 12))
def test_changes_between_steps_are_no_damage(commands: list[Command], steps_per_command: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        replica = Replica(Path(directory))
        position = ScrubPosition()
        with contextlib.closing(replica.state):
            for command in (*prelude(), *commands):
                replica(command)
                for _ in range(steps_per_command):
                    report = run_shortest_step(replica.state.store.engine, position)
                    assert not report.damage
                    position = report.position or ScrubPosition()
            assert run_pass(replica.state.store.engine)[-1] == ScrubReport(None)


def test_record_that_will_fail_the_build_of_an_index_is_no_damage(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    fields = [IndexField(name="age", key_type="INTEGER")]
    with contextlib.closing(replica.state):
        replica.apply_ok(entries.new_database(), entries.alter(entries.new_class("Person")))
        replica.write(entries.create("Person", name="a", age="unknown"))
        replica.apply_ok(entries.alter_in_steps(entries.new_index("Person", "age", fields=fields)))
        replica.apply_ok(entries.alter(entries.new_index("Person", "name")))
        engine = replica.state.store.engine
        findings = Findings()
        assert run_pass(engine)[-1] == ScrubReport(None)
        check = ContentCheck(engine, replica.state.store.state, "store", findings, lambda _: None)
        for family in (META, PAGES, RECORDS, INDEXES):
            check.check_family(family)
        assert not findings.listed, "`quiesce nodes check` agrees"
        # The record must not hide that another index lacks its entry.
        batch = engine.create_batch()
        engine.add_changes(batch, {INDEXES: {max(engine.scan(INDEXES, b"", b"\xff"))[0]: None}})
        engine.write(batch)
        assert "missing from an index" in run_pass(engine)[-1].damage


def test_record_with_many_keys_is_not_read_for_each_of_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(tmp_path)
    fields = [IndexField(name="tags", key_type="STRING", by=IndexField.BY_ITEM)]
    with contextlib.closing(replica.state):
        index = entries.new_index("Person", "tags", fields=fields)
        replica.apply_ok(entries.new_database(), entries.alter(entries.new_class("Person"), index))
        replica.write(*(entries.create("Person", tags=[f"{tag}{name}" for tag in range(100)]) for name in "ab"))
        engine = replica.state.store.engine
        families = list[str]()

        def count_reads(family: str, key: bytes) -> bytes | None:
            families.append(family)
            return Engine.get(engine, family, key)

        monkeypatch.setattr(engine, "get", count_reads)
        assert run_scrub_step(engine, ScrubPosition(), lambda: False, print) == ScrubReport(None)
        assert families.count(RECORDS) == 2
        (_, owner), *_, (last_key, _) = engine.scan(INDEXES, b"", b"\xff")
        batch = engine.create_batch()
        engine.add_changes(batch, {INDEXES: {last_key: owner}})
        engine.write(batch)
        assert run_scrub_step(engine, ScrubPosition(ScrubStage.INDEX_ENTRIES), lambda: False, print).damage


@given(st.lists(st.integers(0, PERIOD_MS // 2), min_size=2, max_size=6))
def test_passes_of_half_a_period_leave_no_key_unread_for_a_period(durations_ms: list[int]) -> None:
    progress = ScrubProgress("store", DAY_MS)
    now_ms = DAY_MS
    for duration_ms in durations_ms:
        began_ms = progress.started_ms or progress.checked_from_ms
        now_ms = max(now_ms, began_ms + PERIOD_MS // 2)
        assert progress.is_due(now_ms, PERIOD_MS)
        assert now_ms + duration_ms <= began_ms + PERIOD_MS
        progress = replace(progress, started_ms=now_ms).apply_report(ScrubReport(None), now_ms + duration_ms)
        assert progress.checked_from_ms == now_ms, "the deadline counts from the first key of a pass"
        assert not progress.is_due(now_ms + PERIOD_MS // 2 - 1, PERIOD_MS)


def test_damage_stays_until_a_whole_pass_finds_none() -> None:
    progress = ScrubProgress("store", 1, started_ms=2).apply_report(ScrubReport(None, "damage"), 3)
    assert progress.is_due(DAY_MS, PERIOD_MS)
    progress = replace(progress, started_ms=4).apply_report(ScrubReport(ScrubPosition(ScrubStage.CHANGE_LOG)), 5)
    assert (progress.damage, progress.completed_ms) == ("damage", 0)
    assert progress.apply_report(ScrubReport(None), 6) == ScrubProgress("store", 4, completed_ms=6)


def test_clock_that_was_ahead_does_not_postpone_the_scrub() -> None:
    progress = ScrubProgress("store", 1_000 * DAY_MS, completed_ms=1_000 * DAY_MS).limit_to(DAY_MS)
    assert progress.is_due(DAY_MS + PERIOD_MS // 2, PERIOD_MS)


class ScrubbedNode:
    """A real store with real workers. The test sets the clock and the free space."""

    def __init__(self, directory: Path) -> None:
        self.replica = Replica(directory)
        self.data = DataDirectory(directory)
        add_people(self.replica, 30)
        self.watermark = Watermark(lambda: 1 << 40, 1 << 20)
        self.now_ms = 100 * DAY_MS

    def create_scrubber(self) -> Scrubber:
        identity = NodeIdentity(1, "cluster", {})
        return Scrubber(
            identity,
            self.data,
            self.replica.state,
            self.watermark,
            period_ms=PERIOD_MS,
            has_clients=lambda: True,
        )

    @contextlib.asynccontextmanager
    async def start(self) -> AsyncIterator[Scrubber]:
        scrubber = self.create_scrubber()
        asyncio.get_running_loop().set_default_executor(threads := ThreadPoolExecutor())
        task = asyncio.create_task(scrubber.run())
        try:
            await async_until((self.data.scrub / "progress").exists)
            yield scrubber
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            # A thread may still create a checkpoint. After a real restart, it would not meet the next scrubber.
            threads.shutdown()

    def change_record(self) -> None:
        engine = self.replica.state.store.engine
        key, value = damages.read_first_row(engine, RECORDS)
        batch = engine.create_batch()
        engine.add_changes(batch, {RECORDS: {key: value.replace(b'"n"', b'"m"')}})
        engine.write(batch)


@pytest.fixture
def scrubbed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ScrubbedNode]:
    scrubbed = ScrubbedNode(tmp_path)
    monkeypatch.setattr(scheduler, "clock_ms", lambda: scrubbed.now_ms)
    monkeypatch.setattr(scheduler, "POLL_S", 0.02)
    monkeypatch.setattr(scheduler, "MAX_IDLE_S", 0.02)
    yield scrubbed
    scrubbed.replica.state.close()


async def test_scrub_yields_then_finds_damage_and_remembers_it(scrubbed: ScrubbedNode, tmp_path: Path) -> None:
    scrubbed.replica.state.create_checkpoint(tmp_path / "sound")
    scrubbed.change_record()
    scrubbed.replica.apply_ok(entries.acquire_backup_lease(2))
    async with scrubbed.start() as scrubber:
        deadline_ms = scrubber.get_status().deadline_ms
        scrubbed.now_ms += PERIOD_MS // 2
        await async_until(lambda: "backup" in scrubber.get_status().obstacle)
    async with scrubbed.start() as scrubber:
        assert scrubber.get_status().deadline_ms == deadline_ms, "a restart must not move the deadline"
        # Endless backups must not delay the scrub past its deadline, but low disk space may.
        scrubbed.now_ms = deadline_ms - DAY_MS
        scrubbed.watermark.free = 1 << 20
        await async_until(lambda: "free disk space" in scrubber.get_status().obstacle)
        assert not scrubbed.data.scrub_checkpoint.exists()
        scrubbed.watermark.measure_free_space()
        await async_until(lambda: "checksums" in scrubber.get_status().damage)
        await async_until(lambda: "checksums" in (scrubbed.data.scrub / "progress").read_text())
        assert not scrubbed.data.scrub_checkpoint.exists()
    async with scrubbed.start() as scrubber:
        assert scrubber.get_status().damage
        scrubbed.replica.state.install_checkpoint(tmp_path / "sound")
        await async_until(lambda: not scrubber.get_status().damage)
        assert not scrubber.get_status().completed_ms, "the store of a state transfer is not trusted"


@pytest.mark.long
async def test_pass_ends_although_the_node_restarts_after_each_step(
    scrubbed: ScrubbedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "STEP_S", 0)
    path = scrubbed.data.scrub / "progress"
    restarts = 0
    async with scrubbed.start():
        scrubbed.now_ms += DAY_MS
    while b'"completed_ms":0' in (saved := path.read_bytes()):
        async with scrubbed.start():
            await async_until(lambda: path.read_bytes() != saved)
        restarts += 1
        assert restarts < 30
    assert restarts > 3


@pytest.mark.long
async def test_step_is_aborted_on_low_disk_space(scrubbed: ScrubbedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    scrubbed.replica.write(entries.create("Person", text="x" * 500_000))
    monkeypatch.setattr(scheduler, "NORMAL_RATE", 10)
    async with scrubbed.start() as scrubber:
        scrubbed.now_ms += DAY_MS
        await async_until(scrubbed.data.scrub_checkpoint.exists)
        scrubbed.watermark.free = 1 << 20
        await async_until(lambda: "free disk space for a checkpoint" in scrubber.get_status().obstacle)
        assert not scrubbed.data.scrub_checkpoint.exists()
        # At 10 bytes per second, the next step would also take hours. The worker speeds up near the deadline.
        scrubbed.watermark.measure_free_space()
        await async_until(lambda: "was aborted" in scrubber.get_status().obstacle)
        scrubbed.now_ms += PERIOD_MS - 2 * DAY_MS
        await async_until(lambda: scrubber.get_status().completed_ms)
        assert not scrubber.get_status().obstacle


@pytest.mark.long
async def test_damaged_block_is_found_although_the_progress_is_lost(scrubbed: ScrubbedNode) -> None:
    engine = scrubbed.replica.state.store.engine
    engine.flush()
    for table in engine.directory.glob("*.sst"):
        if b"records" in table.read_bytes():
            damages.flip_bit(table, 24)
    scrubbed.data.scrub.mkdir()
    (scrubbed.data.scrub / "progress").write_bytes(b"{")
    async with scrubbed.start() as scrubber:
        await async_until(lambda: "a file" in scrubber.get_status().damage)


def mark_diverged(scrubbed: ScrubbedNode) -> None:
    scrubbed.replica.apply_ok(entries.adopt(1, 2, 3), record_verification(1, diverged=(1,)))


def test_diverged_node_counts_as_damaged_if_its_progress_is_lost(scrubbed: ScrubbedNode) -> None:
    """Otherwise the next backup would return it to service, with the damaged index that the scrub has found."""
    assert not scrubbed.create_scrubber().get_status().damage
    mark_diverged(scrubbed)
    assert scrubbed.create_scrubber().get_status().damage
    scrubbed.data.scrub.mkdir()
    (scrubbed.data.scrub / "progress").write_bytes(b"{")
    assert scrubbed.create_scrubber().get_status().damage


@pytest.mark.long
async def test_pass_begins_at_once_and_clears_a_node_whose_progress_is_lost(scrubbed: ScrubbedNode) -> None:
    mark_diverged(scrubbed)
    async with scrubbed.start() as scrubber:
        await async_until(lambda: scrubber.get_status().completed_ms)
        assert not scrubber.get_status().damage


@pytest.mark.long
def test_lack_of_file_descriptors_is_no_damage(scrubbed: ScrubbedNode, tmp_path: Path) -> None:
    """Each limit makes another `open` fail, at the start or in a read."""
    engine = scrubbed.replica.state.store.engine
    engine.set_compactions_paused(True)
    for _ in range(19):
        scrubbed.replica.write(entries.create("Person"))
        engine.flush()
    scrubbed.replica.state.create_local_checkpoint(tmp_path / "checkpoint")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    failed_operations = set[str]()
    report = None
    for limit in range(limits[0]):
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limits[1]))
        try:
            with contextlib.closing(worker.MeteredEngine(tmp_path / "checkpoint", lambda _: None)) as checkpoint:
                report = run_scrub_step(checkpoint, ScrubPosition(), lambda: False, print)
            break
        except DiskFailed as error:
            failed_operations.add(error.fields["operation"])
        except OSError:
            pass
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert report == ScrubReport(None)
    assert {"opening", "reading"} <= failed_operations


@pytest.mark.long
async def test_failing_step_is_repeated_and_makes_the_scrub_overdue(
    scrubbed: ScrubbedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(_FAILING_READS.format(attempts=str(attempts := tmp_path / "attempts")))
    set_python_path(monkeypatch, tmp_path)
    monkeypatch.setattr(scheduler, "MAX_RETRY_PAUSE_S", 0.01)
    attempts.touch()
    async with scrubbed.start() as scrubber:
        scrubbed.now_ms += PERIOD_MS + 1
        await async_until(lambda: len(attempts.read_text()) >= 2)
        status = scrubber.get_status()
        assert (status.damage, "DISK_FAILED" in status.obstacle) == ("", True)
        assert status.deadline_ms < scrubbed.now_ms
        set_python_path(monkeypatch)
        await async_until(lambda: scrubber.get_status().completed_ms)
        assert not scrubber.get_status().obstacle


# Python runs this at the start of a worker.
_FAILING_READS = """
from quiesce_node.store import engine

def fail(cursor, begin, end, directory):
    with open({attempts!r}, "a") as file:
        file.write("x")
    raise engine.translate_rocksdb_error(Exception("IO error: Cannot allocate memory"), "reading", directory)

engine.scan_range = fail
"""
