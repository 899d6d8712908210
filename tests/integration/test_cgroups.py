"""How Quiesce reads the limits of its cgroups, and how the benchmark `drain` sets them.

The tests with real cgroups are skipped without root. Other layouts of cgroups are described by files.
"""

import contextlib
import mmap
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.benchmarks.cgroups import (
    Cgroup,
    Container,
    Limits,
    LimitsUnavailable,
    create_container,
    find_disk,
    find_parents,
)
from dev.benchmarks.page_cache import evict_files
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from quiesce_core.base.cgroups import count_usable_cores
from quiesce_core.daemon import child_memory
from quiesce_node.worker.priority import find_uncached_ranges

pytestmark = pytest.mark.disk
CREATE_CONTAINER_AND_WAIT = """
import sys
from dev.benchmarks.cgroups import create_container
with create_container("killed", sys.argv[1]) as container:
    container.add_process(int(sys.argv[2]))
    print(container.cpu.directory, container.io.directory, flush=True)
    sys.stdin.read()
"""
CHOOSE_CORES_OF_A_DRAINED_WORKER = """
from quiesce_node.worker.priority import YieldingThrottle
throttle = YieldingThrottle(0)
throttle.is_drained = True
input()
print(throttle.choose_cores())
"""


@pytest.fixture
def disk(tmp_path: Path) -> str:
    """Return the disk of the test's directory, on a machine that can limit processes."""
    try:
        with create_container("probe", find_disk(tmp_path)) as container:
            return container.disk
    except LimitsUnavailable as error:
        pytest.skip(str(error))


@contextlib.contextmanager
def run_process(*command: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT) as process:
        try:
            yield process
        finally:
            process.kill()


def count_throttled_periods(container: Container) -> int:
    statistics = dict(map(str.split, (container.cpu.directory / "cpu.stat").read_text().splitlines()))
    return int(statistics["nr_throttled"])


@pytest.mark.extended
def test_limits_are_applied_and_lifted(disk: str) -> None:
    with run_process("sha256sum", "/dev/zero") as busy, create_container("busy", disk) as container:
        disk_limit = container.io.directory / {1: "blkio.throttle.read_bps_device", 2: "io.max"}[container.io.version]
        container.add_process(busy.pid)
        container.set_limits(Limits(cores=0.01, read_bytes_per_s=1_234_567))
        until(lambda: count_throttled_periods(container), 30, "the kernel stops the busy process")
        assert "1234567" in disk_limit.read_text()
        container.set_limits(Limits())
        assert "1234567" not in disk_limit.read_text()


@pytest.mark.extended
def test_worker_in_a_container_uses_no_more_cores_than_its_limit(disk: str) -> None:
    with (
        run_process(sys.executable, "-c", CHOOSE_CORES_OF_A_DRAINED_WORKER) as worker,
        create_container("worker", disk) as container,
    ):
        container.add_process(worker.pid)
        container.set_limits(Limits(cores=0.9))
        assert worker.communicate("\n", timeout=60)[0] == "1\n"


@pytest.mark.extended
def test_interrupt_removes_the_container_with_its_processes(disk: str) -> None:
    with run_process("cat") as server:
        with contextlib.suppress(KeyboardInterrupt), create_container("interrupted", disk) as container:
            container.add_process(server.pid)
            raise KeyboardInterrupt
        assert server.wait(30) == -signal.SIGKILL
    assert not container.cpu.directory.exists()
    assert not container.io.directory.exists()


@pytest.mark.extended
def test_container_of_another_run_is_removed_only_after_that_run_was_killed(disk: str) -> None:
    with (
        run_process("cat") as server,
        run_process(sys.executable, "-c", CREATE_CONTAINER_AND_WAIT, disk, str(server.pid)) as other_run,
    ):
        assert other_run.stdout
        directories = [Path(word) for word in other_run.stdout.readline().split()]
        with create_container("beside", disk):
            assert [directory.exists() for directory in directories] == [True, True]
        other_run.kill()
        other_run.wait()
        with create_container("later", disk):
            assert [directory.exists() for directory in directories] == [False, False]
        assert server.wait(30) == -signal.SIGKILL


@pytest.mark.usefixtures("disk")
def test_eviction_includes_mapped_files(tmp_path: Path) -> None:
    """etcd maps its database. If mapped pages stayed in the cache, the disk limit would not apply to etcd."""
    path = tmp_path / "data"
    with path.open("w+b") as file:
        file.write(os.urandom(4 << 20))
        file.flush()
        os.fsync(file.fileno())
        with mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
            assert mapping.read()
            evict_files(tmp_path, os.getpid())
            assert sum(length for _, length in find_uncached_ranges(path)) > 1 << 20


def describe_process(directory: Path, cgroups: str, *mounts: str) -> Path:
    """Return a directory like /proc/self, for a process on another kind of machine."""
    (directory / "cgroup").write_text(cgroups)
    (directory / "mountinfo").write_text("".join(f"30 24 0:26 {mount}\n" for mount in mounts))
    return directory


def describe_version_2_session(directory: Path, root_controllers: str, slice_controllers: str) -> Path:
    controllers = {"v2": root_controllers, "v2/user.slice": slice_controllers, "v2/user.slice/session.scope": ""}
    for cgroup, enabled in controllers.items():
        (directory / cgroup).mkdir()
        (directory / cgroup / "cgroup.subtree_control").write_text(enabled)
    mount = f"/ {directory}/v2 rw shared:9 - cgroup2 cgroup2 rw"
    return describe_process(directory, "0::/user.slice/session.scope\n", mount)


