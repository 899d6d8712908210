"""Runs the load generator of dev/benchmarks/go/load against a system."""

import json
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from dev.benchmarks.go_programs import build_load_generator
from dev.benchmarks.measure import cpu_seconds
from dev.benchmarks.records import WORDS

# `callTimeout` of the generator.
CALL_TIMEOUT_S = 10.0
_EXIT_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class Target:
    """A running system. Its first `records` records can be read; in Quiesce they are in `record_cluster`."""

    protocol: str
    leader: str
    members: Sequence[str]
    # The processes of the members come first, in the order of their addresses.
    pids: Sequence[int]
    records: int
    record_cluster: int = 0
    # The path of the CA certificate, and the token of the clients. Both are empty for a system without security.
    ca: str = ""
    token: str = ""


class Load(NamedTuple):
    """Calls with `batch` records each. `operation` is read, write, unique-write, or in Python also sql-lookup."""

    operation: str
    batch: int
    in_flight: int


class Request(NamedTuple):
    """When a request was due, in Unix seconds, and how long after that it was answered."""

    due_s: float
    latency_s: float
    succeeded: bool


def measure_rate(target: Target, load: Load, seconds: float) -> dict[str, float]:
    """Return records per second, the latencies of calls, failed calls, and processor times for each record."""
    options = [f"-batch={load.batch}", f"-in-flight={load.in_flight}", f"-duration={seconds}s"]
    command = [*_build_command(target, load.operation), *options]
    before_s = cpu_seconds(target.pids)
    ended = subprocess.run(command, stdout=subprocess.PIPE, timeout=2 * seconds + _EXIT_TIMEOUT_S, check=True)
    servers_s = cpu_seconds(target.pids) - before_s
    result = json.loads(ended.stdout)
    all_records = result["all_calls"] * load.batch
    return {
        "rate": result["calls_per_s"] * load.batch,
        "p50_ms": result["p50_ms"],
        "p99_ms": result["p99_ms"],
        "generator_us": result["processor_s"] * 1e6 / all_records,
        "servers_us": servers_s * 1e6 / all_records,
        "failed": result["failed"],
    }


@contextmanager
def send_at_rate(target: Target, operation: str, rate: float) -> Iterator[list[Request]]:
    """Send single requests at planned times during the block. The list has them after the block.

    A failed request gets the latency of a timeout, so a refusal never improves a percentile.
    """
    requests: list[Request] = []
    command = [*_build_command(target, operation), f"-rate={rate}"]
    # With a pipe, the generator would wait for this process.
    with tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output)
        try:
            yield requests
            # The end of its input stops it.
            process.communicate(timeout=_EXIT_TIMEOUT_S)
        finally:
            process.kill()
            process.wait()
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, command)
        output.seek(0)
        for due, latency, outcome in map(str.split, output):
            succeeded = json.loads(outcome)
            requests.append(Request(float(due), max(float(latency), 0 if succeeded else CALL_TIMEOUT_S), succeeded))


def _build_command(target: Target, operation: str) -> list[str]:
    return [
        str(build_load_generator()),
        f"-protocol={target.protocol}",
        f"-leader={target.leader}",
        f"-members={','.join(target.members)}",
        f"-records={target.records}",
        f"-record-cluster={target.record_cluster}",
        f"-ca={target.ca}",
        f"-token={target.token}",
        f"-operation={operation}",
        f"-words={WORDS}",
    ]
