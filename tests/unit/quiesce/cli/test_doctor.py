"""quiesce doctor: each check finds its mistake, and says what to do."""

from __future__ import annotations

import fcntl
import os
import re
import resource
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import click
import pytest

from quiesce import __version__
from quiesce.certificates import create_authority, issue
from quiesce.cli.commands.doctor import findings_text
from quiesce.cli.doctor import Diagnosis, DoctorCheck, Problem, Severity, cluster, host, run_checks
from quiesce.cli.doctor.cluster import CLUSTER_CHECKS, ClockOffset, ClusterView
from quiesce.cli.doctor.host import HOST_CHECKS, HostedDaemon, file_system, lock_owner, read_daemon
from quiesce.cli.main import cli
from quiesce.cli.options import DaemonCommand
from quiesce.errors import InvalidConfiguration, NoAnswer, NotAllowed, NotAuthenticated
from quiesce.text import DAY_MS
from quiesce.v1.database_pb2 import Database, IndexBuild
from quiesce.v1.node_pb2 import (
    SERVING_STATE_CATCHING_UP,
    SERVING_STATE_SERVING,
    ClusterLevel,
    DiskSpace,
    Member,
    NodeStatus,
)
from quiesce.v1.policy_pb2 import Policy, PolicyDrill, PolicySpec
from quiesce.v1.snapshot_pb2 import RepositoryStatus

NOW_MS = 1_800_000_000_000
SILENT = NoAnswer(addresses="10.0.0.2:7101", seconds=5, detail="timed out")
GIBIBYTE = 1 << 30


def status(node: int, **changed: object) -> NodeStatus:
    """Return the state of a healthy node. Node 1 is the leader of three."""
    members = [Member(node_id=other, internal_port=17101, active=True) for other in (1, 2, 3)]
    healthy: dict[str, object] = {
        "node_id": node, "leader_id": 1, "serving": SERVING_STATE_SERVING, "version": __version__, "members": members,
        "disk": DiskSpace(free_bytes=90 * GIBIBYTE, reserve_bytes=GIBIBYTE), "supported_level": 3,
        "cluster_level": ClusterLevel(level=3), "certificate_expires_ms": NOW_MS + 300 * DAY_MS,
    }  # fmt: skip
    return NodeStatus(**{**healthy, **changed})  # type: ignore[arg-type]


def view(*third: NodeStatus | NoAnswer, **changed: object) -> ClusterView:
    """Return a healthy cluster, with another state of node 3."""
    nodes = [status(1), status(2), *(third or (status(3),))]
    members = [(Member(node_id=node, address=f"10.0.0.{node}:7101"), one) for node, one in enumerate(nodes, 1)]
    healthy = ClusterView(
        now_ms=NOW_MS,
        nodes=members,
        clocks={node: ClockOffset(0, 1) for node in (1, 2, 3)},
        coordinator="10.0.0.1:7100",
        policies=[policy()],
    )
    return replace(healthy, **changed)  # type: ignore[arg-type]


def policy(**changed: object) -> Policy:
    healthy: dict[str, object] = {
        "spec": PolicySpec(name="nightly"), "next_ms": NOW_MS + 1, "last_success_ms": NOW_MS - DAY_MS,
        "last_verified_ms": NOW_MS - 7 * DAY_MS,
    }  # fmt: skip
    return Policy(**{**healthy, **changed})  # type: ignore[arg-type]


def problems(findings: Iterator[Diagnosis]) -> list[Diagnosis]:
    return [one for one in findings if one.severity is not Severity.OK]


def test_a_healthy_cluster_has_one_good_line_for_each_check() -> None:
    found = list(run_checks(CLUSTER_CHECKS, view()))
    assert [(one.check, one.severity, one.remedy) for one in found] == [
        (c.name, Severity.OK, "") for c in CLUSTER_CHECKS
    ]


