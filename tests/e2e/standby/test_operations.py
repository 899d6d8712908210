"""What an operator does with two sites from `quiesce init`. Each has one host, and the repositories are directories."""

import shutil
from collections.abc import Iterator
from copy import copy
from pathlib import Path

import pytest

from dev.harness.daemon import Daemon
from dev.harness.standby import wait_for_standby
from dev.harness.waiting import until
from tests.support.e2e.people import make_database
from tests.support.e2e.production import (
    DAILY,
    DATABASES,
    POLICY,
    Production,
    has_copy_window,
    turn_on_in_production,
    wait_for_certificate_reload,
    wait_for_site_archive,
)
from tests.support.e2e.site_data import create_token, write_person
from tests.support.pages.readers import ProductionReader, open_site_reader

pytestmark = pytest.mark.promise("P21")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[ProductionReader]:
    with open_site_reader(tmp_path, installed=False) as reader:
        yield reader


@pytest.fixture
def primary(reader: ProductionReader, tmp_path: Path) -> Production:
    """Deploy both sites. Afterwards `reader.site` and the current context are the standby."""
    site = reader.site
    repositories = (f"--repository={tmp_path / 'default'}", f"--repositories=offsite={tmp_path / 'copy'}")
    site.run("init", "shop", *site.format_host_options(1), *repositories)
    shutil.move(site.operator / "shop/recovery-kit.toml", site.kit)
    shutil.copy(site.operator / "shop/certs/ca.crt", site.application_ca)
    site.deploy("shop")
    site.wait_for_coordinator()
    site.application_token = create_token(site, "web", "developer")["QUIESCE_TOKEN"]
    with site.connect_application(1) as client:
        for database in DATABASES:
            make_database(client, people=2, database=database)
    site.run("policies", "create", POLICY, *DAILY, "--copy-to", "offsite")
    turn_on_in_production(site)
    wait_for_copy(site)
    primary = copy(site)
    primary.hosts = dict(site.hosts)
    restore = prepare_standby(site, 2, "shop-standby")
    assert "--repository offsite" in restore
    site.deploy("shop-standby")
    reader.run(restore)
    site.run("context", "use", "shop-standby")
    site.wait_for_coordinator()
    return primary


def wait_for_copy(site: Production) -> None:
    until(lambda: has_copy_window(site.read_status()), 60, "the copy has changes", every_s=1)


def prepare_standby(site: Production, host: int, directory: str) -> str:
    """Return the restore command that `quiesce init` proposes."""
    options = ("--from-kit", str(site.kit), "--standby", "--directory", directory, *site.format_host_options(host))
    return str(site.run_json("init", *options)["next_command"])


def check_refusals(site: Production, context: str, primary_id: str) -> None:
    snapshot_id = site.run_json("snapshots", "show", "latest")["id"]
    for command in (
        "users tokens revoke --user web",
        f"policies update {POLICY} --keep-last 1",
        f"backup --policy {POLICY}",
        f"snapshots delete {snapshot_id} --force --yes",
        "drill",
        "backup",
    ):
        answer = site.try_run("--context", context, *command.split())
        assert "ReadOnlyCluster" in answer.error, (command, answer)
        assert primary_id in answer.error


@pytest.mark.long
def test_commands_before_and_after_the_loss_of_the_first_site(
    reader: ProductionReader, primary: Production, tmp_path: Path
) -> None:
    site = reader.site
    check_refusals(site, "shop-standby", site.run_json("--context", "shop", "status")["cluster_id"])
    primary.kill()
    shutil.rmtree(tmp_path / "default")
    assert "repository init" not in site.run("status")
    reader.follow("docs/runbooks/failover.md")
    assert "does not need it" in site.run("status")
    with site.connect_application(2) as client:
        write_person(client, 100)
    statement_id = site.run_json("history", "--database", "orders")["statements"][0]["id"]
    site.run("undo", statement_id, "--yes")
    assert site.run_json("backup")["snapshot"]["id"] in site.run("snapshots")
    site.run("console", "--snapshot", "latest", "--database", "orders", "-c", "SELECT FROM Person")
    site.run("drill")

    # A recovery waits for a restart of the only coordinator.
    [coordinator] = site.coordinators
    coordinator.stop()
    arguments = ["recover", "latest", "--database", "orders", "--as", "again", "--yes"]
    recovery = Daemon(arguments, tmp_path / "recover.log", directory=site.operator, environment=site.environment)
    recovery.start()
    try:
        until(lambda: "Waiting for" in recovery.tail() or not recovery.running, 30, "the recovery waits")
        site.start(coordinator)
        assert recovery.wait(60) == 0, recovery.tail()
    finally:
        recovery.kill()
    assert "--repository offsite" in prepare_standby(site, 3, "back")


@pytest.mark.long
def test_failover_after_a_rotation_of_the_authority(reader: ProductionReader, primary: Production) -> None:
    site = reader.site
    authorities = (site.operator / "shop/certs", site.operator / "shop-standby/certs")
    hosts = dict(zip(authorities, site.hosts.values(), strict=True))
    old_authority = site.application_ca.read_text()

    def distribute_authority() -> None:
        shutil.copy(authorities[0] / "ca.crt", site.application_ca)
        for authority, host in hosts.items():
            for file in host.config.rglob("ca.crt"):
                shutil.copy(authority / "ca.crt", file)
        wait_for_certificate_reload()

    (site.operator / "password").write_text("correct horse battery")
    with reader.open("docs/guide/security.md", second_test=True) as follow_up_to:
        follow_up_to("certs rotate")
        too_early = site.try_run("certs", "rotate", "--directory", str(authorities[1]), "--from-kit", str(site.kit))
        assert "is not newer" in too_early.error
        follow_up_to("--from-kit")
        assert "authority at both sites" in site.run("status")
        follow_up_to("certs issue")
        distribute_authority()
        follow_up_to("--finish")
        for authority, host in hosts.items():
            for directory in host.config.glob("certs/*"):
                shutil.copytree(authority / directory.name, directory, dirs_exist_ok=True)
        wait_for_certificate_reload()
        follow_up_to("users login")
        distribute_authority()
        wait_for_standby(primary, site)
    assert old_authority not in site.application_ca.read_text()
    assert "authorit" not in site.run("status")
    site.run("users", "logout")
    site.run("users", "login", "ada", "--password-file", "password")

    site.run("standby", "promote", "--force", "--yes")
    # An idle primary looks for the marker less often. This write is refused if it has found the marker already.
    site.try_run("--context", "shop", "databases", "create", "late")
    with site.connect_application(2) as client:
        write_person(client, 100)
    reader.wait_for("quiesce --context shop status", "replaced it")
    wait_for_site_archive(site)
    wait_for_copy(site)
    check_refusals(site, "shop", site.read_status()["cluster_id"])
    assert "offsite" not in prepare_standby(site, 3, "back"), "that repository is at the site of the new primary"
