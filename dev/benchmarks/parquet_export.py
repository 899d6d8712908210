"""The export to Parquet beside the export to JSON, from the cluster and from a snapshot: time and memory."""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from dev.benchmarks import records as sample
from dev.harness.cluster import Cluster
from dev.harness.paths import ROOT
from quiesce import records
from quiesce.limits import MEBIBYTE

RECORDS = 1_000_000
ROUNDS = 3
MAX_RATIO = 3
MAX_PEAK_MIB = 450
_BATCH_RECORDS = 2_000
_PROPERTIES = {"number": "LONG", "price": "DECIMAL", "sold": "DATETIME", "buyer": "LINK", "text": "STRING"}


def run(directory: Path, *, count: int = RECORDS, rounds: int = ROUNDS) -> None:
    """Measure, and print the medians of the rounds."""
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory) as scratch, Cluster(Path(scratch) / "cluster") as cluster:
        _fill_database(cluster, count)
        _measure_command("backup", "--coordinator", cluster.coordinator_address)
        sources = {
            "cluster": ("--cluster", cluster.addresses),
            "snapshot": ("--snapshot", "latest", "--repository", str(cluster.repository.absolute())),
        }
        print(f"{count:,} records of {sample.RECORD_BYTES} bytes. Goal: {MAX_RATIO} times JSON, {MAX_PEAK_MIB} MiB.")
        for source, options in sources.items():
            runs: dict[str, list[tuple[float, float, float]]] = {"json": [], "parquet": []}
            for _ in range(rounds):
                for name, results in runs.items():
                    arguments = (str(Path(scratch, name).absolute()), "--format", name, "--overwrite", *options)
                    results.append(_measure_command("export", sample.DATABASE, *arguments))
            medians = {name: [*map(statistics.median, zip(*results, strict=True))] for name, results in runs.items()}
            for name, (seconds, cpu_s, _) in medians.items():
                peak_mib = max(peak for _, _, peak in runs[name])
                print(
                    f"{source} to {name}: {seconds:.1f} s ({seconds / medians['json'][0]:.2f} times JSON), "
                    f"{cpu_s:.1f} s of processor ({cpu_s / medians['json'][1]:.2f} times), at most {peak_mib:.0f} MiB",
                    flush=True,
                )


def _fill_database(cluster: Cluster, count: int) -> None:
    with cluster.client() as client:
        client.create_database(sample.DATABASE)
        client.database(sample.DATABASE).command(f"CREATE CLASS {sample.CLASS}")
        for name, property_type in _PROPERTIES.items():
            client.database(sample.DATABASE).command(f"CREATE PROPERTY {sample.CLASS}.{name} {property_type}")
        for first in range(0, count, _BATCH_RECORDS):
            bodies = map(_build_body, range(first, min(first + _BATCH_RECORDS, count)))
            client.database(sample.DATABASE).write([records.create(body, class_name=sample.CLASS) for body in bodies])


def _build_body(number: int) -> bytes:
    """Return the usual record, with typed fields and one without a property in place of the end of its text."""
    fields = b'","price":%d.99,"sold":%d,"buyer":"#4:%d","note":"n%d",' % (
        number % 977, 1_700_000_000_000 + number * 7919, number % 50_021, number % 13,
    )  # fmt: skip
    end = fields + b'"@fieldTypes":"number=l,price=c,sold=t,buyer=x"}'
    return sample.body(number)[: -len(end)] + end


def _measure_command(*arguments: str) -> tuple[float, float, float]:
    """Run `quiesce`, and return its seconds, its seconds of processor time, and its peak memory in MiB."""
    began_s = time.perf_counter()
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen([sys.executable, "-m", "quiesce_cli", *arguments], cwd=ROOT, stdout=log, stderr=log)
        _, status, usage = os.wait4(process.pid, 0)
        if status:
            log.seek(0)
            raise RuntimeError(f"quiesce {arguments[0]} failed: {log.read()}")
    return time.perf_counter() - began_s, usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / MEBIBYTE
