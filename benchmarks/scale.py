"""A cluster with many records, step by step: `python -m benchmarks scale`, with RECORDS=10000000 in the environment.

Each step starts the cluster, measures one operation, and stops the cluster. The results are in `scale.json`. If the
program is interrupted, the same command continues with the first step that has no result.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click

from benchmarks import graph_export
from benchmarks.graph_export import EDGES
from benchmarks.measure import machine_noise
from benchmarks.memory_use import list_descendants, resident_bytes
from benchmarks.report import rows_table, write_json
from quiesce import RID, Client
from quiesce.errors import QuiesceError
from quiesce.records import create, update
from quiesce.v1.node_pb2 import SERVING_STATE_SERVING
from quiesce_core.base.durable_files import remove_tree

RECORDS = int(os.environ.get("RECORDS", "1000000"))
DATABASE = "graph"
FIRST_PORT = 17_100
START_TIMEOUT_S = 1_800.0
_BATCH = 500
Row = dict[str, object]


class Scale:
    """The data and the results in one directory."""

    def __init__(self, directory: Path, records: int) -> None:
        self._directory = directory / f"scale-{records}"
        self._records = records
        self._results = self._directory / "scale.json"
        self._cluster = self._directory / "cluster"
        self._restored = self._directory / "restored"
        self._file = self._directory / "graph.json.gz"

    def run(self) -> None:
        """Make all steps that have no result yet, and print the table."""
        self._directory.mkdir(parents=True, exist_ok=True)
        rows: dict[str, Row] = json.loads(self._results.read_text())["steps"] if self._results.exists() else {}
        steps: dict[str, Callable[[], Row]] = {
            "write the file": self._write_file,
            "import": self._import,
            "start of three nodes": self._start,
            "full snapshot": self._snapshot,
            "snapshot after 1 % changed, one after another": lambda: self._snapshot(range(self._records // 100)),
            "snapshot after 1 % changed, in most pages": lambda: self._snapshot(range(0, self._edges, 70)),
            "export": self._export,
            "restore": self._restore,
            "start of the restored nodes": lambda: self._start(self._restored),
            "create an index on 7 of 10 records": self._create_index,
            "drop it": self._drop_index,
        }
        for name, step in steps.items():
            if name in rows:
                continue
            noise = machine_noise(self._directory)
            rows[name] = {"step": name, **step(), "loop ms": noise.spin_ms, "fsync ms": noise.fsync_ms}
            write_json(self._results, {"records": self._records, "steps": rows})
            click.echo(f"{name}: {rows[name]['seconds']:.1f} s", err=True)
        columns = ("step", "seconds", "node MiB", "others MiB", "note")
        click.echo(
            rows_table(
                f"{self._records:,} records", [{key: row.get(key, "") for key in columns} for row in rows.values()]
            )
        )

    @property
    def _edges(self) -> int:
        return self._records * 7 // 10

    # --- steps: each can be repeated after it was interrupted

    def _write_file(self) -> Row:
        with measured() as row:
            graph_export.write(self._file, self._records)
        return row | {"note": f"{self._file.stat().st_size / 1e6:,.0f} MB"}

    def _import(self) -> Row:
        with running(self._cluster), measured() as row:
            quiesce("import", str(self._file), "--database", DATABASE, "--discard-unfinished", "--cluster", nodes())
        return row

    def _start(self, directory: Path | None = None) -> Row:
        with contextlib.ExitStack() as stack:
            with measured() as row:
                stack.enter_context(running(directory or self._cluster))
            return row

    def _snapshot(self, changed: Sequence[int] = ()) -> Row:
        with running(self._cluster):
            with Client(nodes(), timeout_s=60) as client:
                for start in range(0, len(changed), _BATCH):
                    found = client.get(DATABASE, [RID(EDGES, edge) for edge in changed[start : start + _BATCH]])
                    client.write(
                        DATABASE, [update(one.rid, {**one, "since": 1 + one["since"]}) for one in found.values()]
                    )
            with measured() as row:
                said = quiesce("backup", "--coordinator", f"127.0.0.1:{FIRST_PORT}", "--output", "json")
        return row | {"note": _uploaded(said)}

    def _export(self) -> Row:
        with running(self._cluster), measured() as row:
            quiesce("export", DATABASE, str(self._directory / "export.json.gz"), "--overwrite", "--cluster", nodes())
        return row

    def _create_index(self) -> Row:
        return self._while_writing("CREATE INDEX Knows.since IF NOT EXISTS NOTUNIQUE")

    def _drop_index(self) -> Row:
        return self._while_writing("DROP INDEX Knows.since")

    def _while_writing(self, statement: str) -> Row:
        """Execute a statement while a client writes one record after the other."""
        with running(self._cluster), Client(nodes(), timeout_s=60) as client:
            before = _writes(client, lambda: time.sleep(5))
            with measured() as row:
                during = _writes(client, lambda: client.command(DATABASE, statement))
        return row | {
            "note": f"longest write {max(during):,.0f} ms, p99 {_p99(during):.0f} ms; before {_p99(before):.0f}"
        }

    def _restore(self) -> Row:
        remove_tree(self._restored)
        repository = self._cluster / "repository"
        with measured() as row:
            quiesce(
                "restore", "latest", "--repository", str(repository), "--data", str(self._restored),
                "--first-port", str(FIRST_PORT),
            )  # fmt: skip
        return row


def run(directory: Path) -> None:
    """Make the steps that are missing."""
    Scale(directory.absolute(), RECORDS).run()


def nodes() -> str:
    """Return the addresses of the nodes."""
    return ",".join(f"127.0.0.1:{FIRST_PORT + node}" for node in (1, 2, 3))


def quiesce(*arguments: str) -> str:
    """Run a command, and return its output."""
    command = [sys.executable, "-m", "quiesce_tools", *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


@contextmanager
def running(directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start the cluster in a directory, and wait until all nodes serve. Stop it at the end."""
    port = [] if (directory / "cluster.json").exists() else ["--first-port", str(FIRST_PORT)]
    command = [sys.executable, "-m", "quiesce_tools", "up", "--data", str(directory), *port]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        _wait_until_serving(process)
        yield process
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(300)