@pytest.mark.parametrize(("slice_controllers", "parent"), [("cpu io pids", "v2/user.slice"), ("cpu pids", "v2")])
def test_parent_in_version_2_is_the_nearest_with_both_controllers(
    tmp_path: Path, slice_controllers: str, parent: str
) -> None:
    process = describe_version_2_session(tmp_path, "cpuset cpu io", slice_controllers)
    assert find_parents(process) == dict.fromkeys(["cpu", "io"], Cgroup(tmp_path / parent, version=2))


def test_parents_in_version_1_are_found_inside_a_container(tmp_path: Path) -> None:
    process = describe_process(
        tmp_path,
        "4:cpuset:/\n3:cpu,cpuacct:/docker/a/job\n2:blkio:/docker/a\n0::/\n",
        "/ /cgroup/cpuset rw - cgroup cgroup rw,cpuset",
        "/docker/a /cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct",
        "/docker/a /cgroup/blkio rw - cgroup cgroup rw,blkio",
    )
    expected = {"cpu": Cgroup(Path("/cgroup/cpu,cpuacct/job"), 1), "io": Cgroup(Path("/cgroup/blkio"), 1)}
    assert find_parents(process) == expected


@pytest.mark.parametrize(
    ("own_limit", "slice_limit", "cores"),
    [
        ("max 100000", "max 100000", 6),
        ("40000 100000", "max 100000", 1),
        ("400000 100000", "125000 50000", 3),
        ("1600000 100000", "", 6),
    ],
)
def test_usable_cores_follow_the_lowest_limit_in_version_2(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own_limit: str, slice_limit: str, cores: int
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(6)))
    process = describe_version_2_session(tmp_path, "cpu", "cpu")
    (tmp_path / "v2/user.slice/session.scope/cpu.max").write_text(own_limit)
    (tmp_path / "v2/user.slice/cpu.max").write_text(slice_limit)
    assert count_usable_cores(process) == cores


@pytest.mark.parametrize(
    ("own_limit", "slice_limit", "used_mib", "budget_mib"),
    [
        (4096 << 20, "max", 200, 3072),
        ("max", 4096 << 20, 2048, 1536),
        (8192 << 20, 2048 << 20, 0, 1536),
        (4096 << 20, "", 4000, 1024),
        (1024 << 20, "max", 100, 768),
    ],
)
def test_child_budget_leaves_memory_for_the_daemon_in_version_2(
    tmp_path: Path, own_limit: int | str, slice_limit: int | str, used_mib: int, budget_mib: int
) -> None:
    process = describe_version_2_session(tmp_path, "memory", "memory")
    for cgroup, limit in (("v2/user.slice/session.scope", own_limit), ("v2/user.slice", slice_limit)):
        (tmp_path / cgroup / "memory.max").write_text(f"{limit}\n")
        (tmp_path / cgroup / "memory.stat").write_text(f"anon {used_mib << 20}\nfile {1 << 30}\n")
    assert child_memory.compute_child_budget(process) == budget_mib << 20


@pytest.mark.parametrize(("limit", "budget"), [(4096 << 20, 1536 << 20), (9223372036854771712, sys.maxsize)])
def test_child_budget_in_version_1(tmp_path: Path, limit: int, budget: int) -> None:
    process = describe_process(tmp_path, "4:memory:/docker/a\n", f"/docker/a {tmp_path} rw - cgroup cgroup rw,memory")
    (tmp_path / "memory.limit_in_bytes").write_text(f"{limit}\n")
    (tmp_path / "memory.stat").write_text(f"rss 1\ntotal_rss {2048 << 20}\n")
    assert child_memory.compute_child_budget(process) == budget


@pytest.mark.parametrize(
    ("group", "score", "is_exposed"), [(0, -500, False), (0, 0, False), (1, -997, True), (0, 969, True)]
)
def test_daemon_is_exposed_by_a_group_kill_or_a_high_score(
    tmp_path: Path, group: int, score: int, is_exposed: bool
) -> None:
    process = describe_version_2_session(tmp_path, "memory", "memory")
    (tmp_path / "v2/user.slice/session.scope/memory.oom.group").write_text(f"{group}\n")
    (process / "oom_score_adj").write_text(f"{score}\n")
    assert child_memory.is_daemon_exposed(process) is is_exposed


@pytest.mark.parametrize(("budget_mib", "workers"), [(300, 1), (1536, 2), (3072, 5), (1 << 20, 8)])
def test_restore_workers_fit_the_budget(monkeypatch: pytest.MonkeyPatch, budget_mib: int, workers: int) -> None:
    monkeypatch.setattr(child_memory, "count_usable_cores", lambda: 16)
    monkeypatch.setattr(child_memory, "compute_child_budget", lambda: budget_mib << 20)
    assert child_memory.count_affordable_workers(8) == workers


def test_all_cores_are_usable_without_cgroups(tmp_path: Path) -> None:
    assert count_usable_cores(tmp_path) == len(os.sched_getaffinity(0))


def test_errors_say_what_is_missing(tmp_path: Path) -> None:
    with pytest.raises(LimitsUnavailable, match=r"`cpu` and `io` in cgroup\.subtree_control.*systemd-run"):
        find_parents(describe_version_2_session(tmp_path, "cpuset memory", "memory"))
    with pytest.raises(LimitsUnavailable, match="No mounted cgroup hierarchy has `io`"):
        find_parents(describe_process(tmp_path, "1:cpu:/\n0::/\n", "/ /cgroup/cpu rw - cgroup cgroup rw,cpu"))
    with pytest.raises(LimitsUnavailable, match="/proc is not on a block device"):
        find_disk(Path("/proc"))
