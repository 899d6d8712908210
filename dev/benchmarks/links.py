"""Backups and restores over a limited link, beside restic. docs/benchmarks.md has the method.

Each system reaches MinIO through a proxy of its own, which limits the bandwidth and counts the bytes. So the figures
do not rest on what a system reports about itself.
"""

import base64
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random

from dev.benchmarks.measure import Findings, Plan
from dev.benchmarks.records import CLASS, DATABASE
from dev.benchmarks.restic import build_restic_command
from dev.harness.cluster import Cluster, set_variables
from dev.harness.s3_proxy import Proxy, running_proxy
from dev.harness.s3_server import S3Server, running_s3
from quiesce.records import create
from quiesce.text import clock_ms
from quiesce_core.repository.keys.keys import create_repository, generate_key

DELAY_S = 0.080
LINK_BYTES_PER_S = 12_500_000
CONNECTION_BYTES_PER_S = 5_000_000
_RANDOM_BYTES_PER_RECORD = 4_000
_RECORDS_PER_MB = 1_000_000 // _RANDOM_BYTES_PER_RECORD
_FILE_MB = 50
_TIMEOUT_S = 1_800


async def measure(plan: Plan, directory: Path) -> Findings:
    """Measure backups and restores at 100 Mbit/s, and backups over a link that limits only each connection."""
    findings = Findings()
    data_bytes = plan.fast_link_mb * 1e6

    def back_up_and_restore(system: _System) -> None:
        findings.add(system.name, backup_s=_time_call(system.back_up), restore_s=_time_call(system.restore))

    with _open_systems(plan, directory, repositories=2 * plan.long_rounds) as systems:
        for _ in range(plan.long_rounds):
            findings.add("link", transfer_s=data_bytes / LINK_BYTES_PER_S)
            for system in systems:
                system.begin_round(bytes_per_s=LINK_BYTES_PER_S)
            _run_at_once(back_up_and_restore, systems)
            findings.add("connection", transfer_s=data_bytes / CONNECTION_BYTES_PER_S)
            for system in systems:
                system.begin_round(connection_bytes_per_s=CONNECTION_BYTES_PER_S)
                findings.add(system.name, limited_backup_s=_time_call(system.back_up))
    return findings


def _run_at_once(work: Callable[[_System], None], systems: Sequence[_System]) -> None:
    pool = ThreadPoolExecutor(len(systems))
    try:
        list(pool.map(work, systems))
    finally:
        # After Ctrl-C or an error, the other threads end when their systems are closed.
        pool.shutdown(wait=False)


def _time_call(call: Callable[[], None]) -> float:
    began_s = time.perf_counter()
    call()
    return time.perf_counter() - began_s


def _generate_megabytes(data_mb: int) -> Iterator[list[bytes]]:
    """Yield the documents of all records, in groups that have one megabyte of random bytes."""
    random = Random(1)
    for _ in range(data_mb):
        texts = (base64.b64encode(random.randbytes(_RANDOM_BYTES_PER_RECORD)) for _ in range(_RECORDS_PER_MB))
        yield [b'{"@class":"%s","text":"%s"}' % (CLASS.encode(), text) for text in texts]


@contextmanager
def _open_systems(plan: Plan, directory: Path, *, repositories: int) -> Iterator[list[_System]]:
    """Yield the systems with their data. Each can begin `repositories` rounds."""
    key_file = directory / "key"
    key_file.write_text(generate_key())
    kinds: list[type[_Quiesce | _Restic]] = [_Quiesce, _Restic] if "restic" in plan.peers else [_Quiesce]
    with ExitStack() as resources:
        s3 = resources.enter_context(running_s3(directory / "s3"))
        resources.enter_context(set_variables(QUIESCE_KEY_FILE=str(key_file)))
        systems: list[_System] = []
        for kind in kinds:
            link = resources.enter_context(running_proxy(s3.endpoint))
            system = kind(directory / kind.name, s3, link, repositories)
            resources.callback(system.close)
            system.load(plan.fast_link_mb)
            systems.append(system)
        yield systems


