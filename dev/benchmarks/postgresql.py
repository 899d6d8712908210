"""PostgreSQL with pgBackRest: a primary, and a standby from which backups are taken.

Settings are the defaults, fsync included, with these exceptions: pgBackRest runs one process for each core, compresses
with lz4, makes block-incremental backups, and does not wait for the next scheduled checkpoint (`start-fast`).
"""

import asyncio
import getpass
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Self

from dev.benchmarks.measure import Backup, ProgramMissing
from dev.benchmarks.records import TEXTS, body
from dev.harness.cluster import free_ports
from dev.harness.waiting import until

INSTALL = "apt-get install postgresql pgbackrest (and, if it starts by itself: systemctl disable --now postgresql)"
TIMEOUT_S = 600
_PROCESSES = os.cpu_count() or 1
# PostgreSQL refuses to run as root. Debian's package creates this user.
USER = "postgres" if os.geteuid() == 0 else getpass.getuser()


def require_postgresql() -> str:
    """Return the versions of both programs, and the number of pgBackRest's processes.

    Raises:
        ProgramMissing: with the command that installs them.
    """
    try:
        server = subprocess.run([_program("postgres"), "--version"], capture_output=True, text=True, check=True).stdout
        version = _read_pgbackrest_version()
    except FileNotFoundError as error:
        raise ProgramMissing(f"PostgreSQL or pgBackRest is not installed; install them with: {INSTALL}") from error
    remark = " (its block-incremental backups are a beta)" if _are_blocks_beta() else ""
    return f"{server.split()[2]} with pgBackRest {version} and `process-max={_PROCESSES}`{remark}"


def _read_pgbackrest_version() -> str:
    return subprocess.run(["pgbackrest", "version"], capture_output=True, text=True, check=True).stdout.split()[1]


def _are_blocks_beta() -> bool:
    return [int(part) for part in _read_pgbackrest_version().split(".")[:2]] < [2, 46]


def _program(name: str) -> str:
    """Return the path of a server program. Debian has them outside PATH, in a directory for each version."""
    installed = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), key=lambda path: float(path.parts[4]))
    return shutil.which(name) or (str(installed[-1]) if installed else name)


def _encode_rows(bodies: Iterable[tuple[int, bytes]]) -> bytes:
    return b"".join(b"%d\t%s\n" % row for row in bodies)