FULL = DiskSpace(free_bytes=1, reserve_bytes=GIBIBYTE, full=True)
OTHERS = [Member(node_id=3, internal_port=17101, active=False)]
DUPLICATE = IndexBuild(failure="DUPLICATE_KEY", fields={"rid": "#6:0", "other": "#6:1", "key": '"a"'})
WRONG_CLUSTERS: list[tuple[str, ClusterView, str, str]] = [
    ("members", view(error=SILENT, nodes=()), "error", "The cluster does not answer: timed out"),
    ("members", view(error=NotAuthenticated(detail="expired"), nodes=()), "error", "The cluster refuses you: expired"),
    ("members", view(SILENT), "error", "Node 3 at 10.0.0.3:7101 does not answer: timed out"),
    ("members", view(status(3, serving=SERVING_STATE_CATCHING_UP)), "warning", "Node 3 does not serve"),
    ("members", view(nodes=[(Member(node_id=1), status(1, leader_id=0))]), "error", "No node is the leader"),
    (
        "ports", view(nodes=[(Member(node_id=1), status(1, members=OTHERS)), (Member(node_id=3), status(3))]),
        "error", "Node 3 answers this machine, but not node 1",
    ),
    ("ports", view(nodes=[(Member(node_id=2), status(2, leader_id=0))]), "warning", "no leader answers"),
    ("clocks", view(clocks={1: ClockOffset(2, 1), 2: ClockOffset(-9_000, 1)}), "warning", "node 2 is 9 s behind"),
    ("clocks", view(clocks={1: ClockOffset(2, 1), 2: ClockOffset(400_000, 1)}), "error", "refuse its calls"),
    ("versions", view(status(3, version="0.0.9")), "warning", "0.0.9 on node 3"),
    ("versions", view(nodes=[(Member(node_id=1), status(1, version="0.0.9"))]), "warning", "the nodes have 0.0.9"),
    ("versions", view(status(3, cluster_level=ClusterLevel(level=3, held=True), applied_index=9)), "warning", "held"),
    ("disks", view(status(3, disk=FULL)), "error", "accepts no writes"),
    ("certificates", view(status(3, certificate_expires_ms=NOW_MS + DAY_MS)), "warning", "node 3 expires"),
    ("indexes", view(databases=[Database(name="d", rebuilds={"U.name": DUPLICATE})]), "error", "#6:0 and #6:1"),
    ("indexes", view(databases=SILENT), "warning", "not checked"),
    ("coordinator", view(policies=SILENT), "error", "No coordinator answers at 10.0.0.1:7100"),
    ("coordinator", view(policies=NotAllowed(user="web", right="monitor")), "warning", "may not see"),
    ("backups", view(policies=[]), "error", "No backup is scheduled"),
    ("backups", view(policies=[policy(paused=True)]), "warning", "paused"),
    ("backups", view(policies=[policy(failures=2, last_error="disk full")]), "error", "disk full"),
    ("backups", view(policies=[policy(next_ms=NOW_MS - DAY_MS)]), "error", "is due since"),
    ("backups", view(policies=[policy(last_success_ms=0)]), "warning", "no snapshot yet"),
    ("backups", view(policies=[policy(last_verified_ms=0)]), "warning", "nightly: never"),
    ("backups", view(policies=[policy(last_verified_ms=NOW_MS - 60 * DAY_MS)]), "warning", "60 d ago"),
    ("backups", view(policies=[policy(drill=PolicyDrill(failures=1, last_error="damaged"))]), "error", "damaged"),
    ("repositories", view(repositories=SILENT), "warning", "not known"),
    ("repositories", view(repositories=[RepositoryStatus(error_reason="REPOSITORY_CHANGED")]), "error", "cannot be"),
]  # fmt: skip


@pytest.mark.parametrize(("check", "wrong", "severity", "text"), WRONG_CLUSTERS, ids=lambda one: str(one)[:40])
def test_a_check_of_the_cluster_finds_its_mistake(check: str, wrong: ClusterView, severity: str, text: str) -> None:
    found = [one for one in problems(run_checks(CLUSTER_CHECKS, wrong)) if one.check == check]
    assert [one.severity for one in found] == [severity]
    assert text in found[0].text
    assert found[0].remedy


def test_every_check_has_a_case_in_which_it_fails() -> None:
    assert {check for check, *_ in WRONG_CLUSTERS} == {check.name for check in CLUSTER_CHECKS}
    assert set(WRONG_HOSTS) == {check.name for check in HOST_CHECKS}


def test_log_time_is_compared_with_the_clocks() -> None:
    [problem] = cluster.check_clocks(view(status(3, log_time_ms=NOW_MS + 400 * DAY_MS)))
    assert "Log time is 400 d ahead" in repr(problem)
    assert not list(cluster.check_clocks(view(status(3, log_time_ms=NOW_MS - DAY_MS))))


def test_a_slow_answer_says_nothing_about_a_clock() -> None:
    late = view(clocks={1: ClockOffset(0, 1), 2: ClockOffset(3_000, 2_500), 3: ClockOffset(0, 1)})
    assert list(cluster.check_clocks(late)) == []


@pytest.fixture
def daemon(tmp_path: Path) -> HostedDaemon:
    """A node that is ready for its first start."""
    create_authority(tmp_path / "certs")
    issue(tmp_path / "certs", "node-1", tmp_path / "certs/node-1", days=90)
    return HostedDaemon(
        listen="127.0.0.1:0@0", metrics="", certificates=tmp_path / "certs/node-1", node_id=1, data=tmp_path / "data"
    )


