"""Every kind of child ends with a typed error and leaves no process, whatever happens to it."""

import asyncio
import logging
import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs

from dev.harness.paths import PACKAGE_FOLDERS, ROOT
from dev.harness.waiting import async_until, until
from quiesce.errors import FileUnusable
from quiesce.internal.v1.checkpoints_pb2 import ComputeContentIdRequest
from quiesce.v1.orientdb_files_pb2 import ExportRequest, ImportHeader
from quiesce_coordinator.api.orientdb import EXPORT, IMPORT, ExportTask, ImportTask
from quiesce_coordinator.jobs.drill.archive_proof import PROOF, ProofTask
from quiesce_coordinator.jobs.drill.assertion_process import ASSERTION_CHECK, AssertionTask
from quiesce_coordinator.jobs.drill.assertions import DrillAssertion
from quiesce_coordinator.jobs.drill.temporary_cluster import DRILL_CHECK, DRILL_NODE
from quiesce_coordinator.jobs.recovery.model import RecoverySource, RecoveryTask
from quiesce_coordinator.jobs.recovery.process import RECOVERY
from quiesce_coordinator.standby.follower import FOLLOWER, FollowerTask
from quiesce_coordinator.upkeep.archive_state import ARCHIVER, ArchiverTask
from quiesce_core.base.cgroups import CgroupMemory
from quiesce_core.daemon import children
from quiesce_core.daemon.children import ChildFailed, ChildProgram, run_child
from quiesce_core.repository.storage.protection import Protection
from quiesce_node.index_build.builder import SORTER
from quiesce_node.scrub.progress import ScrubPosition, ScrubTask
from quiesce_node.scrub.scheduler import SCRUB
from quiesce_node.worker.runner import SNAPSHOT, VERIFICATION
from quiesce_node.worker.trimming import TRIMMER, TrimTask
from tests.support.children import is_dead
from tests.support.cleanup import set_python_path
from tests.support.nodes.snapshots import build_worker_task

pytestmark = pytest.mark.extended

TASKS: dict[ChildProgram[Any], object] = {
    ARCHIVER: ArchiverTask([], "c1", "/repository", Protection(), b"", 1.0, None, "c1"),
    FOLLOWER: FollowerTask([], "/repository", Protection(), stall_s=120),
    RECOVERY: RecoveryTask([], RecoverySource(), b"", None),
    PROOF: ProofTask("/repository", Protection(), "s1"),
    ASSERTION_CHECK: AssertionTask("", [DrillAssertion("shop", "SELECT true")]),
    DRILL_NODE: ["--await-restore"],
    DRILL_CHECK: Path(),
    IMPORT: ImportTask("", Path(), ImportHeader(database="shop")),
    EXPORT: ExportTask("", Path(), ExportRequest(database="shop")),
    SNAPSHOT: build_worker_task(Path(), Path()),
    VERIFICATION: msgspec.structs.replace(build_worker_task(Path(), Path()), request=ComputeContentIdRequest()),
    SORTER: Path(),
    TRIMMER: TrimTask(Path(), 1),
    SCRUB: ScrubTask(Path(), ScrubPosition(), 1.0),
}
# The statement that a child runs, and the error that follows.
FAULTS = {
    "killed": ("signal.raise_signal(signal.SIGKILL)", "was killed by SIGKILL"),
    "stalled": ("signal.raise_signal(signal.SIGSTOP)", "made no progress"),
    # The pages are only reserved. Two halves, because the system itself may refuse one block of this size.
    "starved": ("[bytes({memory_bytes} // 2) for _ in range(2)]", "failed with MemoryError"),
}
# Python runs this at its start. The fault strikes when the child has decoded its task, and enters its real function.
_PLANT_FAULT = """
import signal, sys
def strike(frame, *_):
    if frame.f_code.co_name == {function!r}:
        {statement}
sys.settrace(strike)
"""
CODE = ChildProgram("code", "tests.support.children:run_code", str)


@pytest.fixture(autouse=True)
def _children_import_from_the_test(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "site").mkdir()
    set_python_path(monkeypatch, tmp_path / "site", ROOT)