class PostgresSystem:
    """The table `item` has the same records as the other systems. It starts with `preloaded_records` of them."""

    def __init__(self, directory: Path, preloaded_records: int = 0) -> None:
        self._preloaded_records = preloaded_records
        self._directory = directory
        self._ports = free_ports(3)
        self._running: list[Path] = []
        # The path of a Unix socket has a limit of about 100 characters.
        self._temporary = tempfile.TemporaryDirectory(prefix="quiesce-pg-")
        self._sockets = Path(self._temporary.name)

    async def __aenter__(self) -> Self:
        try:
            await asyncio.to_thread(self._open)
        except BaseException:
            await asyncio.to_thread(self._close)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await asyncio.to_thread(self._close)

    async def fill(self, numbers: range) -> None:
        """Write these records."""
        rows = _encode_rows((number, body(number)) for number in numbers)
        await asyncio.to_thread(self._run, *self._psql("COPY item FROM STDIN"), given=rows)
        # Otherwise autovacuum would rewrite all blocks later, and an incremental backup would copy them.
        await asyncio.to_thread(self._run, *self._psql("VACUUM (FREEZE, ANALYZE) item"))

    async def change(self, bodies: Mapping[int, bytes]) -> None:
        """Give records new bodies, by their numbers."""
        change = (
            "CREATE TEMPORARY TABLE new (LIKE item); COPY new FROM STDIN; "
            "UPDATE item SET body = new.body FROM new WHERE item.number = new.number"
        )
        await asyncio.to_thread(self._run, *self._psql(change), given=_encode_rows(bodies.items()))

    async def create_unique_index(self) -> None:
        """Index the same field of the body as Quiesce does."""
        index = "CREATE UNIQUE INDEX ON item (((body::json ->> 'number')::bigint))"
        await asyncio.to_thread(self._run, *self._psql(index))

    async def back_up(self, *, full: bool) -> Backup:
        """Take a backup from the standby. Its bytes do not include the archived WAL."""
        began_s = time.time()
        await asyncio.to_thread(self._pgbackrest, "backup", "--type=full" if full else "--type=incr")
        seconds = time.time() - began_s
        backup = json.loads(await asyncio.to_thread(self._pgbackrest, "info", "--output=json"))[0]["backup"][-1]
        return Backup(backup["label"], began_s, seconds, backup["info"]["repository"]["delta"])

    async def restore(self, backup: Backup, number: int) -> float:
        """Restore a backup into a new primary, read a record from it, and return the seconds until then."""
        return await asyncio.to_thread(self._restore, backup.name, number)

    def _open(self) -> None:
        self._directory.mkdir(parents=True)
        self._configuration = self._directory / "pgbackrest.conf"
        primary = self._directory / "primary"
        standby = self._directory / "standby"
        beta = "beta=y\n" if _are_blocks_beta() else ""
        self._configuration.write_text(
            "[global]\nbackup-standby=y\nstart-fast=y\ncompress-type=lz4\nlog-level-console=warn\nlog-level-file=off\n"
            f"process-max={_PROCESSES}\nrepo1-bundle=y\nrepo1-block=y\n{beta}"
            f"repo1-path={self._directory}/repository\nlock-path={self._directory}/lock\n"
            f"spool-path={self._directory}/spool\n[bench]\n"
            + "".join(
                f"pg{number}-path={path}\npg{number}-port={port}\npg{number}-socket-path={self._sockets}\n"
                for number, path, port in ((1, primary, self._ports[0]), (2, standby, self._ports[1]))
            )
        )
        for path in (self._directory, self._sockets):
            shutil.chown(path, USER)
        self._run(_program("initdb"), "--auth=trust", "--encoding=UTF8", f"--username={USER}", "-D", primary)
        archive = f"pgbackrest --config={self._configuration} --stanza=bench archive-push %p"
        with (primary / "postgresql.conf").open("a") as file:
            file.write(f"archive_mode = on\narchive_command = '{archive}'\nlisten_addresses = ''\n")
            file.write(f"unix_socket_directories = '{self._sockets}'\n")
        self._create_table(primary)
        self._start(primary, self._ports[0])
        self._pgbackrest("stanza-create")
        source: list[str | Path] = ["-h", self._sockets, "-p", str(self._ports[0])]
        self._run(_program("pg_basebackup"), *source, "--checkpoint=fast", "--write-recovery-conf", "-D", standby)
        self._start(standby, self._ports[1])

    def _create_table(self, primary: Path) -> None:
        """Create the table and preload it, which writes no WAL because archiving and replication are still off."""
        self._start(primary, self._ports[0], "-c wal_level=minimal -c max_wal_senders=0 -c archive_mode=off")
        # Autovacuum would rewrite the preloaded table during the measurements.
        options = "WITH (autovacuum_enabled = false)" if self._preloaded_records else ""
        last = self._preloaded_records - 1
        statements = (
            "CREATE TEMPORARY TABLE sample (number bigint, body text); COPY sample FROM STDIN; "  # noqa: S608
            f"CREATE TABLE item (number bigint, body text NOT NULL) {options}; "
            f"INSERT INTO item SELECT start + number, body FROM generate_series(0, {last}, {TEXTS}) start, "
            # OFFSET keeps the planner from looping the other way round, which would put equal bodies side by side.
            f"LATERAL (SELECT * FROM sample WHERE start + number <= {last} OFFSET 0) copy; "
            "ALTER TABLE item ADD PRIMARY KEY (number)"
        )
        self._run(*self._psql(statements), given=_encode_rows((number, body(number)) for number in range(TEXTS)))
        self._stop(primary)

    def _restore(self, backup: str, number: int) -> float:
        began = time.perf_counter()
        restored = self._directory / f"restored-{backup}"
        self._pgbackrest(
            "restore", f"--set={backup}", f"--pg1-path={restored}", "--type=immediate", "--target-action=promote"
        )
        self._start(restored, self._ports[2], "-c archive_mode=off")
        query = f"SELECT length(body) FROM item WHERE number = {number} AND NOT pg_is_in_recovery()"  # noqa: S608
        until(lambda: self._run(*self._psql(query, self._ports[2])).strip() == b"300", TIMEOUT_S, "PostgreSQL serves")
        seconds = time.perf_counter() - began
        self._stop(restored)
        shutil.rmtree(restored)
        return seconds

    def _start(self, data: Path, port: int, options: str = "") -> None:
        self._running.append(data)
        self._run(_program("pg_ctl"), "start", "-w", "-D", data, "-l", f"{data}.log", "-o", f"-p {port} {options}")

    def _stop(self, data: Path) -> None:
        self._running.remove(data)
        self._run(_program("pg_ctl"), "stop", "-w", "-m", "fast", "-D", data)

    def _close(self) -> None:
        for data in reversed(self._running.copy()):
            self._stop(data)

    def _psql(self, statement: str, port: int | None = None) -> list[str | Path]:
        address: list[str | Path] = ["-h", self._sockets, "-p", str(port or self._ports[0])]
        return ["psql", "--no-psqlrc", "--tuples-only", "--no-align", *address, "-d", "postgres", "-c", statement]

    def _pgbackrest(self, command: str, *options: str) -> bytes:
        return self._run("pgbackrest", f"--config={self._configuration}", "--stanza=bench", *options, command)

    def _run(self, *command: str | Path, given: bytes = b"") -> bytes:
        # A server that pg_ctl starts keeps its standard output open, so a pipe would not end.
        with tempfile.TemporaryFile() as output:
            ended = subprocess.run(
                command, input=given, stdout=output, stderr=subprocess.STDOUT, timeout=TIMEOUT_S, check=False,
                cwd=self._directory, user=USER if os.geteuid() == 0 else None,
                group=USER if os.geteuid() == 0 else None, extra_groups=[] if os.geteuid() == 0 else None,
            )  # fmt: skip
            output.seek(0)
            said = output.read()
        if ended.returncode:
            raise RuntimeError(f"{' '.join(map(str, command))}: {said.decode(errors='replace')}")
        return said
