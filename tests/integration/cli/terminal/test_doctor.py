"""quiesce doctor: each check detects its problem and suggests a remedy."""

import asyncio
import fcntl
import os
import re
import resource
import socket
import stat
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from quiesce.errors import InvalidConfiguration
from quiesce.v1.conditions_pb2 import HealthReport
from quiesce.v1.snapshots_pb2 import KitReceiptStatus
from quiesce_cli.terminal.doctor import Diagnosis, DoctorCheck, Problem, host, run_checks
from quiesce_cli.terminal.doctor.cluster import diagnose_cluster
from quiesce_cli.terminal.doctor.command import format_findings
from quiesce_cli.terminal.doctor.host import (
    HOST_CHECKS,
    HostedDaemon,
    check_certificates,
    find_file_system_type,
    find_lock_owner_pid,
    read_daemon_config,
)
from quiesce_coordinator.health.conditions import INCOMPLETE_REPORT_KINDS, Condition, ConditionKind, Severity
from quiesce_core.server.certificates import create_authority, issue_certificate
from quiesce_core.server.server import RpcServer
from tests.support.company_certificates import Profile, create_root


def filter_problems(findings: Iterator[Diagnosis]) -> list[Diagnosis]:
    return [finding for finding in findings if finding.severity is not Severity.OK]


def test_every_check_has_a_case_in_which_it_fails() -> None:
    assert set(WRONG_HOSTS) == {check.name for check in HOST_CHECKS}


def make_report(kind: str) -> HealthReport:
    return HealthReport(conditions=[Condition(kind, "x", Severity.ERROR, "Wrong.", "Repair it.").to_message()])


@pytest.mark.parametrize("kind", [*ConditionKind, "of-a-newer-coordinator"])
def test_condition_is_shown_and_its_topic_is_not_ok(kind: str) -> None:
    findings = list(diagnose_cluster(make_report(kind)))
    [problem] = filter_problems(iter(findings))
    assert (problem.kind, problem.subject, problem.remedy) == (kind, "x", "Repair it.")
    assert [finding for finding in findings if finding.check == problem.check] == [problem]


@pytest.mark.parametrize("kind", sorted(INCOMPLETE_REPORT_KINDS))
def test_nothing_is_ok_while_the_state_is_unknown(kind: str) -> None:
    assert len(list(diagnose_cluster(make_report(kind)))) == 1


def make_locked_report(receipt: KitReceiptStatus, **min_lock_days: int) -> HealthReport:
    """Return a report with one coordinator, and one repository that is locked for 14 days."""
    report = HealthReport()
    report.coordinators.add(address="a:7100", answers=True, min_lock_days=min_lock_days)
    report.repositories.add(name="default", actual={"encrypted": True, "lock_days": 14}).kits.receipts.append(receipt)
    return report


def test_missing_lock_setting_is_named() -> None:
    # The kit is outdated, as after a move to a company's certificates. That must not hide the warning.
    own_receipt = KitReceiptStatus(has_authority=False)
    report = make_locked_report(own_receipt, default=0)
    [problem] = filter_problems(diagnose_cluster(report))
    assert "`min_lock_days.default = 14`" in problem.remedy

    has_setting = make_locked_report(own_receipt, default=14)
    lacks_repository = make_locked_report(own_receipt)
    for quiet_report in (has_setting, lacks_repository):
        assert not any(finding.check == "locks" for finding in diagnose_cluster(quiet_report))


def test_kit_is_called_up_to_date_only_if_it_is_known_to_accept_every_repository() -> None:
    def is_up_to_date(report: HealthReport) -> bool:
        return any("kit is up to date" in finding.text for finding in diagnose_cluster(report))

    report = make_locked_report(KitReceiptStatus(has_protection=True))
    assert is_up_to_date(report)
    report.MergeFrom(make_report(ConditionKind.REPOSITORY_UNUSABLE))
    assert not is_up_to_date(report)
    old_receipt = KitReceiptStatus()
    assert not is_up_to_date(make_locked_report(old_receipt))


@pytest.fixture
def daemon(tmp_path: Path) -> HostedDaemon:
    """A node that is ready for its first start."""
    create_authority(tmp_path / "certs")
    issue_certificate(tmp_path / "certs", "node-1", tmp_path / "certs/node-1", days=90)
    return HostedDaemon(
        listen="127.0.0.1:0@0", metrics="", certificates=tmp_path / "certs/node-1", node_id=1, data=tmp_path / "data"
    )


def use_occupied_port(daemon: HostedDaemon, _: pytest.MonkeyPatch) -> HostedDaemon:
    return replace(daemon, metrics="192.0.2.1:7201")


def use_unknown_host(daemon: HostedDaemon, _: pytest.MonkeyPatch) -> HostedDaemon:
    return replace(daemon, members={2: "nowhere.invalid:7101"})


def set_adjtimex_result(patch: pytest.MonkeyPatch, state: int) -> None:
    patch.setattr(host, "ctypes", Mock(CDLL=lambda _: Mock(adjtimex=lambda _: state)))


