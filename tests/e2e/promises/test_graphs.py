"""Graphs stay consistent (P25), and the standby that has followed their changes can take over (P21).

Both promises need two sites, which take longer to start than to check, so they share one scenario.
`tests/robustness/graphs` generates the changes; set SEED to get different ones. `make test` has a short scenario for
each of them, in test_data.py and test_disasters.py.
"""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.standby import wait_for_standby
from dev.harness.waiting import until
from quiesce.errors import ReadOnlyCluster
from tests.robustness.graphs.scenario import run_scenario
from tests.support.e2e.production import POLICY, Production, open_empty_site, wait_for_site_archive
from tests.support.e2e.second_site import open_second_site
from tests.support.e2e.site_data import create_token, read_databases, write_person


@pytest.fixture
def production(tmp_path: Path) -> Iterator[Production]:
    # The scenario kills the leader.
    with open_empty_site(tmp_path, stable_leader=False) as site:
        site.create()
        yield site


@pytest.mark.timeout(900)
@pytest.mark.promise("P25", fault="nodes and clients are killed")
@pytest.mark.promise("P21", fault="the first site is lost, and its bucket hangs")
@pytest.mark.parametrize(
    "round_count",
    [pytest.param(1, marks=pytest.mark.extended), pytest.param(10, marks=pytest.mark.long)],
    ids=["one_round", "ten_rounds"],
)
def test_graph_changes_equal_the_model_and_the_standby_takes_over(
    production: Production, tmp_path: Path, round_count: int
) -> None:
    with open_second_site(production, tmp_path / "second") as standby:
        run_scenario(production, standby, int(os.environ.get("SEED") or round_count), round_count)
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
