"""Import and export of a large graph by Quiesce and by the real OrientDB."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks import graph_export
from benchmarks.measure import PeerMissing
from tests.interop.engine import OrientDbEngine
from tests.interop.jars import EngineUnavailable, fetch_jars
from tests.scenarios.cluster import Cluster

ROOT = Path(__file__).resolve().parent.parent
# Three of ten are vertices, the others are edges.
RECORDS = 1_000_000
TIMEOUT_S = 1_200


def require_orientdb() -> str:
    """Return OrientDB's version.

    Raises:
        PeerMissing: with what is missing.
    """
    try:
        return fetch_jars().version
    except EngineUnavailable as error:
        raise PeerMissing(str(error)) from error


async def import_and_export(name: str, directory: Path, profile: Path | None = None) -> dict[str, float]:
    """Import a file into a new database, and export the database."""
    measured = _quiesce if name == "quiesce" else _orientdb
    imported, exported = await asyncio.to_thread(measured, directory, _prepared(directory.parent))
    return {"import_us_each": imported * 1e6 / RECORDS, "export_us_each": exported * 1e6 / RECORDS}


def _prepared(folder: Path) -> Path:
    """Return an export that both systems accept. Quiesce makes it once, with the records that OrientDB needs."""
    file = folder / f"graph-{RECORDS}.json.gz"
    if not file.exists():
        graph, complete = file.with_name("graph.json.gz"), file.with_name("complete.json.gz")
        graph_export.write(graph, RECORDS)
        with tempfile.TemporaryDirectory(dir=folder) as scratch, Cluster(Path(scratch)) as cluster:
            _command_seconds(cluster, "import", str(graph), "--database", "graph")
            _command_seconds(cluster, "export", "graph", str(complete), "--security")
        graph.unlink()
        complete.rename(file)
    return file


def _quiesce(directory: Path, file: Path) -> tuple[float, float]:
    with Cluster(directory) as cluster:
        return (
            _command_seconds(cluster, "import", str(file), "--database", "graph"),
            _command_seconds(cluster, "export", "graph", str(directory / "export.json.gz")),
        )


def _command_seconds(cluster: Cluster, *arguments: str) -> float:
    """Run `quiesce` as a user does, and return how long it took. The start of its process is included."""
    began = time.perf_counter()
    subprocess.run(
        [sys.executable, "-m", "quiesce_tools", *arguments, "--cluster", cluster.addresses],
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