def use_unsynchronized_clock(daemon: HostedDaemon, patch: pytest.MonkeyPatch) -> HostedDaemon:
    set_adjtimex_result(patch, 5)  # TIME_ERROR in adjtimex(2)
    return daemon


def use_low_open_files_limit(daemon: HostedDaemon, patch: pytest.MonkeyPatch) -> HostedDaemon:
    patch.setattr(resource, "getrlimit", lambda _: (256, 1_024))
    # The server of the certificate check would otherwise apply this limit to the test process, irreversibly.
    patch.setattr(resource, "setrlimit", lambda *_: None)
    return daemon


def use_tmpfs(daemon: HostedDaemon, patch: pytest.MonkeyPatch) -> HostedDaemon:
    patch.setattr(host, "find_file_system_type", lambda _: "tmpfs")
    return daemon


def use_certificate_of_another_node(daemon: HostedDaemon, _: pytest.MonkeyPatch) -> HostedDaemon:
    return replace(daemon, node_id=2)


def make_key_world_readable(daemon: HostedDaemon, _: pytest.MonkeyPatch) -> HostedDaemon:
    assert daemon.certificates
    (daemon.certificates / "tls.key").chmod(0o644)
    return daemon


WRONG_HOSTS: dict[str, tuple[Callable[[HostedDaemon, pytest.MonkeyPatch], HostedDaemon], str]] = {
    "host ports": (use_occupied_port, "Node 1 cannot listen on 192.0.2.1:7201: no network interface"),
    "host connections": (use_unknown_host, "Cannot resolve the host name in nowhere.invalid:17101"),
    "host clock": (use_unsynchronized_clock, "clock is not synchronized"),
    "host limits": (use_low_open_files_limit, "may open only 1,024 files"),
    "host disks": (use_tmpfs, "is in memory (tmpfs)"),
    "host certificates": (use_certificate_of_another_node, "belongs to node-1, but this is node 2"),
    "host permissions": (make_key_world_readable, "All users of this machine can read"),
}


