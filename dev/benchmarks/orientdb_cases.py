"""Import and export of a large graph by Quiesce and by the real OrientDB."""

import subprocess
import sys
import time
from pathlib import Path

from dev.benchmarks import graph_export
from dev.benchmarks.measure import Findings, Plan, ProgramMissing, fresh_directory
from dev.harness.cluster import Cluster
from dev.harness.orientdb.engine import OrientDbEngine
from dev.harness.orientdb.jars import EngineUnavailable, fetch_jars
from dev.harness.paths import ROOT

TIMEOUT_S = 1_200


def require_orientdb() -> str:
    """Return OrientDB's version.

    Raises:
        ProgramMissing: with what is missing.
    """
    try:
        return fetch_jars().version
    except EngineUnavailable as error:
        raise ProgramMissing(str(error)) from error


async def measure(plan: Plan, directory: Path) -> Findings:
    """Import a file into a new database, and export the database."""
    findings = Findings()
    file = _prepare_export(directory, plan.medium_records)
    systems = {"quiesce": _quiesce} | ({"orientdb": _orientdb} if "orientdb" in plan.peers else {})
    for _ in range(plan.long_rounds):
        for name, import_and_export in systems.items():
            with fresh_directory(directory) as fresh:
                import_s, export_s = import_and_export(fresh, file)
            findings.add(name, import_rate=plan.medium_records / import_s, export_rate=plan.medium_records / export_s)
    return findings


def _prepare_export(directory: Path, records: int) -> Path:
    """Return an export that both systems accept. Quiesce adds the records that OrientDB needs."""
    graph = directory / "graph.json.gz"
    complete = directory / "complete.json.gz"
    graph_export.write(graph, records)
    with fresh_directory(directory) as fresh, Cluster(fresh, stable_leader=False) as cluster:
        _command_seconds(cluster, "import", str(graph), "--database", "graph")
        _command_seconds(cluster, "export", "graph", str(complete), "--security")
    return complete


def _quiesce(directory: Path, file: Path) -> tuple[float, float]:
    with Cluster(directory, stable_leader=False) as cluster:
        return (
            _command_seconds(cluster, "import", str(file), "--database", "graph"),
            _command_seconds(cluster, "export", "graph", str(directory / "export.json.gz")),
        )


def _command_seconds(cluster: Cluster, *arguments: str) -> float:
    """Run `quiesce` as a user does, and return how long it took. The start of its process is included."""
    began = time.perf_counter()
    subprocess.run(
        [sys.executable, "-m", "quiesce_cli", *arguments, "--cluster", cluster.addresses],
        check=True, cwd=ROOT, timeout=TIMEOUT_S, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE,
    )  # fmt: skip
    return time.perf_counter() - began


def _orientdb(directory: Path, file: Path) -> tuple[float, float]:
    """Return the seconds of both. The start of Java is not included."""
    with OrientDbEngine(directory) as engine, engine.database("graph") as database:
        began = time.perf_counter()
        engine.import_file(database, file, "-preserveRids=true", timeout_s=TIMEOUT_S)
        imported = time.perf_counter()
        engine.export_file(database, directory / "export.json.gz", timeout_s=TIMEOUT_S)
        return imported - began, time.perf_counter() - imported
