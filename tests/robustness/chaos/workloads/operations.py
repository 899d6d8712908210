"""An operator who changes a graph and a schema, undoes a statement, imports and recovers, while faults happen.

Any command may fail. The workload has no model: it gives the archive and the standby each kind of change, also
unfinished ones, and their checks compare the results.
"""

import asyncio
import json
import shlex
from collections.abc import Iterator
from pathlib import Path

from dev.harness.cli import quiesce, user_environment
from quiesce import AsyncClient
from quiesce.text import clock_ms, format_exact_time
from quiesce_core.schema.system import SYSTEM
from tests.robustness.chaos.backup_site import ARCHIVE_REPOSITORY, COORDINATOR
from tests.robustness.chaos.workload_context import WorkloadContext

_DATABASE = "operated"
# Enough for an index that is built in steps.
_RECORDS = 2_500
_PAUSE_S = 1.0
_GRAPH = """
CREATE VERTEX V SET round = {n}, name = 'a'; CREATE VERTEX V SET round = {n}, name = 'b';
CREATE EDGE E FROM (SELECT FROM V WHERE round = {n}) TO (SELECT FROM V WHERE round = {n});
DELETE VERTEX V WHERE round = {n} AND name = 'b'
"""
_SCHEMA = """
CREATE CLASS Draft{n}; INSERT INTO Draft{n} SET a = 1; DROP CLASS Draft{n};
CREATE INDEX numbers{n} ON Item (number) {kind}; DROP INDEX numbers{earlier} IF EXISTS
"""
_KINDS = ("graph change", "schema change", "undo", "import", "recover class", "recover database")


class OperatorWorkload:
    """Runs commands in `directory`, in rounds."""

    def __init__(self, world: WorkloadContext, directory: Path) -> None:
        self._world = world
        self._directory = directory
        self._output = ""

    async def prepare(self, client: AsyncClient) -> None:
        await client.create_database(_DATABASE)
        for statement in ("CREATE CLASS Item", "CREATE PROPERTY Item.number INTEGER"):
            await client.database(_DATABASE).command(statement)
        items = [{"number": number} for number in range(_RECORDS)]
        await client.database(_DATABASE).command("INSERT INTO Item CONTENT :items", {"items": items})

    async def operate(self, faults: asyncio.Task[None]) -> None:
        """Work until the faults have ended. Then drop what failed imports have left, which no client can read."""
        recorder = self._world.recorder
        async for number in self._world.turns(self._world.random("operator"), _PAUSE_S):
            for kind, command in self._list_commands(number):
                if faults.done():
                    break
                await self._run(kind, command)
            if faults.done():
                break
        async with AsyncClient(self._world.addresses, timeout=60) as client:
            visible = {database.name for database in await client.raw.list_databases()}
            for name in {database.name for database in await client.raw.list_databases(all=True)} - visible - {SYSTEM}:
                recorder.note(f"operator: database {name} is unfinished")
                await self._run("drop", f"databases drop {name} --yes")

    def list_shortcomings(self) -> list[str]:
        counts = self._world.recorder.counts
        return [f"no {kind} has succeeded during the faults" for kind in _KINDS if not counts[kind, "ok"]]

    def _list_commands(self, n: int) -> Iterator[tuple[str, str]]:
        console = f"console --database {_DATABASE} --yes -c"
        source = f"--repository {ARCHIVE_REPOSITORY}"
        since = format_exact_time(clock_ms())
        index_kind = ("UNIQUE", "DICTIONARY", "NOTUNIQUE")[n % 3]
        yield "graph change", f'{console} "{_GRAPH.format(n=n)}"'
        yield "update", f"{console} 'UPDATE Item SET round = {n} WHERE number < 700'"
        yield "export", f"export {_DATABASE} export{n}.json.gz"
        yield "import", f"import export{n}.json.gz --database imported{n}"
        yield "history", f"history --database {_DATABASE} {source} --since '{since}' --min-records 700 --output json"
        if self._output and (statements := json.loads(self._output.splitlines()[-1])["statements"]):
            yield "undo", f"undo {statements[-1]['id']} {source} --yes"
        yield "delete", f"{console} 'DELETE FROM Item WHERE number >= {_RECORDS - 50}'"
        # `recover latest` would refuse to overwrite the updates.
        yield "find snapshot", f"snapshots show latest {source} --output json"
        snapshot_id = json.loads(self._output.splitlines()[-1])["id"] if self._output else "latest"
        recover = f"recover {snapshot_id} {source} --database {_DATABASE}"
        yield "recover class", f"{recover} --class Item --on-conflict overwrite --yes"
        yield "schema change", f'{console} "{_SCHEMA.format(n=n, kind=index_kind, earlier=n - 3 if n > 2 else "")}"'
        yield "recover database", f"{recover} --as imported{n} --replace --yes"
        if n:
            yield "drop", f"databases drop imported{n - 1} --yes"

    async def _run(self, kind: str, command: str) -> None:
        addresses = {"QUIESCE_CLUSTER": ",".join(self._world.addresses), "QUIESCE_COORDINATOR": COORDINATOR}
        environment = user_environment() | addresses
        answer = await asyncio.to_thread(
            quiesce, *shlex.split(command), directory=self._directory, environment=environment, timeout_s=300
        )
        self._output = "" if answer.code else answer.output
        self._world.recorder.note(f"operator: {kind}: {' '.join(answer.error.split()) if answer.code else 'ok'}")
        self._world.recorder.count(kind, "failed" if answer.code else "ok")