def _wait_until_serving(process: subprocess.Popen[bytes]) -> None:
    ends = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < ends:
        if process.poll() is not None:
            raise click.ClickException("the cluster ended; see the directory `logs` in its directory")
        # The first start creates the certificates. Only a new client uses them.
        with contextlib.suppress(QuiesceError), Client(nodes(), timeout_s=2) as client:
            states = {client.admin.status(address).serving for address in nodes().split(",")}
            if states == {SERVING_STATE_SERVING}:
                return
        time.sleep(0.1)
    raise click.ClickException(f"the cluster does not serve after {START_TIMEOUT_S:g} s")


@contextmanager
def measured() -> Iterator[Row]:
    """Yield a row that gets the seconds of the block, and the most memory of a node and of all other processes."""
    row: Row = {}
    most = {"node": 0, "others": 0}
    over = threading.Event()

    def look() -> None:
        while not over.wait(0.5):
            sizes = {"node": [0], "others": [0]}
            for pid, command in list_descendants(os.getpid()):
                sizes["node" if " node " in command else "others"].append(resident_bytes(pid))
            most["node"] = max(most["node"], *sizes["node"])
            most["others"] = max(most["others"], sum(sizes["others"]))

    watch = threading.Thread(target=look)
    watch.start()
    began = time.perf_counter()
    try:
        yield row
    finally:
        row["seconds"] = time.perf_counter() - began
        over.set()
        watch.join()
        row["node MiB"], row["others MiB"] = most["node"] >> 20, most["others"] >> 20


def _writes(client: Client, work: Callable[[], object]) -> list[float]:
    """Return the milliseconds of each write while `work` runs."""
    thread = threading.Thread(target=work)
    thread.start()
    taken = []
    while thread.is_alive():
        began = time.perf_counter()
        client.write(DATABASE, [create({"since": 2000}, class_name="Knows")])
        taken.append((time.perf_counter() - began) * 1e3)
        time.sleep(0.005)
    return taken


def _p99(values: list[float]) -> float:
    return sorted(values)[len(values) * 99 // 100]


def _uploaded(said: str) -> str:
    taken = next(one for one in map(json.loads, said.splitlines()) if one["type"] == "result")["snapshot"]
    return f"{taken['pages_uploaded']:,} of {taken['pages']:,} pages, {taken['bytes_uploaded'] / 1e6:,.1f} MB uploaded"
