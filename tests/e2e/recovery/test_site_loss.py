"""The site is lost: the buckets, the recovery kit and three commands bring the cluster back."""

import json
import shlex
import shutil
from pathlib import Path

import pytest

from dev.harness.cli import refused
from dev.harness.daemon import Daemon
from dev.harness.s3_server import LOCKED_BUCKET
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import (
    ContextRequired,
    DirectoryLost,
    NotAuthenticated,
    NotAwaitingRestore,
    QuiesceError,
    Unavailable,
    UnknownRepository,
    UnknownSnapshot,
)
from tests.support.e2e.production import DAILY, NAME, POLICY, Production, open_empty_site, turn_on_in_production
from tests.support.e2e.site_data import probe, read_databases, write_and_back_up, write_person


def recover_site(production: Production, expected: dict[str, object], *host_numbers: int, options: str = "") -> str:
    """Lose the site, and recover with three commands. Return the second one, which the first one prints."""
    production.lose_site()
    hosts = production.format_host_options(*host_numbers)
    restore = production.run_json("init", "--from-kit", str(production.kit), *hosts, *options.split())["next_command"]
    production.deploy(NAME)
    production.run(*shlex.split(restore)[1:])
    production.run("policies", "update", POLICY, "--resume")
    with production.connect_application(*host_numbers) as client:
        assert read_databases(client) == expected
    return str(restore)


def check_recovered_cluster(production: Production, *host_numbers: int) -> None:
    """The application writes, every daemon restarts, the policy runs, and its snapshot restores."""
    with production.connect_application(*host_numbers) as client:
        write_person(client, 200)
    production.restart()
    # Otherwise, a restore so soon after the first one would ask whether that was only a trial.
    production.run("snapshots", "hand-over", "--source-cluster", NAME, "--repository", "offsite", "--yes")
    expected = write_and_back_up(production, 201, *host_numbers)
    assert all(daemon.running for daemon in production.daemons)
    production.run("repository", "check", "--snapshot", "latest")
    # Recover again with the same kit. Now `latest` must choose among snapshots of the original and restored clusters.
    options = f"--repository {production.repository}"
    assert "offsite" not in recover_site(production, expected, *host_numbers, options=options)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_nodes_without_data_wait_for_restore_and_keep_users(production: Production) -> None:
    expected = write_and_back_up(production, 100)
    refused(production.try_run("restore", "latest"), NotAwaitingRestore)
    plan = production.run_json("snapshots", "forget", "--policy", POLICY, "--dry-run")["snapshots"]
    assert [row["decision"]["repository"] for row in plan] == ["default", "offsite"]
    assert production.run_json("jobs", "show", "latest")["snapshot_id"] == plan[0]["decision"]["snapshot_id"]

    first, *others = production.hosts.values()
    first.daemons["node"].kill()
    shutil.rmtree(first.data)
    first.daemons["node"].arguments += ["--metrics", f"{first.address}:9101"]
    first.daemons["node"].start()
    assert production.wait_until_lost(1) is DirectoryLost

    for host in others:
        host.daemons["node"].kill()
        shutil.rmtree(host.data)
    production.start(*(host.daemons["node"] for host in others))
    until(lambda: "waiting for a snapshot" in first.daemons["node"].tail(3), 60, "the first node needs a restore too")
    assert [probe(f"http://{first.address}:9101/{path}") for path in ("livez", "readyz")] == [200, 503]
    production.run("restore", "latest")
    with production.connect_application() as client:
        assert read_databases(client) == expected
        write_person(client, 101)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.promise("P15", fault="the site is lost twice")
def test_lost_site_recovers_with_three_commands(production: Production) -> None:
    recover_site(production, write_and_back_up(production, 100), 4, 5, 6)
    check_recovered_cluster(production, 4, 5, 6)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_restore_points_can_be_listed_before_the_restore(production: Production) -> None:
    turn_on_in_production(production)
    production.run("restore-points", "create", "before-migration")
    production.lose_site()
    production.run("init", "--from-kit", str(production.kit), *production.format_host_options())
    production.deploy(NAME)
    until(lambda: "waiting for a restore" in production.try_run("status").output, 60, "the daemons have started")
    assert "before-migration" in production.run("restore-points", "list")
    production.run("restore", "before-migration")


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.promise("P15", fault="the site and its first bucket are lost")
def test_lost_site_recovers_from_copy(production: Production) -> None:
    expected = write_and_back_up(production, 100)
    production.s3.kill()
    production.repository = production.offsite.replace(f"/{NAME}?", "/new?")
    assert "--repository offsite" in recover_site(production, expected, options=f"--repository {production.repository}")
    check_recovered_cluster(production)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.promise("P15", fault="the site is lost, and the kit is old")
def test_lost_site_recovers_with_old_kit_after_key_rotation(production: Production) -> None:
    write_and_back_up(production, 100)
    key_file = str(next(iter(production.hosts.values())).config / "repository.key")
    old_kit = production.kit.read_bytes()
    for address in (production.repository, production.offsite):
        production.run("repository", "keys", "rotate", address, str(production.kit), "--yes", QUIESCE_KEY_FILE=key_file)
    production.kit.write_bytes(old_kit)
    recover_site(production, write_and_back_up(production, 101))
    check_recovered_cluster(production)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.promise("P15", fault="the site and the key objects are lost")
