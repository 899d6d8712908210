"""Sends single requests from asyncio tasks in this process, as a Python application does.

Quiesce is called through its client library. etcd is called through bare `grpc.aio` stubs, because any client library
would only add to their cost.
"""

import asyncio
import itertools
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

from dev.benchmarks.etcd.client import EtcdClient
from dev.benchmarks.load import CALL_TIMEOUT_S, Target
from dev.benchmarks.measure import Run, cpu_seconds
from dev.benchmarks.records import CLASS, DATABASE, INDEXED_CLASS, body, key
from quiesce import RID, AsyncClient
from quiesce.records import create

# Sends one request, and checks its answer.
Operation = Callable[[], Awaitable[None]]
_LOOKUP = f"SELECT FROM {INDEXED_CLASS} WHERE number = ?"


def connect(target: Target) -> AbstractAsyncContextManager[Mapping[str, Operation]]:
    """Connect to a system, and provide its operations by the names that `Load` uses."""
    return _connect_to_quiesce(target) if target.protocol == "quiesce" else _connect_to_etcd(target)


@asynccontextmanager
async def _connect_to_quiesce(target: Target) -> AsyncIterator[Mapping[str, Operation]]:
    new_numbers = itertools.count(target.records)
    async with AsyncClient(
        ",".join(target.members), ca=target.ca, token=target.token, timeout=CALL_TIMEOUT_S
    ) as client:
        database = client.database(DATABASE)

        async def read() -> None:
            record = await database.get_one(RID(target.record_cluster, random.randrange(target.records)))
            assert record is not None

        async def write() -> None:
            await database.write([create(body(next(new_numbers)), class_name=CLASS)])

        async def look_up() -> None:
            rows = [row async for row in database.query(_LOOKUP, [random.randrange(target.records)])]
            assert len(rows) == 1

        yield {"read": read, "write": write, "sql-lookup": look_up}


@asynccontextmanager
async def _connect_to_etcd(target: Target) -> AsyncIterator[Mapping[str, Operation]]:
    new_numbers = itertools.count(target.records)
    async with AsyncExitStack() as cleanup:
        clients = {
            address: await cleanup.enter_async_context(EtcdClient(address, ca=target.ca, token=target.token))
            for address in target.members
        }
        readers = itertools.cycle(clients.values())

        async def read() -> None:
            await next(readers).get(key(random.randrange(target.records)))

        async def write() -> None:
            number = next(new_numbers)
            await clients[target.leader].put(key(number), body(number))

        yield {"read": read, "write": write}


async def measure_rate(target: Target, operation: Operation, in_flight: int, seconds: float) -> dict[str, float]:
    """Return the same facts as `load.measure_rate`, after the same warm-up. A failed request ends the measurement."""
    # The first requests open the connections, and import what the client loads on demand.
    for _ in target.members:
        await operation()

    latencies_s = []
    all_calls = 0
    servers_before_s = cpu_seconds(target.pids)
    client_before_s = time.process_time()
    begin_s = time.perf_counter() + seconds / 5
    end_s = begin_s + seconds

    async def send_until_end() -> None:
        nonlocal all_calls
        while (sent_s := time.perf_counter()) < end_s:
            await operation()
            answered_s = time.perf_counter()
            all_calls += 1
            if begin_s < answered_s < end_s:
                latencies_s.append(answered_s - sent_s)

    async with asyncio.TaskGroup() as group:
        for _ in range(in_flight):
            group.create_task(send_until_end())
    if not latencies_s:
        raise RuntimeError(f"{target.protocol} answered no request within the measured {seconds:g} s")
    run = Run(seconds, len(latencies_s), latencies_s)
    return {
        "rate": run.rate,
        "p50_ms": run.percentile(0.5) * 1e3,
        "p99_ms": run.percentile(0.99) * 1e3,
        "generator_us": (time.process_time() - client_before_s) * 1e6 / all_calls,
        "servers_us": (cpu_seconds(target.pids) - servers_before_s) * 1e6 / all_calls,
    }
