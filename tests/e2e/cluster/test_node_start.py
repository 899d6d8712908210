"""A node daemon that cannot start reports a typed error with the matching exit code, and writes nothing."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cluster import free_ports
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.errors import (
    AddressInUse,
    DamagedLog,
    DirectoryInUse,
    DirectoryNotEmpty,
    InvalidConfiguration,
    PeersUnreachable,
)


class Starter:
    """Starts `quiesce node` in a two-member cluster whose other member never runs, or with `alone` as a single node."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        ports = free_ports(2)
        self.port = ports[0]
        self.data = directory / "data"
        self.members = {node: f"127.0.0.1:{port}" for node, port in enumerate(ports, 1)}
        self.daemons: list[Daemon] = []

    def __call__(
        self, *arguments: str, node_id: int = 1, data: Path | None = None, new: bool = True, alone: bool = False
    ) -> Daemon:
        members = [f"{node}={address}" for node, address in self.members.items() if not alone or node == node_id]
        identity = [f"--members={','.join(members)}", "--cluster-name=x"] if new else []
        place = [f"--node-id={node_id}", f"--data={data or self.data}", f"--listen=127.0.0.1:{self.port}"]
        daemon = Daemon(["node", *place, *identity, *arguments], self._directory / f"{len(self.daemons)}.log")
        self.daemons.append(daemon)
        daemon.start()
        return daemon


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Starter]:
    starter = Starter(tmp_path)
    yield starter
    for daemon in starter.daemons:
        daemon.kill()


def test_a_port_in_use_is_found_before_anything_is_written(start):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", start.port))
        taken.listen()
        daemon = start()
        assert daemon.wait_for_failure() is AddressInUse
    assert f"Cannot listen on 127.0.0.1:{start.port}" in daemon.tail()
    assert not start.data.exists()


@pytest.mark.parametrize(
    ("arguments", "new", "words"),
    [
        (["--election-timeout=3ms"], True, "election_timeout"),
        (["--config=/nowhere/node.toml"], True, "/nowhere/node.toml"),
        ([], False, "members: this setting is required"),
    ],
)
def test_a_wrong_configuration_names_the_key(start, arguments, new, words):
    daemon = start(*arguments, new=new)
    assert daemon.wait_for_failure() is InvalidConfiguration
    assert words in daemon.tail()
    assert not start.data.exists()


def test_variable_of_a_removed_setting_is_reported_but_does_not_stop_the_node(start, monkeypatch):
    # The Helm values in an old recovery kit may set it.
    monkeypatch.setenv("QUIESCE_NODE_ELECTION_TICKS", "80")
    monkeypatch.setenv("QUIESCE_NODE_REQUIRE_LEADER_WITHIN", "1ms")
    daemon = start()
    assert daemon.wait_for_failure() is PeersUnreachable
    assert "QUIESCE_NODE_ELECTION_TICKS" in daemon.log.read_text()
    assert "QUIESCE_NODE_REQUIRE_LEADER_WITHIN" not in daemon.log.read_text()


def test_node_exits_when_peers_are_unreachable(start):
    daemon = start("--require-leader-within=1s")
    assert daemon.wait_for_failure() is PeersUnreachable
    assert "Start the other nodes" in daemon.tail()
    assert "Traceback" not in daemon.log.read_text()


def test_data_directory_is_locked_and_keeps_its_identity(start, tmp_path):
    first = start()
    until(lambda: "listening" in first.tail(), 20, "the first daemon listens")
    second = start(f"--listen=127.0.0.1:{free_ports(3)[2]}")
    assert second.wait_for_failure() is DirectoryInUse
    assert str(start.data) in second.tail()
    assert first.stop() == 0

    other = start(node_id=2)
    assert other.wait_for_failure() is InvalidConfiguration
    assert "belongs to node 1" in other.tail()
    other = start("--cluster-name=y")
    assert other.wait_for_failure() is InvalidConfiguration
    assert "belongs to cluster x" in other.tail()
    assert start(new=False, data=tmp_path / "data").running


def test_foreign_directory_is_not_modified(start):
    start.data.mkdir()
    (start.data / "photo.jpg").write_bytes(b"x")
    daemon = start()
    assert daemon.wait_for_failure() is DirectoryNotEmpty
    assert sorted(entry.name for entry in start.data.iterdir()) == ["photo.jpg"]


def test_systemd_is_notified_of_start_progress_and_stop(start, tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(20)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        # The socket holds only ten messages, so they must be rare.
        monkeypatch.setenv("WATCHDOG_USEC", "1500000")
        daemon = start(alone=True)
        assert [systemd.recv(99) for _ in range(3)] == [b"READY=1", *[b"WATCHDOG=1"] * 2]
        # Its threads stop, and no timer goes on without them.
        assert daemon.stop() == 0
        systemd.settimeout(0)
        assert b"STOPPING=1" in iter(lambda: systemd.recv(99), b"")


def test_damaged_log_is_reported(start):
    daemon = start(alone=True)
    until(lambda: "initial members recorded" in daemon.tail(), 20, "the node has elected itself")
    daemon.kill()
    log = next((start.data / "raft").glob("*.log"))
    # The node would skip damage that spares its latest term and vote.
    log.write_bytes(bytes(byte ^ 0xFF for byte in log.read_bytes()))
    daemon = start(alone=True)
    assert daemon.wait_for_failure() is DamagedLog
    assert str(log) in daemon.tail()