def taken_port(daemon: HostedDaemon, _: pytest.MonkeyPatch) -> HostedDaemon:
    return replace(daemon, metrics="192.0.2.1:7201")


def unknown_host(daemon: HostedDaemon, _: pytest.MonkeyPatch) -> HostedDaemon:
    return replace(daemon, members={2: "nowhere.invalid:7101"})


def wrong_clock(daemon: HostedDaemon, patch: pytest.MonkeyPatch) -> HostedDaemon:
    patch.setattr(host, "_clock_state", lambda: 5)
    return daemon


def few_files(daemon: HostedDaemon, patch: pytest.MonkeyPatch) -> HostedDaemon:
    patch.setattr(resource, "getrlimit", lambda _: (256, 1_024))
    return daemon


def in_memory(daemon: HostedDaemon, patch: pytest.MonkeyPatch) -> HostedDaemon:
    patch.setattr(host, "file_system", lambda _: "tmpfs")
    return daemon


def of_another_node(daemon: HostedDaemon, _: pytest.MonkeyPatch) -> HostedDaemon:
    return replace(daemon, node_id=2)


def readable_key(daemon: HostedDaemon, _: pytest.MonkeyPatch) -> HostedDaemon:
    assert daemon.certificates
    (daemon.certificates / "tls.key").chmod(0o644)
    return daemon


WRONG_HOSTS: dict[str, tuple[Callable[[HostedDaemon, pytest.MonkeyPatch], HostedDaemon], str]] = {
    "host ports": (taken_port, "Node 1 cannot listen on 192.0.2.1:7201: Cannot assign requested address"),
    "host connections": (unknown_host, "The host name in nowhere.invalid:17101 is not known"),
    "host clock": (wrong_clock, "No program synchronizes the clock"),
    "host limits": (few_files, "may open only 1,024 files"),
    "host disks": (in_memory, "is in memory (tmpfs)"),
    "host certificates": (of_another_node, "belongs to node-1, and this is node 2"),
    "host permissions": (readable_key, "All users of this machine can read"),
}