def test_lost_site_recovers_without_format_file_and_keys(production: Production) -> None:
    expected = write_and_back_up(production, 100)
    bucket = production.s3.client()
    for prefix in ("format.json", "keys/"):
        for stored in bucket.list_objects_v2(Bucket=LOCKED_BUCKET, Prefix=f"{NAME}/{prefix}")["Contents"]:
            bucket.delete_object(Bucket=LOCKED_BUCKET, Key=stored["Key"])
    assert "offsite" not in recover_site(production, expected)
    check_recovered_cluster(production)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_staging_shares_data_but_no_credentials(production: Production) -> None:
    expected = write_and_back_up(production, 100)
    options = ("--from-kit", str(production.kit), "--staging", "--repository", production.s3.address("staging"))
    restore = production.run_json("init", "staging", *options, *production.format_host_options(7))["next_command"]
    production.deploy("staging")
    production.run(*shlex.split(restore)[1:])
    refused(production.try_run("console", "--database=orders", "-c", "DELETE FROM Person", "-y"), ContextRequired)
    production.run("context", "use", "staging")
    production.wait_for_coordinator()
    assert [user["name"] for user in production.run_json("users")["users"]] == ["restore-admin"]
    production.run("users", "create", "application", "--role", "reader", "--no-password")
    user_token = production.run("users", "tokens", "create", "application").strip()
    contexts = json.loads((production.operator / "quiesce" / "contexts.json").read_text())["contexts"]
    live = contexts[NAME]
    staging = contexts["staging"]
    with Client(staging["cluster"], ca=staging["ca"], token=user_token) as client:
        assert read_databases(client) == expected

    for target, other, tokens in (
        (live, staging, (staging["token"], user_token)),
        (staging, live, (live["token"], production.application_token)),
    ):
        for token in tokens:
            with Client(target["cluster"], ca=target["ca"], token=token) as client, pytest.raises(NotAuthenticated):
                read_databases(client)
        with (
            Client(target["cluster"], ca=other["ca"], token=target["token"], timeout=2) as client,
            pytest.raises(QuiesceError, match="not issued by the trusted authority"),
        ):
            read_databases(client)

    # Its policy cannot reach the repositories of production.
    refused(production.try_run("policies", "update", POLICY, "--resume"), UnknownRepository, "offsite")
    production.run("policies", "update", POLICY, "--no-copies", "--yes")
    production.run("policies", "update", POLICY, "--resume")
    production.run("backup", "--policy", POLICY)
    assert len(production.run_json("snapshots", "--context", NAME)["snapshots"]) == 1


@pytest.mark.timeout(400)
@pytest.mark.long
def test_restore_waits_for_daemons_and_gaps_in_protection_are_named(tmp_path: Path) -> None:
    with open_empty_site(tmp_path) as site:
        repositories = ("--repository", site.repository, "--repositories", f"offsite={site.offsite}")
        site.run("init", NAME, *site.format_host_options(1), *repositories)
        kit = shutil.move(site.operator / NAME / "recovery-kit.toml", tmp_path)
        site.deploy(NAME)
        site.wait_for_coordinator()
        site.run("console", "-c", "CREATE DATABASE orders; CREATE DATABASE cache")
        site.run("policies", "create", POLICY, *DAILY, "--copy-to", "offsite")
        site.back_up()
        site.run("policies", "update", POLICY, "--database", "orders", "--yes")
        assert "warning  Database cache is not backed up by any policy" in site.try_run("status").output
        assert "no webhook and no heartbeat" in site.try_run("doctor").output

        site.lose_site()
        site.run(
            "init", "--from-kit", str(kit), *site.format_host_options(2, 3), "--repository", site.s3.address("new")
        )
        first_node, coordinator, second_node, _ = site.install(NAME)
        coordinator.arguments += ["--external-alarms", "--databases-without-backup", "cache"]
        refused(site.try_run("restore", "--at", "end", "--wait", "1s"), Unavailable)
        arguments = ["restore", "--at", "end", "--repository", "offsite", "--wait", "5m"]
        arguments += ["--coordinator", f"{site.subnet}.2:7100"]
        restore = Daemon(arguments, tmp_path / "restore.log", environment=site.environment)

        def wait_until_restore_needs(address: str) -> None:
            until(lambda: f"Waiting for {site.subnet}.{address}" in restore.tail(), 60, f"it waits for {address}")

        restore.start()
        try:
            wait_until_restore_needs("2:7101")
            site.start(first_node)
            wait_until_restore_needs("2:7100")
            site.start(coordinator)
            wait_until_restore_needs("3:7101")
            answer = site.try_run("restore", "--at", "end", "--repository", "default")
            assert answer.code == UnknownSnapshot.exit_code
            assert "--repository offsite" in answer.error
            site.start(second_node)
            assert restore.wait(120) == 0, restore.tail()
        finally:
            restore.kill()

        site.wait_for_coordinator()
        site.run("policies", "update", POLICY, "--database", "orders", "--every", "12h", "--yes")
        until(lambda: "paused since the restore" in site.try_run("doctor").output, 60, "the pause is an error")
        findings = site.try_run("doctor").output
        assert "not backed up by any policy" not in findings
        assert "no webhook" not in findings