class _System(ABC):
    """A backup program with its data and its link. Each round has an empty repository."""

    name: str

    def __init__(self, directory: Path, s3: S3Server, link: Proxy, repositories: int) -> None:
        directory.mkdir()
        self.link = link
        self._directory = directory
        self._s3 = s3
        self._prefixes = [f"{directory.name}-{number}" for number in range(repositories)]
        self._unused_prefixes = iter(self._prefixes)
        self._prefix = ""
        self._process: subprocess.Popen[bytes] | None = None

    @abstractmethod
    def load(self, data_mb: int) -> None:
        """Create the data and the repositories."""

    @abstractmethod
    def back_up(self) -> None:
        """Take a backup."""

    @abstractmethod
    def _build_restore_command(self, target: Path) -> list[str]: ...

    def begin_round(self, bytes_per_s: float = math.inf, connection_bytes_per_s: float = math.inf) -> None:
        """Change to an empty repository, behind a link with these limits."""
        shutil.rmtree(self._directory / "restored", ignore_errors=True)
        self._prefix = next(self._unused_prefixes)
        self.link.delay_s = DELAY_S
        self.link.bytes_per_s = bytes_per_s
        self.link.connection_bytes_per_s = connection_bytes_per_s

    def restore(self) -> None:
        """Restore the backup of this round into a new directory."""
        self._run_command(self._build_restore_command(self._directory / "restored"))

    def close(self) -> None:
        """End all processes."""
        if self._process is not None and self._process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)

    def _run_command(self, command: Sequence[str]) -> None:
        with tempfile.TemporaryFile() as log:
            process = self._process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
            if process.wait(_TIMEOUT_S) != 0:
                log.seek(0)
                raise RuntimeError(f"{command} ended with {process.returncode}:\n{log.read().decode()[-2000:]}")


class _Quiesce(_System):
    """One node and a coordinator."""

    name = "quiesce"
    _cluster: Cluster | None = None

    def load(self, data_mb: int) -> None:
        """Start the daemons, and write the records."""
        key = Path(os.environ["QUIESCE_KEY_FILE"]).read_text()
        addresses = {prefix: self._s3.address(prefix, self.link.endpoint) for prefix in self._prefixes}
        for address in addresses.values():
            create_repository(address, {"cluster": key}, clock_ms())
        options = {"repositories": ",".join(f"{name}={address}" for name, address in addresses.items())}
        self._cluster = Cluster(self._directory / "cluster", size=1, coordinator_options=options, stable_leader=False)
        # The default repository stays unused, but it must accept the same key.
        create_repository(str(self._cluster.repository), {"cluster": key}, clock_ms())
        self._cluster.start()
        with self._cluster.client() as client:
            client.create_database(DATABASE)
            client.database(DATABASE).create_class(CLASS)
            for bodies in _generate_megabytes(data_mb):
                client.database(DATABASE).write([create(body, class_name=CLASS) for body in bodies])

    def begin_round(self, bytes_per_s: float = math.inf, connection_bytes_per_s: float = math.inf) -> None:
        """Also restart the coordinator and the node. A daemon of the harness dies with the thread that started it."""
        assert self._cluster is not None
        self._cluster.stop()
        self._cluster.start()
        with self._cluster.backups() as backups:
            # This waits until the coordinator leads.
            backups.list()
        super().begin_round(bytes_per_s, connection_bytes_per_s)

    def back_up(self) -> None:
        """Take a backup."""
        assert self._cluster is not None
        with self._cluster.backups() as backups:
            backups.create(repository=self._prefix).wait(_TIMEOUT_S)

    def close(self) -> None:
        """End all processes."""
        super().close()
        if self._cluster is not None:
            self._cluster.kill()

    def _build_restore_command(self, target: Path) -> list[str]:
        options = ["--repository", self._s3.address(self._prefix, self.link.endpoint), "--data", str(target)]
        return [sys.executable, "-m", "quiesce_cli", "restore", "latest", *options, "--nodes", "1"]


class _Restic(_System):
    """restic, with the same records in files."""

    name = "restic"

    def load(self, data_mb: int) -> None:
        """Write the files, and create the repositories."""
        (self._directory / "data").mkdir()
        for number, bodies in enumerate(_generate_megabytes(data_mb)):
            with (self._directory / "data" / f"{number // _FILE_MB}.jsonl").open("ab") as file:
                file.writelines(body + b"\n" for body in bodies)
        for prefix in self._prefixes:
            self._run_command([*build_restic_command(self._directory, self.link.endpoint, prefix), "init"])

    def back_up(self) -> None:
        """Take a backup."""
        restic = build_restic_command(self._directory, self.link.endpoint, self._prefix)
        self._run_command([*restic, "backup", str(self._directory / "data")])

    def _build_restore_command(self, target: Path) -> list[str]:
        restic = build_restic_command(self._directory, self.link.endpoint, self._prefix)
        return [*restic, "restore", "latest", "--target", str(target)]
