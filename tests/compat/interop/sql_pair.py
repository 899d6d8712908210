"""The same generated records in the real engine and in Quiesce, with the same record ids."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from dev.harness.cluster import Cluster
from dev.harness.orientdb.engine import OrientDbEngine
from quiesce.client import AsyncClient
from quiesce.records import RID
from quiesce_core.orientdb import import_database
from tests.compat.interop.sql_generator import SCHEMA, SqlGenerator

RECORD_COUNT = 12
EDGE_COUNT = 14


def create_engine_records(run: Callable[[str], list[dict[str, Any]]], random: Random) -> list[RID]:
    """Create records and edges. `run` runs a statement in the engine. Return the ids of the records of T."""
    rids = [RID(run(f"CREATE VERTEX {'TTU'[k % 3]} SET k = {k}")[0]["rid"]) for k in range(RECORD_COUNT)]
    generator = SqlGenerator(random, rids)
    # The last record has no values.
    for rid in rids[:-1]:
        run(f"UPDATE {rid} SET {generator.assignments()}")
    for number in range(EDGE_COUNT):
        run(f"CREATE EDGE L FROM {random.choice(rids)} TO {random.choice(rids)} SET i = {number % 4}")
    return rids


def load_databases(engine: OrientDbEngine, cluster: Cluster, directory: Path, name: str, seed: int) -> list[RID]:
    """Fill the engine's empty database `name`, and copy it to Quiesce under this name.

    Return the ids of the records of T. The engine has no indexes, because they change its answers.
    """
    for statement in SCHEMA:
        engine.sql(name, statement)
    rids = create_engine_records(partial(engine.sql, name), Random(seed))
    export = directory / f"{name}.json.gz"
    engine.export_file(name, export)

    async def import_copy() -> None:
        async with AsyncClient(cluster.addresses, timeout=60) as client:
            await import_database(client, export, name)

    asyncio.run(import_copy())
    return rids
