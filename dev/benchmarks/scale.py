"""Load, backup, restore and an index build with 10 and 100 million records: `python -m dev.benchmarks scale`.

`RECORDS=300000,1500000` in the environment sets other sizes. Each step starts a cluster, measures one operation, and
stops the cluster. After an interruption, the same command continues: the load where it was, any
other step from its beginning. The results so far are always printed, and are in `scale-RECORDS/scale.json`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import click

from dev.benchmarks.measure import machine_noise
from dev.benchmarks.memory_use import list_descendants, read_peak_bytes
from dev.benchmarks.records import CLASS, DATABASE, body
from dev.benchmarks.report import machine, rows_table
from quiesce import RID, AsyncClient, Client
from quiesce.client import Coordinator
from quiesce.errors import QuiesceError
from quiesce.records import update
from quiesce.rpc.conversion import to_protos
from quiesce.v1.databases_pb2 import DATABASE_STATE_ONLINE, ClassDefinition, RecordCluster, SchemaChange
from quiesce.v1.jobs_pb2 import JOB_STATE_RUNNING
from quiesce.v1.node_pb2 import SERVING_STATE_SERVING
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Fill, Operation
from quiesce_cli.terminal.child_command import QUIESCE_COMMAND
from quiesce_core.base import parent_death
from quiesce_core.base.durable_files import remove_tree, write_durably

SIZES = [int(size) for size in os.environ.get("RECORDS", "10000000,100000000").split(",")]
RECORD_BYTES = 100
CONDITIONS = (
    f"Records of {RECORD_BYTES} bytes. One node and a coordinator with TLS and default settings; a repository on the "
    "same disk. More nodes would repeat the same work on the same processors, so replication is not measured. The load "
    "sends the operations of an import, without a file. The index is unique, and its keys are in random order. Memory "
    "is the highest resident set of one process, with its program files."
)
SCATTERED_BACKUP = "backup after 0.1 % changed, scattered"
_PORT = 17_100
_COORDINATOR = f"127.0.0.1:{_PORT}"
_NODE = f"127.0.0.1:{_PORT + 1}"
_TIMEOUT_S = 600.0
_CLUSTER = 20
_BATCH_RECORDS = 10_000
_BATCHES_IN_FLIGHT = 3
_CHANGED_SHARE = 0.001
_CHANGE_BATCH_RECORDS = 1_000
_SAMPLE_INTERVAL_S = 0.2
_SAVE_INTERVAL_S = 2.0
# Each process has the first role whose text is in its command line.
_ROLES = {
    " node ": "node",
    "drill node": "node",
    " coordinator ": "coordinator",
    " worker": "worker",
    "index sorter": "worker",
    "process_pool": "worker",
}
_TEMPLATE = b'{"@class":"%s","key":1%%012d,"text":"%%s"}' % CLASS.encode()
_TEXT_BYTES = RECORD_BYTES - len(_TEMPLATE % (0, b""))
_TEXTS = [body(number)[-2 - _TEXT_BYTES : -2] for number in range(8191)]
# Odd and no multiple of 5, so that no two records get the same key.
_KEY_FACTOR = 618_033_988_749
_KEY_MODULUS = 10**12


def encode_record(number: int, salt: int = 0) -> bytes:
    """Return the body of a record. Another salt gives another text."""
    return _TEMPLATE % (number * _KEY_FACTOR % _KEY_MODULUS, _TEXTS[(number + salt) % len(_TEXTS)])


@dataclass(slots=True)
class StepResult:
    """The measurement of a step so far. `records` is the number of records that its seconds belong to."""

    done: bool = False
    records: int = 0
    seconds: float = 0.0
    # Of all processes but the benchmark itself.
    processor_seconds: float = 0.0
    peak_bytes: dict[str, int] = field(default_factory=dict)
    note: str = ""
    noise: dict[str, float] = field(default_factory=dict)


class ScaleRun:
    """The data and the results of one size, in one directory."""

    def __init__(self, directory: Path, records: int) -> None:
        self.records = records
        self._directory = directory / f"scale-{records}"
        self._path = self._directory / "scale.json"
        self._cluster = self._directory / "cluster"
        stored = json.loads(self._path.read_text())["steps"] if self._path.exists() else {}
        self.results = {name: StepResult(**fields) for name, fields in stored.items()}

    def run(self, skipped_steps: Sequence[str] = ()) -> None:
        """Run all steps that are not done."""
        self._directory.mkdir(parents=True, exist_ok=True)
        steps: dict[str, Callable[[StepResult], None]] = {
            "load": partial(self._run_with_client, self._load),
            "full backup": partial(self._back_up, options=["--full"]),
            SCATTERED_BACKUP: partial(self._back_up, change=True),
            "restore": self._restore,
            "index build": partial(self._run_with_client, self._build_index),
            "backup of the index definition": self._back_up,
            "restore with the index": self._restore,
        }
        for name, step in steps.items():
            result = self.results.setdefault(name, StepResult())
            if not result.done and name not in skipped_steps:
                click.echo(f"{self.records:,} records, {name}: ", err=True, nl=False)
                result.noise = asdict(machine_noise(self._directory))
                step(result)
                result.done = True
                result.records = self.records
                self._save()
                click.echo(f"{result.seconds:.1f} s", err=True)

    def _save(self) -> None:
        steps = {name: asdict(result) for name, result in self.results.items()}
        write_durably(self._path, json.dumps({"machine": machine(), "steps": steps}, indent=1).encode())

    # --- steps with a client

    def _run_with_client(
        self, step: Callable[[AsyncClient, StepResult], Coroutine[None, None, None]], result: StepResult
    ) -> None:
        async def run_and_save() -> None:
            async with AsyncClient(_NODE, timeout=_TIMEOUT_S) as client:
                task = asyncio.create_task(step(client, result))
                try:
                    while not (await asyncio.wait([task], timeout=_SAVE_INTERVAL_S))[0]:
                        self._save()
                    task.result()
                finally:
                    task.cancel()

        with run_cluster(self._cluster), measure_processes(result):
            asyncio.run(run_and_save())
        result.note = f"the store has {sum_bytes(self._cluster / 'node-1' / 'store') / 1e6:,.0f} MB"

    async def _load(self, client: AsyncClient, result: StepResult) -> None:
        database = await client.raw.create_database(DATABASE, importing=True, request_id="scale")
        if database.state == DATABASE_STATE_ONLINE:
            return
        if all(cluster.id != _CLUSTER for cluster in database.clusters):
            definition = ClassDefinition(name=CLASS, cluster_ids=[_CLUSTER], default_cluster_id=_CLUSTER)
            record_cluster = RecordCluster(id=_CLUSTER, name="item")
            changes = [SchemaChange(create_cluster=record_cluster), SchemaChange(create_class=definition)]
            await client.raw.alter_schema(DATABASE, changes)
        # The number of records after each write. A repeated write changes nothing.
        writes: dict[int, asyncio.Task[Any]] = {}
        for start in range(result.records, self.records, _BATCH_RECORDS):
            numbers = range(start, min(start + _BATCH_RECORDS, self.records))
            fill = Fill(cluster=_CLUSTER, kind=RECORD_KIND_DOCUMENT, positions=numbers, versions=[1] * len(numbers))
            fill.bodies.extend(map(encode_record, numbers))
            writes[numbers.stop] = asyncio.create_task(client.database(DATABASE).write([Operation(fill=fill)]))
            while len(writes) >= (1 if numbers.stop == self.records else _BATCHES_IN_FLIGHT):
                await writes.pop(oldest := min(writes))
                result.records = oldest
        await client.raw.publish_database(DATABASE)

    async def _build_index(self, client: AsyncClient, result: StepResult) -> None:
        database = client.database(DATABASE)
        await database.create_property(CLASS, "key", "LONG")
        # An interrupted run has left its index.
        for index in (await client.raw.get_definition(DATABASE)).indexes:
            await database.drop_index(index.name)
        result.seconds = result.processor_seconds = 0.0
        await database.create_index(CLASS, ["key"], unique=True)

    # --- steps that begin again

    def _back_up(self, result: StepResult, *, options: Sequence[str] = (), change: bool = False) -> None:
        with run_cluster(self._cluster):
            finish_interrupted_backup()
            if change:
                self._change_records()
            result.seconds = result.processor_seconds = 0.0
            with measure_processes(result):
                snapshot = run_command("backup", "--coordinator", _COORDINATOR, *options)["snapshot"]
        if snapshot["records"] != self.records:
            raise click.ClickException(f"the snapshot has {snapshot['records']:,} records, not {self.records:,}")
        pages = f"{snapshot['pages_uploaded']:,} of {snapshot['pages']:,} pages"
        result.note = f"{pages}, {snapshot['bytes_uploaded'] / 1e6:,.1f} MB uploaded"

    def _change_records(self) -> None:
        """Change the same records each time. After an interruption they get yet another text."""
        numbers = random.Random(1).sample(range(self.records), round(self.records * _CHANGED_SHARE))
        salt = random.randrange(1, len(_TEXTS))
        with Client(_NODE, timeout=_TIMEOUT_S) as client:
            for start in range(0, len(numbers), _CHANGE_BATCH_RECORDS):
                batch = numbers[start : start + _CHANGE_BATCH_RECORDS]
                client.database(DATABASE).write(
                    [update(RID(_CLUSTER, number), encode_record(number, salt)) for number in batch]
                )

    def _restore(self, result: StepResult) -> None:
        """Restore one node. The command reads the store back, and compares it with the snapshot."""
        restored = self._directory / "restored"
        repository = self._cluster / "repository"
        remove_tree(restored)
        result.seconds = result.processor_seconds = 0.0
        with measure_processes(result):
            run_command("restore", "latest", "--repository", str(repository), "--data", str(restored), "--nodes", "1")
        result.note = f"the store has {sum_bytes(restored) / 1e6:,.0f} MB"
        remove_tree(restored)


def run(directory: Path) -> None:
    """Run the steps that are missing, and print all results."""
    runs = [ScaleRun(directory.absolute(), records) for records in SIZES]
    # `timeout` sends SIGTERM, which works like Ctrl-C. A shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    try:
        for scale_run in runs:
            scale_run.run()
    finally:
        click.echo(f"\n{CONDITIONS}")
        for scale_run in runs:
            if rows := [_format_row(name, scale_run.results, runs[0].results) for name in _list_measured(scale_run)]:
                click.echo("\n" + rows_table(f"{scale_run.records:,} records", rows))


def _list_measured(scale_run: ScaleRun) -> list[str]:
    return [name for name, result in scale_run.results.items() if result.records]


def _format_row(name: str, results: Mapping[str, StepResult], first: Mapping[str, StepResult]) -> dict[str, object]:
    """Return the row of a step. Its growth compares its time for each record with that in the first size."""
    result = results[name]
    base = first.get(name)
    record_s = result.seconds / result.records
    return {
        "step": name,
        "seconds": result.seconds,
        "µs per record": record_s * 1e6,
        "growth": record_s * base.records / base.seconds if base and base.done else "",
        "processor µs per record": result.processor_seconds / result.records * 1e6,
        **{
            f"{role} MiB": result.peak_bytes.get(role, 0) >> 20 or ""
            for role in ("node", "coordinator", "worker", "command")
        },
        "note": result.note if result.done else f"interrupted after {result.records:,} records",
    }


def sum_bytes(directory: Path) -> int:
    """Return the size of all files below a directory."""
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def _build_command_line(*arguments: str) -> list[str]:
    """Return the command line of a `quiesce` that does not outlive this process."""
    return [sys.executable, "-I", "-S", parent_death.__file__, str(os.getpid()), *QUIESCE_COMMAND, *arguments]


def run_command(*arguments: str) -> dict[str, Any]:
    """Run a command, and return its result."""
    command = _build_command_line(*arguments, "--output", "json")
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    return next(line for line in map(json.loads, output.splitlines()) if line["type"] == "result")


@contextmanager
def run_cluster(directory: Path) -> Iterator[None]:
    """Start the cluster in a directory, and wait until it serves. Stop it at the end."""
    options = [] if (directory / "cluster.json").exists() else ["--first-port", str(_PORT), "--nodes", "1"]
    command = _build_command_line("up", "--data", str(directory), *options)
    with directory.with_suffix(".log").open("ab") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
    try:
        _wait_until_serving(process)
        yield
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(_TIMEOUT_S)


def _wait_until_serving(process: subprocess.Popen[bytes]) -> None:
    deadline_s = time.monotonic() + _TIMEOUT_S
    while time.monotonic() < deadline_s and process.poll() is None:
        # The first start creates the certificates. Only a new client uses them.
        with contextlib.suppress(QuiesceError), Client(_NODE, timeout=2) as client:
            if client.admin.status(_NODE).proto.serving == SERVING_STATE_SERVING:
                return
        time.sleep(_SAMPLE_INTERVAL_S)
    raise click.ClickException("the cluster does not serve; see cluster.log, and cluster/logs")


def finish_interrupted_backup() -> None:
    """Wait until the coordinator answers, and has no running job. It continues the job of an interrupted run."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    while time.monotonic() < deadline_s:
        with contextlib.suppress(QuiesceError), Coordinator(_COORDINATOR) as coordinator:
            running_jobs = [job for job in to_protos(coordinator.backups.list()) if job.state == JOB_STATE_RUNNING]
            if not running_jobs:
                return
            coordinator.backups.cancel(running_jobs[0].id)
        time.sleep(_SAMPLE_INTERVAL_S)
    raise click.ClickException("the coordinator does not answer, or an earlier backup does not end")


