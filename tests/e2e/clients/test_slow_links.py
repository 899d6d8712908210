"""Clients and commands on a slow or distant link finish their work, and still leave a frozen leader."""

import gzip
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dev.harness.cli import user_environment
from dev.harness.cluster import Cluster
from dev.harness.paths import EXAMPLES
from dev.harness.tunnels import IsolatedHost
from quiesce import create
from quiesce.addresses import split_address
from tests.support.core.export_builder import CLUSTERS, SCHEMA, build_record_json, write_export
from tests.support.e2e.people import DATABASE, make_database

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as running:
        with running.client() as client:
            make_database(client, 10)
        yield running


@pytest.fixture
def distant_host(cluster: Cluster, host: IsolatedHost) -> IsolatedHost:
    """A machine that reaches each daemon at its own address, but only over its line."""
    for address in (*cluster.members.values(), cluster.coordinator_address):
        host.forward(split_address(address)[1], [address])
    return host


def run_command(cluster: Cluster, host: IsolatedHost, command: str) -> str:
    """Run a command with its default timeouts. It must succeed."""
    addresses = {"QUIESCE_CLUSTER": cluster.addresses, "QUIESCE_COORDINATOR": cluster.coordinator_address}
    result = subprocess.run(
        [*host.wrapper, sys.executable, "-m", "quiesce_cli", *shlex.split(command)],
        env=user_environment() | addresses,
        capture_output=True,
        text=True,
        timeout=400,
    )
    assert result.returncode == 0, f"{command}\n{result.stdout}{result.stderr}"
    return result.stdout


@pytest.mark.long
@pytest.mark.promise("P28", fault="the client's link has 2 Mbit/s")
@pytest.mark.parametrize("megabytes", [3, 20])
def test_import_on_a_slow_link_sends_each_record_once(
    cluster: Cluster, distant_host: IsolatedHost, tmp_path: Path, megabytes: int
) -> None:
    record_count = megabytes * 500
    records = [build_record_json(14, position, code=os.urandom(1_000).hex()) for position in range(record_count)]
    export = write_export(tmp_path / "export.json", *records, sections=(CLUSTERS, SCHEMA))
    line = distant_host.line

    run_command(cluster, distant_host, f"import {export} --database fast{megabytes}")
    fast_bytes = line.uplink.total_bytes
    line.bytes_per_s = 2e6 / 8
    line.round_trip_s = 0.04
    run_command(cluster, distant_host, f"import {export} --database slow{megabytes}")
    slow_bytes = line.uplink.total_bytes - fast_bytes

    assert megabytes * 1e6 < slow_bytes <= 1.2 * fast_bytes
    with cluster.client() as client:
        assert sum(1 for _ in client.database(f"slow{megabytes}").scan(class_name="A")) == record_count


@pytest.mark.long
@pytest.mark.parametrize("megabits_per_s", [1, 4])
def test_import_and_export_finish_through_a_slow_tunnel(
    cluster: Cluster, distant_host: IsolatedHost, tmp_path: Path, megabits_per_s: int
) -> None:
    record_count = 3_000
    records = [build_record_json(14, position, code=os.urandom(1_000).hex()) for position in range(record_count)]
    source = write_export(tmp_path / "source.json", *records, sections=(CLUSTERS, SCHEMA))
    distant_host.line.bytes_per_s = megabits_per_s * 1e6 / 8
    distant_host.line.round_trip_s = 0.04
    database = f"tunnel{megabits_per_s}"
    export = tmp_path / "export.json.gz"

    run_command(cluster, distant_host, f"import {source} --database {database}")
    run_command(cluster, distant_host, f"export {database} {export}")

    assert len(json.loads(gzip.decompress(export.read_bytes()))["records"]) >= record_count


@pytest.fixture(scope="module")
def texts(cluster: Cluster) -> str:
    """A database with 50 texts of 100 kB, each with a link to an author. A key of `Text.shelf` has 17 texts."""
    with cluster.client() as client:
        database = client.create_database("texts")
        database.create_class("Author")
        database.create_class("Text", properties={"shelf": "INTEGER"})
        database.command("CREATE INDEX Text.shelf NOTUNIQUE")
        authors = database.write([create({"name": "Ada"}, class_name="Author")] * 50)
        for number, author in enumerate(authors):
            text = {"shelf": number // 17, "text": os.urandom(50_000).hex(), "author": author.rid}
            database.write([create(text, class_name="Text")])
    return database.name


@pytest.mark.long
@pytest.mark.parametrize(
    ("read", "count"),
    [
        ("texts.get(rids)", 17),
        ("texts.lookup('Text.shelf', [[0]])[0]", 17),
        ("texts.query('SELECT author.name, text FROM Text')", 50),
    ],
    ids=["get", "lookup", "links"],
)
def test_read_on_a_slow_link_fits_into_the_default_timeout(
    cluster: Cluster, distant_host: IsolatedHost, texts: str, read: str, count: int
) -> None:
    """The records of the get and the lookup need 7 s. The links wait for up to 16 s behind the query's scan."""
    with cluster.client() as client:
        rids = [str(text.rid) for text in client.database(texts).lookup("Text.shelf", [[0]])[0]]
    distant_host.line.bytes_per_s = 2e6 / 8
    script = f"import quiesce; texts = quiesce.Client({cluster.addresses!r}).database({texts!r}); rids = {rids}"
    result = subprocess.run(
        [*distant_host.wrapper, sys.executable, "-c", f"{script}; print(len(list({read})))"],
        capture_output=True,
        text=True,
        timeout=400,
    )
    assert result.stdout == f"{count}\n", result.stderr


@pytest.mark.long
@pytest.mark.promise("P28", fault="the client's link has a round trip of 600 ms")
def test_commands_work_on_a_distant_link(cluster: Cluster, distant_host: IsolatedHost) -> None:
    distant_host.line.round_trip_s = 0.6
    commands = ["nodes", "backup", "policies", f"console --database {DATABASE} -c 'SELECT FROM Person'"]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda command: run_command(cluster, distant_host, command), commands))


@pytest.mark.long
def test_commands_of_the_readme_work_on_a_distant_link(cluster: Cluster, distant_host: IsolatedHost) -> None:
    distant_host.line.round_trip_s = 0.6
    for command in (
        f"import {EXAMPLES}/world-3.2.49.json.gz --database world",
        "users create cron --role backup --no-password",
        "users tokens create cron",
        "backup --label before-migration",
        "policies create frequent --every 1m --keep-last 10",
        "policies update frequent --continuous 7d --wait",
        "console --database world -c \"DELETE VERTEX City WHERE name = 'Rome'\"",
    ):
        run_command(cluster, distant_host, command)
    history = run_command(cluster, distant_host, "history --database world")
    [statement] = [row.split()[0] for row in history.splitlines() if "deleted" in row]
    run_command(cluster, distant_host, f"undo {statement} --yes")


@pytest.mark.promise("P28", fault="the leader is suspended while a large write is on its way")
def test_large_write_leaves_a_frozen_leader(tmp_path: Path) -> None:
    with Cluster(tmp_path, stable_leader=False) as cluster, cluster.client(timeout_s=60) as client:
        database = client.create_database("large")
        database.create_class("Text")
        database.write([create({"text": "small"}, class_name="Text")])
        leader = cluster.nodes[cluster.leader()]
        leader.pause()
        try:
            database.write([create({"text": "x" * 2_000_000}, class_name="Text")])
            assert len(list(database.scan(class_name="Text"))) == 2
        finally:
            leader.resume()
