"""P10: real OrientDB exports can be imported into a three-node cluster and exported again unchanged."""

import asyncio
import gzip
import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT, SMALL_EXPORTS, WORLD
from dev.harness.waiting import until
from quiesce import AsyncClient, Client
from quiesce.errors import DatabaseExists, QuiesceError, UnknownDatabase
from quiesce_core.orientdb import compare_exports
from tests.support.comparison import compare_with_database


def done(cluster: Cluster, *arguments: str) -> dict[str, Any]:
    """Run a command that must succeed; return its result."""
    answer = quiesce(*arguments, "--cluster", cluster.addresses, "--output", "json", timeout_s=300)
    assert answer.code == 0, answer.error
    return last(answer.output)


def refused(cluster: Cluster, error: type[QuiesceError], *arguments: str) -> dict[str, Any]:
    """Run a command that must fail with `error`, and return the error's fields."""
    answer = quiesce(*arguments, "--cluster", cluster.addresses, "--output", "json", timeout_s=300)
    assert answer.failure is error, answer.error
    found = last(answer.error)
    assert found["reason"] == error.reason
    return dict(found["fields"])


def last(lines: str) -> dict[str, Any]:
    return dict(json.loads(lines.strip().splitlines()[-1]))


def names(cluster: Cluster) -> list[str]:
    with cluster.client() as client:
        return sorted(one.name for one in client.raw.list_databases(all=True) if one.name != "system")


def drop(cluster: Cluster, name: str) -> None:
    with cluster.client() as client:
        client.drop_database(name)


async def differences(cluster: Cluster, path: Path, database: str) -> list[str]:
    async with AsyncClient(cluster.addresses) as client:
        return [str(one) for one in (await compare_with_database(path, client, database)).listed]


@pytest.mark.long
@pytest.mark.promise("P10")
def test_the_export_of_an_imported_export_is_the_same(cluster: Cluster, tmp_path: Path) -> None:
    source = ROOT / "examples" / "all-types-3.2.34.json.gz"
    texts = []
    for name in ("first", "second"):
        done(cluster, "import", str(source), "--database", name)
        source = tmp_path / f"{name}.json.gz"
        done(cluster, "export", name, str(source))
        texts.append(json.loads(gzip.decompress(source.read_bytes())))
        assert texts[-1]["info"].pop("name") == name
        drop(cluster, name)
    assert texts[0] == texts[1]


@pytest.mark.long
@pytest.mark.promise("P10")
def test_every_export_version_is_imported(cluster: Cluster, tmp_path: Path) -> None:
    for path in SMALL_EXPORTS:
        done(cluster, "import", str(path), "--database", "any")
        assert asyncio.run(differences(cluster, path, "any")) == [], path.name
        out = tmp_path / f"{path.name}.out.gz"
        done(cluster, "export", "any", str(out))
        assert compare_exports(path, out).listed == [], path.name
        drop(cluster, "any")


def test_an_existing_database_is_not_touched(cluster: Cluster) -> None:
    with cluster.client() as client:
        client.create_database("mine")
    refused(cluster, DatabaseExists, "import", str(WORLD), "--database", "mine")
    drop(cluster, "mine")


def begun(client: Client) -> bool:
    """Return whether the import has written any records."""
    try:
        return any(one.records for one in client.raw.get_definition("half").clusters)
    except UnknownDatabase:
        return False


def test_ctrl_c_rolls_back_import(cluster: Cluster, tmp_path: Path) -> None:
    arguments = ["import", str(WORLD), "--include-class=City", "--database", "half", "--cluster", cluster.addresses]
    running = Daemon(arguments, tmp_path / "import.log")
    running.start()
    with cluster.client() as client:
        # The import takes only a few seconds, so the pause is short.
        until(lambda: begun(client), every_s=0.02)
    os.kill(running.pid, signal.SIGINT)
    assert running.wait(60) == 130, running.tail()
    assert "Nothing was imported." in running.tail()
    assert "half" not in names(cluster)