def test_every_kind_of_child_is_listed() -> None:
    source = "".join(path.read_text() for top in ("coordinator", "nodes") for path in (ROOT / top).rglob("*.py"))
    assert set(re.findall(r'Program\(\s*"(.*?)"', source)) == {program.name for program in TASKS}


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("program", TASKS, ids=lambda program: program.name)
async def test_fault_ends_the_child_with_an_error(
    program: ChildProgram[Any], fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    statement, text = FAULTS[fault]
    function = program.entry.partition(":")[2]
    statement = statement.format(memory_bytes=program.memory_bytes)
    (tmp_path / "site/sitecustomize.py").write_text(_PLANT_FAULT.format(function=function, statement=statement))
    if fault == "stalled":
        monkeypatch.setattr(children, "START_TIMEOUT_S", 0)
    async with run_child(replace(program, grace_s=min(program.grace_s, 0.1)), TASKS[program], silence_s=0.1) as child:
        if fault == "stalled":
            await async_until(lambda: "State:\tT" in Path(f"/proc/{child.pid}/status").read_text(), 120)
        with pytest.raises(ChildFailed, match=text):
            await child.wait()
    await async_until(lambda: is_dead(child.pid))


async def collect_reports(code: str, program: ChildProgram[str] = CODE) -> list[str]:
    async with run_child(program, code, silence_s=60) as child:
        return [report async for report in child]


async def test_output_and_hanging_threads_do_not_disturb() -> None:
    code = """
import threading
threading.Thread(target=threading.Event().wait).start()
print("x" * 10**6, flush=True)
parent.warn("a warning")
parent.report("y" * 10**7)
"""
    assert await collect_reports(code) == ["y" * 10**7]


@pytest.mark.parametrize("level", [logging.DEBUG, logging.WARNING])
async def test_events_reach_the_log_of_the_daemon(level: int, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(level, "quiesce")
    code = "from quiesce_core.base import event_log; event_log.debug('decided', count=1); event_log.warning('failed')"
    with capture_logs() as lines:
        await collect_reports(code)
    decision = {"event": "decided", "log_level": "debug", "count": "1", "child": "code"}
    failure = {"event": "failed", "log_level": "warning", "child": "code"}
    assert lines == ([decision, failure] if level == logging.DEBUG else [failure])


async def test_error_keeps_its_type_and_fields() -> None:
    with pytest.raises(FileUnusable, match=r"a\\udcff"):
        await collect_reports(r"from quiesce import errors; raise errors.FileUnusable(file='a\udcff', detail='d')")


@pytest.mark.parametrize("code", ["raise ValueError('secret')", "import os; os.write(2, b'secret'); os._exit(0)"])
@pytest.mark.parametrize("may_quote_records", [False, True])
async def test_failure_has_its_cause_unless_that_may_quote_records(code: str, may_quote_records: bool) -> None:
    with pytest.raises(ChildFailed) as failure:
        await collect_reports(code, replace(CODE, may_quote_records=may_quote_records))
    assert ("secret" in str(failure.value)) is not may_quote_records


async def test_child_is_the_first_choice_of_the_oom_killer() -> None:
    assert await collect_reports("parent.report(open('/proc/self/oom_score_adj').read())") == ["1000\n"]


async def test_child_fails_before_the_cgroup_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    container = CgroupMemory(limit_bytes=2 << 30, used_bytes=0)
    monkeypatch.setattr("quiesce_core.daemon.child_memory.list_memory_limits", lambda _: [container])
    # The pages are only reserved.
    assert await collect_reports("bytes(1 << 30)") == []
    with pytest.raises(ChildFailed, match="MemoryError"):
        await collect_reports("bytes(1600 << 20)")


async def test_largest_child_is_killed_before_several_fill_the_container(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(children, "is_daemon_exposed", lambda: True)
    code = "memory = b'x' * ({} << 20); parent.report('ready'); next(parent.iter_orders(str))"
    async with (
        run_child(CODE, code.format(1), silence_s=None) as small,
        run_child(CODE, code.format(64), silence_s=10) as large,
    ):
        assert [await anext(small), await anext(large)] == ["ready", "ready"]
        monkeypatch.setattr(
            "quiesce_core.daemon.child_memory.list_memory_limits",
            lambda _: [CgroupMemory(limit_bytes=4096 << 20, used_bytes=0 if is_dead(large.pid) else 4000 << 20)],
        )
        with pytest.raises(ChildFailed, match="memory limit was nearly reached"):
            await large.wait()
        small.send_order("finish")
        await small.wait()


async def test_report_of_another_type_is_refused() -> None:
    with pytest.raises(ChildFailed, match="invalid report"):
        await collect_reports("parent.report(5)")


async def test_files_in_the_current_directory_hide_no_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in PACKAGE_FOLDERS:
        (tmp_path / f"{name}.py").write_text("raise SystemExit('the wrong module')")
    monkeypatch.chdir(tmp_path)
    assert await collect_reports("") == []


async def test_orders_are_bounded_for_hung_child_and_refused_after_exit() -> None:
    async with run_child(CODE, "import time; parent.report(''); time.sleep(600)", silence_s=0.1) as child:
        await anext(child)
        assert child.send_order(0)
        assert not all(child.send_order(number) for number in range(10**6))
        with pytest.raises(ChildFailed, match="no progress"):
            await asyncio.wait_for(child.wait(), 30)
    assert not child.send_order(0)


_DAEMON = """
import asyncio, os
from quiesce_core.daemon.children import ChildProgram, run_child
async def main():
    program = ChildProgram("code", "tests.support.children:run_code", str)
    async with run_child(program, "import time; parent.report(''); time.sleep(600)", silence_s=60) as child:
        print(child.pid, await anext(child), flush=True)
        os._exit(0)
asyncio.run(main())
"""


def test_child_dies_with_its_daemon() -> None:
    pid = int(subprocess.check_output([sys.executable, "-c", _DAEMON]))
    until(lambda: is_dead(pid))


REPORT_SERVER = "import os, time; parent.report(str(os.getppid()))"


async def test_suspended_fork_server_is_resumed_and_keeps_its_children() -> None:
    async with run_child(CODE, f"{REPORT_SERVER}; time.sleep(600)", silence_s=60) as child:
        server_pid = await anext(child)
        os.kill(int(server_pid), signal.SIGSTOP)
        assert await collect_reports(REPORT_SERVER) == [server_pid]
        assert not is_dead(child.pid)


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [True, False])
async def test_dead_or_hung_fork_server_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_killed: bool
) -> None:
    async def fetch_server_pid() -> str:
        async with run_child(CODE, REPORT_SERVER, silence_s=60, preloaded_modules=["hanging"]) as next_child:
            return await anext(next_child)

    module = tmp_path / "site/hanging.py"
    module.touch()
    async with run_child(CODE, f"{REPORT_SERVER}; time.sleep(600)", silence_s=60) as child:
        server_pid = await anext(child)
        module.write_text(f"import os, time\nif os.getpid() == {server_pid}: time.sleep(600)")
        if is_killed:
            os.kill(int(server_pid), signal.SIGKILL)
        monkeypatch.setattr(children, "FORK_TIMEOUT_S", 15)
        first, second = await asyncio.gather(fetch_server_pid(), fetch_server_pid())
        assert first == second != server_pid
        with pytest.raises(ChildFailed, match="SIGKILL"):
            await child.wait()
    assert is_dead(int(server_pid))


async def test_start_runs_no_fork_hook_and_repeats_no_import() -> None:
    forks: list[bool] = []
    os.register_at_fork(before=lambda: forks.append(True))
    async with run_child(CODE, "", silence_s=60, preloaded_modules=["colorsys"]) as child:
        await child.wait()
    assert await collect_reports("import sys; parent.report(sys.modules['colorsys'].__name__)") == ["colorsys"]
    assert forks == []


async def test_child_has_its_own_priority_environment_and_sockets(tmp_path: Path) -> None:
    code = """
import os, tempfile, time
parent.report(f"{os.nice(0)} {tempfile.gettempdir()} {len(os.listdir('/proc/self/fd'))}")
time.sleep(600)
"""
    async with (
        run_child(replace(CODE, nice=0), code, silence_s=60) as first,
        run_child(replace(CODE, nice=3), code, silence_s=60, directory=tmp_path) as second,
    ):
        nice, _, descriptor_count = (await anext(first)).split()
        assert await anext(second) == f"{min(int(nice) + 3, 19)} {tmp_path} {descriptor_count}"


async def test_child_is_a_new_interpreter_after_a_package_upgrade(tmp_path: Path) -> None:
    # The fork server gets a copy of the package, whose files this test can replace.
    package = shutil.copytree(ROOT / "core/quiesce_core", tmp_path / "site/quiesce_core")
    code = "import quiesce_core; parent.report(quiesce_core.__doc__)"
    assert await collect_reports(code) != ["upgraded"]
    (package / "__init__.py").write_text("'upgraded'")
    for path in package.rglob("*.py"):
        path.touch()
    assert await collect_reports(code) == ["upgraded"]
