"""Scenarios in which the first of two name servers stops responding.

`python -m tests.support.e2e.dead_name_server SCENARIO DIRECTORY` must run in new network and mount namespaces, because
it replaces /etc/resolv.conf, and listens on port 53.
"""

import os
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import create

_HEADER_BYTES = 12
_TYPE_A = b"\x00\x01"
# Refers to the name in the question, and gives it the address 127.0.0.1 for 60 seconds.
_ANSWER = b"\xc0\x0c" + struct.pack(">HHIH", 1, 1, 60, 4) + socket.inet_aton("127.0.0.1")


class NameServer:
    """Resolves every name to 127.0.0.1. While `is_dead` is set, it drops all queries."""

    def __init__(self, ip_address: str) -> None:
        self.ip_address = ip_address
        self.is_dead = False
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.bind((ip_address, 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            query, client = self._socket.recvfrom(4096)
            # The name ends with a zero byte, and is followed by the type and the class.
            question = query[_HEADER_BYTES : query.index(0, _HEADER_BYTES) + 5]
            answer = _ANSWER if question[-4:-2] == _TYPE_A else b""
            header = query[:2] + struct.pack(">HHHHH", 0x8180, 1, bool(answer), 0, 0)
            if not self.is_dead:
                self._socket.sendto(header + question + answer, client)


class NamedCluster(Cluster):
    """A cluster whose members know each other by host name."""

    def assign_address(self, node: int) -> str:
        return super().assign_address(node).replace("127.0.0.1", f"node-{node}.test")

    def prepare_address_options(self, node: int) -> Mapping[str, str]:
        return {"listen": super().assign_address(node), "advertise": self.members[node]}


def start_name_servers(directory: Path) -> list[NameServer]:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    servers = [NameServer("127.0.53.1"), NameServer("127.0.53.2")]
    settings = directory / "resolv.conf"
    settings.write_text("".join(f"nameserver {server.ip_address}\n" for server in servers))
    subprocess.run(["mount", "--bind", settings, "/etc/resolv.conf"], check=True)
    return servers


def write_and_back_up(cluster: Cluster) -> None:
    with cluster.client() as client:
        client.create_database("shop")
        client.database("shop").create_class("Person")
        client.database("shop").write([create({"name": "Ada"}, class_name="Person")])
    with cluster.backups(timeout_s=60) as backups:
        backups.create().wait(timeout=60)


def restart_daemons(directory: Path) -> None:
    first_server, _ = start_name_servers(directory)
    with NamedCluster(directory) as cluster:
        first_server.is_dead = True
        restarted = [cluster.nodes[1], cluster.nodes[2], cluster.coordinator]
        for daemon in restarted:
            daemon.kill()
        cluster.start()
        write_and_back_up(cluster)
        until(lambda: "DNS lookup was slow" in cluster.nodes[1].log.read_text(), 30, "the log names DNS")


def create_and_grow_cluster(directory: Path) -> None:
    first_server, _ = start_name_servers(directory)
    first_server.is_dead = True
    with NamedCluster(directory, spare=1) as cluster, cluster.client() as client:
        write_and_back_up(cluster)
        # The new node needs a state transfer.
        cluster.grow(4, client)


def reach_bucket(directory: Path) -> None:
    """No server listens at the endpoint. The command can only find that out if it waits for the lookup."""
    first_server, _ = start_name_servers(directory)
    first_server.is_dead = True
    variables = {"AWS_ENDPOINT_URL": "http://bucket.test:9", "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
    command = [sys.executable, "-m", "quiesce_cli", "snapshots", "list", "--repository", "s3://backups"]
    result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert "Connection refused" in result.stderr, result.stderr


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]))
