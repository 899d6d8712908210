"""The promises about deletion and loss. Each test has a cluster of its own."""

from __future__ import annotations

import json
import shlex
import signal
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.standby import wait_for_standby
from dev.harness.waiting import until
from quiesce import errors, reasons
from quiesce_core.repository import open_repository
from tests.support.e2e.production import DAILY, NAME, POLICY, Production, wait_for_site_archive
from tests.support.e2e.second_site import open_second_site
from tests.support.e2e.shop import Shop
from tests.support.e2e.site_data import create_token, read_databases, write_and_back_up, write_person
from tests.support.errors import raises_error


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


@pytest.mark.promise("P9")
def test_retention_explains_its_plan_and_deletes_nothing_else(tmp_path: Path) -> None:
    """The buckets of the production fixture are locked, so this cluster has a directory."""
    with Cluster(tmp_path, size=1) as cluster:
        run = Shop(cluster).run
        run("policies", "create", POLICY, *DAILY)
        pinned, _, newest = (
            json.loads(run("policies", "run", POLICY, "--wait", "-o", "json").splitlines()[-1])["snapshot"]["id"]
            for _ in range(3)
        )
        run("snapshots", "pin", pinned, "--reason", "an audit")
        run("policies", "update", POLICY, "--keep-last", "1")
        plan = run("snapshots", "forget", "--policy", POLICY, "--dry-run")
        assert "pinned: an audit" in plan
        assert "last 1 of 1" in plan
        run("snapshots", "forget", "--policy", POLICY, "--yes")
        assert open_repository(cluster.repository).list_snapshot_ids() == {pinned, newest}


@pytest.mark.promise("P21", fault="the first site is lost, and its bucket hangs")
def test_standby_serves_after_two_commands(production: Production, tmp_path: Path) -> None:
    with open_second_site(production, tmp_path / "second", size=3) as site:
        site.application_token = create_token(production, "late", "writer")["QUIESCE_TOKEN"]
        with production.connect_application() as client:
            write_person(client, 100)
            expected = read_databases(client)
        wait_for_standby(production, site)
        assert "in repository offsite" in site.run("status")
        with site.connect_application() as client:
            assert read_databases(client) == expected
            with raises_error(reasons.read_only_cluster):
                write_person(client, 101)
            primary_id = production.read_status()["cluster_id"]
            assert primary_id in site.try_run("users", "tokens", "revoke", "--user", "late").error
            production.lose_site()
            production.s3.send_signal(signal.SIGSTOP)
            assert f"quiesce policies update {POLICY} --resume" in site.run("standby", "promote", "--force", "--yes")
            write_person(client, 101)
        production.s3.kill()
        site.run("policies", "update", POLICY, "--repository", "offsite", "--no-copies")
        site.run("policies", "update", POLICY, "--resume")
        wait_for_site_archive(site)
        until(lambda: "does not need it" in site.try_run("status").output, 60, "the loss of `default` is noticed")
        for command in ("status", "snapshots", "history --database orders"):
            site.run(*command.split())
