"""A client that has no route to any node, and reaches the cluster only through a TCP load balancer.

All gRPC channels of a process share its network namespace, so the client library runs in a child process. The two
processes exchange pickled calls and results over the child's standard streams, one call at a time.
"""

import asyncio
import contextlib
import pickle
import sys
from collections.abc import AsyncIterator, Sequence
from typing import Any

from dev.harness.paths import ROOT
from dev.harness.tunnels import IsolatedHost, Tunnel
from quiesce import Client
from quiesce.client import WriteResult
from quiesce.errors import QuiesceError
from quiesce.records import RID, Record
from quiesce.v1.records_pb2 import Operation
from tests.robustness.chaos.outcomes import by_client
from tests.robustness.chaos.workload_context import WorkloadContext

_PORT = 7110
_LENGTH_BYTES = 4


class BalancedClient:
    """Uses the client library in the child process. The load balancer checks no health, so it also picks hung nodes."""

    def __init__(self, world: WorkloadContext, balancer: Tunnel, child: asyncio.subprocess.Process) -> None:
        self._world = world
        self._balancer = balancer
        self._child = child

    async def get(self, database: str, ids: Sequence[RID]) -> tuple[dict[RID, Record], int]:
        return await by_client(self._call(database, "get", ids)), 0

    async def lookup(self, database: str, index_name: str, key: Sequence[Any]) -> tuple[dict[RID, Record], int]:
        (matches,) = await by_client(self._call(database, "lookup", index_name, [key]))
        return {record.rid: record for record in matches}, 0

    async def write(self, database: str, operations: Sequence[Operation]) -> WriteResult:
        result: WriteResult = await by_client(self._call(database, "write", operations))
        self._world.recorder.count("write through a load balancer", "ok")
        return result

    async def _call(self, database: str, method: str, *arguments: Any) -> Any:
        assert self._child.stdin
        assert self._child.stdout
        # Faults replace nodes.
        self._balancer.targets = self._world.addresses
        self._child.stdin.write(pickle.dumps((database, method, arguments)))
        size = int.from_bytes(await self._child.stdout.readexactly(_LENGTH_BYTES))
        result = pickle.loads(await self._child.stdout.readexactly(size))  # noqa: S301  from our own child
        if isinstance(result, QuiesceError):
            raise result
        return result


@contextlib.asynccontextmanager
async def open_balanced_client(name: str, world: WorkloadContext) -> AsyncIterator[BalancedClient]:
    """Start the load balancer and the child process, and stop both after the block."""
    with IsolatedHost() as host:
        balancer = host.forward(_PORT, world.addresses)
        command = [sys.executable, "-m", __name__, balancer.address, name, str(world.choose_timeout_s(name))]
        child = await asyncio.create_subprocess_exec(
            *host.wrapper, *command, cwd=ROOT, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
        )
        try:
            yield BalancedClient(world, balancer, child)
        finally:
            with contextlib.suppress(ProcessLookupError):
                child.kill()
            await child.wait()


def _serve_calls(address: str, name: str, timeout_s: float) -> None:
    with Client(address, timeout=timeout_s, name=name) as client, contextlib.suppress(EOFError):
        while True:
            database, method, arguments = pickle.load(sys.stdin.buffer)  # noqa: S301  from our own parent
            try:
                result = getattr(client.database(database), method)(*arguments)
            except QuiesceError as error:
                result = error
            data = pickle.dumps(result)
            sys.stdout.buffer.write(len(data).to_bytes(_LENGTH_BYTES) + data)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve_calls(sys.argv[1], sys.argv[2], float(sys.argv[3]))