@pytest.fixture(autouse=True)
def usual_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a healthy host, because the test machine may have a slow disk or no NTP."""
    set_adjtimex_result(monkeypatch, 0)
    monkeypatch.setattr(host, "measure_fsync_s", lambda _: 0.001)
    monkeypatch.setattr(host, "find_file_system_type", lambda _: "ext4")
    monkeypatch.setattr(host, "compute_default_reserve_bytes", lambda _: 0)


def run_host_checks(*daemons: HostedDaemon) -> list[Diagnosis]:
    return filter_problems(run_checks(HOST_CHECKS, daemons))


@pytest.mark.extended
@pytest.mark.parametrize("check", WRONG_HOSTS)
def test_host_check_finds_its_problem(check: str, daemon: HostedDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_host_checks(daemon) == []
    spoil, text = WRONG_HOSTS[check]
    found = [one for one in run_host_checks(spoil(daemon, monkeypatch)) if one.check == check]
    assert any(text in one.text for one in found), found
    assert all(one.remedy for one in found)


def test_unsuitable_disks_are_reported(daemon: HostedDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    def found() -> str:
        return " ".join(f"{one.severity}: {one.text}" for one in run_host_checks(daemon))

    for kind, text in {"nfs4": "warning: .* on a network file system", "overlay": "error: .* in the container"}.items():
        monkeypatch.setattr(host, "find_file_system_type", lambda _, kind=kind: kind)
        assert re.search(text, found())
    monkeypatch.setattr(host, "find_file_system_type", lambda _: "ext4")
    monkeypatch.setattr(host, "measure_fsync_s", lambda _: 0.05)
    assert "An fsync in" in found()
    monkeypatch.setattr(host, "measure_fsync_s", lambda _: 0.001)
    daemon = replace(daemon, disk_reserve=1 << 60)
    assert "error: The disk for" in found()


def test_data_and_backups_on_same_disk_are_reported(daemon: HostedDaemon, tmp_path: Path) -> None:
    places = {"default": str(tmp_path / "repository"), "offsite": "s3://bucket/shop"}
    coordinator = HostedDaemon(listen="127.0.0.1:0", metrics="", certificates=None, repositories=places)
    (found,) = run_host_checks(daemon, coordinator)
    assert f"{tmp_path}/repository is on the same disk as {tmp_path}/data" in found.text


def test_invalid_certificates_are_reported(daemon: HostedDaemon, tmp_path: Path) -> None:
    assert daemon.certificates
    issue_certificate(tmp_path / "certs", "node-1", daemon.certificates, days=1)
    assert run_host_checks(daemon) == []
    last_hour = Profile(begins=timedelta(hours=-23), ends=timedelta(hours=1))
    create_root(tmp_path / "company").issue_leaf("node-1", last_hour).install(daemon.certificates)
    [warning] = run_host_checks(daemon)
    assert "tls.crt expires at" in warning.text
    assert "quiesce certs" not in warning.remedy
    create_authority(tmp_path / "others")
    issue_certificate(tmp_path / "others", "node-1", tmp_path / "others/node-1", days=90)
    (daemon.certificates / "ca.crt").write_bytes((tmp_path / "others/ca.crt").read_bytes())
    assert run_host_checks(daemon)[0].severity is Severity.ERROR
    (daemon.certificates / "tls.key").write_bytes((tmp_path / "others/node-1/tls.key").read_bytes())
    assert "does not match the key" in run_host_checks(daemon)[0].text
    (daemon.certificates / "tls.crt").unlink()
    assert "tls.crt: No such file" in run_host_checks(daemon)[0].text


def test_daemons_of_one_host_must_trust_each_other(daemon: HostedDaemon, tmp_path: Path) -> None:
    directory = create_root(tmp_path / "company").issue_leaf("coordinator").install(tmp_path / "coordinator")
    coordinator = HostedDaemon(listen="127.0.0.1:0", metrics="", certificates=directory)
    assert not list(check_certificates([coordinator]))
    texts = [problem.text for problem in check_certificates([daemon, coordinator])]
    assert "The certificate of the coordinator would be rejected by node 1" in "".join(texts)


async def test_running_peer_of_another_authority_is_reported(
    daemon: HostedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer_directory = create_root(tmp_path / "company").issue_leaf("node-2").install(tmp_path / "node-2")
    monkeypatch.setenv("QUIESCE_CERTIFICATES", str(peer_directory))
    peer = RpcServer("127.0.0.1:0")
    address = f"127.0.0.1:{await peer.start([])}"
    [problem] = await asyncio.to_thread(list, check_certificates([replace(daemon, join=(address,))]))
    await peer.stop(0)
    assert f"The certificates of node 1 and {address} do not work together" in problem.text


def test_unstarted_peer_is_a_warning(daemon: HostedDaemon) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        (found,) = run_host_checks(replace(daemon, join=(address,)))
    assert (found.severity, found.text) == (Severity.WARNING, f"Connection refused by {address}")


@pytest.mark.parametrize(
    ("key_owner", "data_mode", "missing_rights"),
    [(12_345, 0o700, []), (12_346, 0o700, ["read"]), (12_345, 0o500, ["write"])],
)
def test_files_that_the_daemon_cannot_use_are_reported(
    daemon: HostedDaemon, monkeypatch: pytest.MonkeyPatch, key_owner: int, data_mode: int, missing_rights: list[str]
) -> None:
    def stat_with_other_owner(path: Path, **options: bool) -> os.stat_result:
        """Fake the file owner, because only root can call chown."""
        fields = list(read_stat(path, **options))
        fields[stat.ST_UID] = key_owner if path.name == "tls.key" else 12_345
        return os.stat_result(fields)

    assert daemon.data
    daemon.data.mkdir(data_mode)
    read_stat = Path.stat
    monkeypatch.setattr(Path, "stat", stat_with_other_owner)
    assert [problem.text.split()[3] for problem in run_host_checks(daemon)] == missing_rights


def test_lock_file_identifies_running_process(daemon: HostedDaemon) -> None:
    assert daemon.data
    daemon.data.mkdir()
    with (daemon.data / "lock").open("w") as lock:
        assert find_lock_owner_pid(daemon.data / "lock") == 0
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert daemon.find_running_pid() == os.getpid()
        # The ports of a running node are in use.
        assert run_host_checks(replace(daemon, metrics="192.0.2.1:7201")) == []


def test_hanging_or_denied_check_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_cli.terminal.doctor.CHECK_TIMEOUT_S", 0.05)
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


def test_file_system_type_is_that_of_innermost_mount() -> None:
    mounts = (
        "22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n"
        "40 22 0:40 / /var/lib/my\\040data rw shared:2 master:1 - nfs4 server:/x rw\n"
    )
    assert find_file_system_type(Path("/var/lib/my data/node"), mounts) == "nfs4"
    assert find_file_system_type(Path("/var/lib/other"), mounts) == "ext4"


def test_configurations_are_read_as_the_daemons_read_them(tmp_path: Path, project_root: Path) -> None:
    node = read_daemon_config(project_root / "deploy/config/node.toml")
    assert (node.name, node.listen_addresses) == ("node 1", ["10.0.0.1:7101", "10.0.0.1:17101"])
    assert node.peer_addresses == ["10.0.0.2:7101", "10.0.0.3:7101"]
    coordinator = read_daemon_config(project_root / "deploy/config/coordinator.toml")
    assert (coordinator.node_id, coordinator.listen_addresses) == (0, ["10.0.0.1:7100"])
    (tmp_path / "node.toml").write_text('node_id = 4\ndata = "x"\nmembers = "1=10.0.0.1:7101"\n')
    with pytest.raises(InvalidConfiguration, match="node 4"):
        read_daemon_config(tmp_path / "node.toml")
    with pytest.raises(InvalidConfiguration, match="No such file"):
        read_daemon_config(tmp_path / "missing.toml")


def test_the_text_has_a_remedy_below_each_problem() -> None:
    found = [
        Diagnosis("clocks", Severity.OK, "Fine."),
        Diagnosis("disks", Severity.ERROR, "Full", "Free some space."),
    ]
    assert format_findings(found).splitlines() == [
        "ok       clocks            Fine.",
        "error    disks             Full.",
        "                           -> Free some space.",
    ]
