"""The promises about deletion and loss. Each test has a cluster of its own."""

import json
import shlex
from pathlib import Path

import pytest

from dev.harness.archiving import turn_on
from dev.harness.cluster import Cluster
from dev.harness.standby import open_standby, wait_for_standby
from quiesce import errors
from quiesce_core.repository import open_repository
from tests.support.e2e.people import DATABASE, contents, make_database
from tests.support.e2e.production import DAILY, NAME, POLICY, Production
from tests.support.e2e.shop import Shop
from tests.support.e2e.site_data import read_databases, write_and_back_up, write_person


@pytest.mark.promise("P11", "P15", fault="all hosts and the operator's machine are lost")
def test_bucket_and_kit_bring_back_a_new_cluster(production: Production) -> None:
    expected = write_and_back_up(production, 100)
    with production.connect_application() as old_client:
        write_person(old_client, 101)
        production.lose_site()
        restore = production.run_json("init", "--from-kit", str(production.kit))["next_command"]
        production.deploy(NAME)
        production.run(*shlex.split(restore)[1:])
        with pytest.raises(errors.WrongCluster):
            write_person(old_client, 102)
    # The application has the token and the authority of the lost site.
    with production.connect_application() as client:
        assert read_databases(client) == expected
    production.run("policies", "update", POLICY, "--resume")
    write_and_back_up(production, 103)


@pytest.mark.promise("P21", fault="the primary is killed")
def test_standby_has_the_records_of_its_primary_and_takes_over(tmp_path: Path) -> None:
    with Cluster(tmp_path / "primary", size=1) as primary, primary.client() as client:
        make_database(client, 20)
        turn_on(primary)
        with open_standby(tmp_path / "standby", str(primary.repository), size=1) as standby:
            client.database(DATABASE).command("UPDATE Person SET name = 'changed' WHERE number < 10")
            expected = contents(client)
            wait_for_standby(primary, standby)
            with standby.client() as standby_client:
                assert contents(standby_client) == expected
                with pytest.raises(errors.ReadOnlyCluster):
                    standby_client.database(DATABASE).command("DELETE FROM Person WHERE number = 1")

            primary.kill()
            Shop(standby).run("standby", "promote", "--force", "--yes")

            with standby.client() as standby_client:
                assert contents(standby_client) == expected
                assert standby_client.database(DATABASE).command("DELETE FROM Person WHERE number = 1").count == 1


@pytest.mark.promise("P9")
def test_retention_explains_its_plan_and_deletes_nothing_else(tmp_path: Path) -> None:
    """The buckets of the production fixture are locked, so this cluster has a directory."""
    with Cluster(tmp_path, size=1) as cluster:
        run = Shop(cluster).run
        run("policies", "create", POLICY, *DAILY)
        pinned, _, newest = (
            json.loads(run("backup", "--policy", POLICY, "-o", "json").splitlines()[-1])["snapshot"]["id"]
            for _ in range(3)
        )
        run("snapshots", "pin", pinned, "--reason", "an audit")
        run("policies", "update", POLICY, "--keep-last", "1", "--yes")
        plan = run("snapshots", "forget", "--policy", POLICY, "--dry-run")
        assert "pinned: an audit" in plan
        assert "last 1 of 1" in plan
        run("snapshots", "forget", "--policy", POLICY, "--yes")
        assert open_repository(cluster.repository).list_snapshot_ids() == {pinned, newest}
