"""Reads and writes per second of Quiesce, etcd and an empty grpcio server, all from the same load generator."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import grpc

from dev.benchmarks.load import Load, Target, measure_rate
from dev.benchmarks.measure import Findings, Plan, fresh_directory
from dev.benchmarks.profile import profiled
from dev.benchmarks.records import INDEXED_CLASS
from dev.benchmarks.systems import BATCH, BATCHES_IN_FLIGHT, TIMEOUT_S, EtcdSystem, QuiesceSystem
from dev.harness.cluster import free_ports
from dev.harness.paths import ROOT

IN_FLIGHT = 128
# Reads come first, because writes leave compactions behind.
LOADS = {
    "single reads": Load("read", 1, IN_FLIGHT),
    "batch reads": Load("read", BATCH, BATCHES_IN_FLIGHT),
    "single writes": Load("write", 1, IN_FLIGHT),
    "batch writes": Load("write", BATCH, BATCHES_IN_FLIGHT),
    "unique writes": Load("unique-write", BATCH, BATCHES_IN_FLIGHT),
}


async def measure(plan: Plan, directory: Path) -> Findings:
    """Each round starts new servers, one system after the other. So the rounds are independent."""
    findings = Findings()
    records = range(plan.small_records)
    for _ in range(plan.rounds):
        with fresh_directory(directory) as fresh:
            async with QuiesceSystem(fresh / "quiesce") as quiesce:
                await quiesce.fill(records)
                await quiesce.create_unique_index(INDEXED_CLASS)
                for name, load in LOADS.items():
                    profile = plan.profiles and plan.profiles / f"{name.replace(' ', '-')}.profile"
                    with profiled(quiesce.leader_pid(), profile):
                        findings.add(f"quiesce {name}", **measure_rate(quiesce.build_target(), load, plan.load_s))
            _measure_empty_server(plan, findings)
            if "etcd" in plan.peers:
                async with EtcdSystem(fresh / "etcd") as etcd:
                    await etcd.fill(records)
                    for name, load in LOADS.items():
                        findings.add(f"etcd {name}", **measure_rate(etcd.build_target(), load, plan.load_s))
    return findings


def _measure_empty_server(plan: Plan, findings: Findings) -> None:
    [port] = free_ports(1)
    address = f"127.0.0.1:{port}"
    with subprocess.Popen([sys.executable, "-m", "dev.benchmarks.empty_server", str(port)], cwd=ROOT) as server:
        try:
            with grpc.insecure_channel(address) as channel:
                grpc.channel_ready_future(channel).result(TIMEOUT_S)
            target = Target("quiesce", address, [address], [server.pid], plan.small_records)
            for name in ("single reads", "single writes"):
                findings.add(f"grpcio {name}", **measure_rate(target, LOADS[name], plan.load_s))
        finally:
            server.kill()