@contextmanager
def measure_processes(result: StepResult) -> Iterator[None]:
    """Add the time of the block to a result while it runs, and the processor time and memory of all child processes."""
    processor_s = {pid: _read_processor_s(pid) for pid, _ in list_descendants(os.getpid())}
    sampled_at_s = time.perf_counter()
    ended = threading.Event()

    def sample_until_ended() -> None:
        nonlocal sampled_at_s
        is_last = False
        while not is_last:
            is_last, now_s = ended.wait(_SAMPLE_INTERVAL_S), time.perf_counter()
            result.seconds = result.seconds + now_s - sampled_at_s
            sampled_at_s = now_s
            for pid, command in list_descendants(os.getpid()):
                role = next((role for text, role in _ROLES.items() if text in command), "command")
                # Another thread may save the result, so the dictionary is replaced.
                peak_bytes = max(result.peak_bytes.get(role, 0), read_peak_bytes(pid))
                result.peak_bytes = result.peak_bytes | {role: peak_bytes}
                added_s = max(0.0, _read_processor_s(pid) - processor_s.get(pid, 0.0))
                processor_s[pid] = processor_s.get(pid, 0.0) + added_s
                result.processor_seconds += added_s

    sampler = threading.Thread(target=sample_until_ended)
    sampler.start()
    try:
        yield
    finally:
        ended.set()
        sampler.join()


def _read_processor_s(pid: int) -> float:
    """Return the processor time of a process so far. 0: it has ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