@pytest.fixture(autouse=True)
def usual_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine of the tests may have no NTP, and a slow disk."""
    monkeypatch.setattr(host, "_clock_state", lambda: 0)
    monkeypatch.setattr(host, "fsync_s", lambda _: 0.001)
    monkeypatch.setattr(host, "file_system", lambda _: "ext4")
    monkeypatch.setattr(host, "default_reserve", lambda _: 0)


def found_on(*daemons: HostedDaemon) -> list[Diagnosis]:
    return problems(run_checks(HOST_CHECKS, daemons))


@pytest.mark.parametrize("check", WRONG_HOSTS)
def test_a_check_of_the_host_finds_its_mistake(
    check: str, daemon: HostedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert found_on(daemon) == []
    spoil, text = WRONG_HOSTS[check]
    found = [one for one in found_on(spoil(daemon, monkeypatch)) if one.check == check]
    assert any(text in one.text for one in found), found
    assert all(one.remedy for one in found)


def test_unsuitable_disks(daemon: HostedDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    def found() -> str:
        return " ".join(f"{one.severity}: {one.text}" for one in found_on(daemon))

    for kind, text in {"nfs4": "warning: .* on a network file system", "overlay": "error: .* in the container"}.items():
        monkeypatch.setattr(host, "file_system", lambda _, kind=kind: kind)
        assert re.search(text, found())
    monkeypatch.setattr(host, "file_system", lambda _: "ext4")
    monkeypatch.setattr(host, "fsync_s", lambda _: 0.05)
    assert "fsync on the disk" in found()
    monkeypatch.setattr(host, "fsync_s", lambda _: 0.001)
    daemon = replace(daemon, disk_reserve=1 << 60)
    assert "error: The disk of" in found()


def test_data_and_backups_on_the_same_disk(daemon: HostedDaemon, tmp_path: Path) -> None:
    places = {"default": str(tmp_path / "repository"), "offsite": "s3://bucket/shop"}
    coordinator = HostedDaemon(listen="127.0.0.1:0", metrics="", certificates=None, repositories=places)
    (found,) = found_on(daemon, coordinator)
    assert f"{tmp_path}/repository is on the same disk as {tmp_path}/data" in found.text


def test_certificates_that_others_refuse(daemon: HostedDaemon, tmp_path: Path) -> None:
    assert daemon.certificates
    issue(tmp_path / "certs", "node-1", daemon.certificates, days=10)
    assert "expires at" in found_on(daemon)[0].text
    create_authority(tmp_path / "others")
    issue(tmp_path / "others", "node-1", tmp_path / "others/node-1", days=90)
    (daemon.certificates / "ca.crt").write_bytes((tmp_path / "others/ca.crt").read_bytes())
    assert found_on(daemon)[0].severity is Severity.ERROR
    (daemon.certificates / "tls.key").write_bytes((tmp_path / "others/node-1/tls.key").read_bytes())
    assert "does not belong to" in found_on(daemon)[0].text
    (daemon.certificates / "tls.crt").unlink()
    assert "tls.crt: No such file" in found_on(daemon)[0].text


def test_a_node_that_nobody_started_yet_is_a_warning(daemon: HostedDaemon) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        (found,) = found_on(replace(daemon, join=(address,)))
    assert (found.severity, found.text) == (Severity.WARNING, f"Nothing listens at {address}.".rstrip("."))


def test_files_of_another_user(daemon: HostedDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    assert daemon.data
    daemon.data.mkdir()
    # Only root can give files away, so the check gets another owner of all files.
    monkeypatch.setattr(host, "_may", lambda path, _user, right: path.name != "tls.key")
    assert [one.text.split()[2:5] for one in found_on(daemon)] == [["cannot", "read", f"{daemon.certificates}/tls.key"]]


def test_the_right_to_a_file(tmp_path: Path) -> None:
    file, me = tmp_path / "file", os.geteuid() or 12_345
    file.touch(mode=0o400)
    os.chown(file, me, -1)
    assert host._may(file, me, 0o400)
    assert not host._may(file, me, 0o200)
    assert not host._may(file, me + 1, 0o400)


def test_a_lock_shows_who_runs(daemon: HostedDaemon) -> None:
    assert daemon.data
    daemon.data.mkdir()
    with (daemon.data / "lock").open("w") as lock:
        assert lock_owner(daemon.data / "lock") == 0
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert daemon.running_pid() == os.getpid()
        # The ports of a running node are in use.
        assert found_on(replace(daemon, metrics="192.0.2.1:7201")) == []


def test_a_check_that_hangs_or_lacks_a_right_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce.cli.doctor._CHECK_S", 0.05)
    released = threading.Event()

    def hang(_: object) -> list[Problem]:
        released.wait(10)
        return []

    def refused(_: object) -> list[Problem]:
        raise PermissionError(13, "Permission denied", "/etc/quiesce/certs")

    checks = [DoctorCheck("disks", hang, "Fine."), DoctorCheck("permissions", refused, "Fine.")]
    found = list(run_checks(checks, None))
    released.set()
    assert [one.severity for one in found] == [Severity.ERROR, Severity.WARNING]
    assert "/etc/quiesce/certs" in found[1].text


def test_the_innermost_mount_counts() -> None:
    mounts = (
        "22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n"
        "40 22 0:40 / /var/lib/my\\040data rw shared:2 master:1 - nfs4 server:/x rw\n"
    )
    assert file_system(Path("/var/lib/my data/node"), mounts) == "nfs4"
    assert file_system(Path("/var/lib/other"), mounts) == "ext4"


def test_configurations_are_read_as_the_daemons_read_them(tmp_path: Path, project_root: Path) -> None:
    found = {name: cli.get_command(click.Context(cli), name) for name in ("node", "coordinator")}
    commands = {name: one for name, one in found.items() if isinstance(one, DaemonCommand)}
    node = read_daemon(project_root / "deploy/config/node.toml", commands)
    assert (node.name, node.listens) == ("node 1", ["10.0.0.1:7101", "10.0.0.1:17101"])
    assert node.nodes == ["10.0.0.2:7101", "10.0.0.3:7101"]
    coordinator = read_daemon(project_root / "deploy/config/coordinator.toml", commands)
    assert (coordinator.node_id, coordinator.listens) == (0, ["10.0.0.1:7100"])
    (tmp_path / "node.toml").write_text('node_id = 4\ndata = "x"\nmembers = "1=10.0.0.1:7101"\n')
    with pytest.raises(InvalidConfiguration, match="node 4"):
        read_daemon(tmp_path / "node.toml", commands)
    with pytest.raises(InvalidConfiguration, match="No such file"):
        read_daemon(tmp_path / "missing.toml", commands)


def test_the_text_has_a_remedy_below_each_problem() -> None:
    found = [
        Diagnosis("clocks", Severity.OK, "Fine."),
        Diagnosis("disks", Severity.ERROR, "Full", "Free some space."),
    ]
    assert findings_text(found).splitlines() == [
        "ok       clocks            Fine.",
        "error    disks             Full.",
        "                           -> Free some space.",
    ]
