"""Graphs stay consistent (P25), and the standby that has followed their changes can take over (P21).

`tests/robustness/graphs` generates the changes; set SEED to get different ones. `make test` has a short scenario for
each promise, in test_data.py and test_disasters.py.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from dev.harness.standby import wait_for_standby
from dev.harness.waiting import until
from quiesce.errors import ReadOnlyCluster
from tests.robustness.graphs.scenario import CheckedDatabase, run_scenario
from tests.support.e2e.production import (
    DATABASES,
    POLICY,
    Production,
    open_empty_site,
    turn_on_in_production,
    wait_for_site_archive,
)
from tests.support.e2e.second_site import open_second_site
from tests.support.e2e.site_data import create_token, read_databases, write_person

SEED = int(os.environ.get("SEED") or 10)


@pytest.fixture
def production(tmp_path: Path) -> Iterator[Production]:
    # The scenario kills the leader.
    with open_empty_site(tmp_path, stable_leader=False) as site:
        site.create()
        yield site


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.promise("P25", fault="a node and a client are killed")
def test_graph_changes_equal_the_model_despite_kills(production: Production) -> None:
    turn_on_in_production(production)
    with (
        production.connect_application() as client,
        closing(CheckedDatabase(production, client.database(DATABASES[0]), Random(SEED))) as graph,
    ):
        for kill in (graph.kill_node, graph.kill_client):
            for _ in range(6):
                graph.run_actions()
            kill()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.promise("P25", fault="nodes and clients are killed, between undos and backups")
@pytest.mark.promise("P21", fault="the first site is lost, and its bucket hangs")
def test_graph_changes_equal_the_model_and_the_standby_takes_over(production: Production, tmp_path: Path) -> None:
    with open_second_site(production, tmp_path / "second") as standby:
        run_scenario(production, standby, SEED, round_count=10)
        check_failover(production, standby)


def check_failover(production: Production, standby: Production) -> None:
    standby.application_token = create_token(production, "late", "writer")["QUIESCE_TOKEN"]
    with production.connect_application() as client:
        write_person(client, 100)
        expected = read_databases(client)
    wait_for_standby(production, standby)
    assert "in repository offsite" in standby.run("status")
    with standby.connect_application() as client:
        assert read_databases(client) == expected
        with pytest.raises(ReadOnlyCluster):
            write_person(client, 101)
        primary_id = production.read_status()["cluster_id"]
        assert primary_id in standby.try_run("users", "tokens", "revoke", "--user", "late").error
        production.lose_site()
        production.s3.send_signal(signal.SIGSTOP)
        assert f"quiesce policies update {POLICY} --resume" in standby.run("standby", "promote", "--force", "--yes")
        write_person(client, 101)
    production.s3.kill()
    standby.run("policies", "update", POLICY, "--repository", "offsite", "--no-copies", "--yes")
    standby.run("policies", "update", POLICY, "--resume")
    wait_for_site_archive(standby)
    until(lambda: "does not need it" in standby.try_run("status").output, 60, "the loss of `default` is noticed")
    for command in ("status", "snapshots", "history --database orders"):
        standby.run(*command.split())
