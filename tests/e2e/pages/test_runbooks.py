"""Each runbook repairs its fault on the production fixture. The test causes the fault, and does what the prose says."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from dev.harness.cli import refused
from dev.harness.paths import ROOT
from dev.harness.s3_server import LOCKED_BUCKET, S3Server
from dev.harness.waiting import until
from quiesce import create
from quiesce.errors import NotAuthenticated
from tests.support.e2e.people import contents
from tests.support.e2e.production import DAILY, NAME, Host, wait_for_certificate_reload, wait_for_site_archive
from tests.support.e2e.second_site import open_second_site
from tests.support.e2e.site_data import read_databases, write_person
from tests.support.e2e.small_disks import fill_disk, mount_small_disk
from tests.support.pages.readers import ProductionReader, open_site_reader

pytestmark = pytest.mark.timeout(900)
# The loss of the site may cost only writes that are younger than this.
_RPO_S = 5


def get_host(reader: ProductionReader, number: int) -> Host:
    return reader.site.hosts[f"{reader.site.subnet}.{number}"]


def delete_settings(file: Path, *names: str) -> None:
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join(line for line in lines if line.partition(" = ")[0] not in names))


def start_joining_node(reader: ProductionReader, host: Host, page: str) -> None:
    """Start a node with the settings that a page shows."""
    [settings] = re.findall(r"(?s)```toml\n(.*?)```", (ROOT / page).read_text())
    file = host.config / "node.toml"
    delete_settings(file, "members", "await_restore", *re.findall(r"(?m)^\w+", settings))
    file.write_text(file.read_text() + settings.replace("10.0.0", reader.site.subnet))
    reader.site.start(host.daemons["node"])


def list_objects(server: S3Server, folder: str = "") -> list[str]:
    listing = server.client().list_objects_v2(Bucket=LOCKED_BUCKET, Prefix=f"{NAME}/{folder}")
    return [stored["Key"] for stored in listing["Contents"]]


def wrong_data(reader: ProductionReader) -> None:
    """The commands in the tables run in tests/e2e/recovery/test_recoveries.py."""
    reader.run("""quiesce console --database orders --yes -c "UPDATE Person SET name = 'wrong'" """)
    statement = reader.site.run_json("history", "--database", "orders")["statements"][-1]
    reader.placeholders |= {"STATEMENT": statement["id"], "SNAPSHOT": "latest"}
    reader.follow("docs/runbooks/wrong-data.md")


def repository_damaged(reader: ProductionReader) -> None:
    client = reader.site.s3.client()
    pack = list_objects(reader.site.s3, "packs/")[0]
    content = client.get_object(Bucket=LOCKED_BUCKET, Key=pack)["Body"].read()
    client.put_object(Bucket=LOCKED_BUCKET, Key=pack, Body=content[:100].ljust(len(content), b"x"))
    reader.follow("docs/runbooks/repository-damaged.md")
    reader.run("unset QUIESCE_KEY_FILE")


def node_damaged(reader: ProductionReader) -> None:
    host = get_host(reader, 2)
    host.daemons["node"].stop()
    [manifest] = host.data.glob("store/*/MANIFEST-*")
    manifest.write_bytes(b"")
    reader.site.start(host.daemons["node"])
    reader.wait_for("quiesce status", "Node 2 has repaired itself")
    reader.follow("docs/runbooks/node-damaged.md")


def node_lost(reader: ProductionReader) -> None:
    reader.direct("lost", "10.0.0.3")
    reader.direct("on", "10.0.0.3")
    with reader.open("docs/runbooks/node-lost.md") as follow_up_to:
        follow_up_to("nodes replace")
        reader.direct("on", "operator")
        reader.wait_for("quiesce status", "quiesce nodes replace 3")


def disk_full(reader: ProductionReader) -> None:
    host = get_host(reader, 1)
    node = host.daemons["node"]
    disk = host.data.parent
    node.stop()
    with mount_small_disk(disk, "600m"):
        if not disk.is_mount():
            pytest.skip("only the last runbook did not run: it needs the right to mount a small tmpfs")
        reader.site.start(node)
        fill_disk(disk, leave=20 << 20)
        reader.placeholders["UNNEEDED_DATABASE"] = "people"
        with reader.open("docs/runbooks/disk-full.md") as follow_up_to:
            follow_up_to("doctor")
            (disk / "filler").unlink()


def majority_lost(reader: ProductionReader) -> None:
    page = "docs/runbooks/majority-lost.md"
    with reader.site.connect_application() as client:
        expected = read_databases(client)
    reader.direct("lost", "10.0.0.2 10.0.0.3")
    with reader.open(page) as follow_up_to:
        follow_up_to("systemctl stop")
        reader.direct("on", "10.0.0.1")
        follow_up_to("context add")
        reader.direct("on", "operator")
        follow_up_to("status")
        reader.wait_for("quiesce status", "Cluster shop: 1 node, ")
        follow_up_to("nodes add")
        for number in (2, 3):
            start_joining_node(reader, get_host(reader, number), page)
    with reader.site.connect_application() as client:
        assert read_databases(client) == expected


def ransomware(reader: ProductionReader) -> None:
    site = reader.site
    with site.connect_application() as client:
        write_person(client, 100)
        expected = contents(client, "orders")
        # The history waits for the archive.
        site.run("history", "--database", "orders")
        wait_for_site_archive(site)
        time.sleep(1)
        reader.placeholders["TIME"] = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
        time.sleep(1)
        client.database("orders").command("UPDATE Person SET name = 'pay'")
        site.run("history", "--database", "orders")
    site.lose_site()
    for server in (site.s3, site.offsite_s3):
        bucket = server.client()
        for number, key in enumerate(list_objects(server)):
            bucket.put_object(Bucket=LOCKED_BUCKET, Key=key, Body=b"pay")
            if number % 2:
                bucket.delete_object(Bucket=LOCKED_BUCKET, Key=key)
    for name in ("clean", "clean-copy"):
        reader.addresses[f"s3://{name}/shop2"] = site.s3.address(name, bucket=LOCKED_BUCKET)

    with reader.open("docs/runbooks/ransomware.md") as follow_up_to:
        follow_up_to("--resume")
        for host in site.hosts.values():
            key_file = host.config / "repository.key"
            key_file.write_text(key_file.read_text().splitlines()[0])
            for file in host.config.glob("*.toml"):
                delete_settings(file, "staging", "repositories.source")
        for coordinator in site.coordinators:
            coordinator.stop()
        site.start(*site.coordinators)
        site.wait_for_coordinator()
    refused(site.try_run("databases", QUIESCE_TOKEN=site.application_token), NotAuthenticated)
    site.application_ca = site.operator / "shop2/certs/ca.crt"
    site.application_token = (site.operator / "web.token").read_text().split()[0]
    with site.connect_application(4, 5, 6) as client:
        assert contents(client, "orders") == expected


def key_leaked(reader: ProductionReader) -> None:
    site = reader.site
    authority = reader.site.operator / "shop/certs"

    def distribute_authority() -> None:
        for file in (site.application_ca, *site.operator.parent.glob("*/etc/quiesce/**/ca.crt")):
            shutil.copy(authority / "ca.crt", file)
        wait_for_certificate_reload()

    shutil.copy(get_host(reader, 1).config / "repository.key", site.operator / "leaked.key")
    with reader.open("docs/runbooks/key-leaked.md") as follow_up_to:
        follow_up_to("QUIESCE_KEY_FILE=new.key")
        for host in site.hosts.values():
            shutil.copy(site.operator / "new.key", host.config / "repository.key")
        follow_up_to("certs issue")
        distribute_authority()
        follow_up_to("--finish")
        for directory in site.operator.parent.glob("*/etc/quiesce/certs/*"):
            shutil.copytree(authority / directory.name, directory, dirs_exist_ok=True)
        wait_for_certificate_reload()
        follow_up_to("backup --policy")
        distribute_authority()
        for daemon in site.daemons:
            daemon.stop()
            site.start(daemon)
        site.wait_for_coordinator()
    reader.run("unset QUIESCE_KEY_FILE")


def failover(reader: ProductionReader) -> None:
    primary = reader.site
    primary.back_up()
    with open_second_site(primary, primary.kit.parent.with_name("second"), size=3) as standby:
        with primary.connect_application() as client:
            expected = read_databases(client)
        primary.kill()
        primary.s3.kill()
        reader.run(f"export XDG_CONFIG_HOME={standby.operator}")
        reader.follow("docs/runbooks/failover.md")
        reader.wait_for("quiesce status")
        with standby.connect_application(1) as client:
            assert read_databases(client) == expected
            write_person(client, 200)


# Several incidents share a cluster, because its installation takes longer than most repairs.
@pytest.mark.parametrize(
    "incidents",
    [
        (wrong_data, repository_damaged, node_damaged, node_lost, disk_full),
        (majority_lost, ransomware),
        (key_leaked, failover),
    ],
    ids=lambda incidents: "-".join(incident.__name__ for incident in incidents),
)
def test_runbooks(incidents: tuple[Callable[[ProductionReader], None], ...], tmp_path: Path) -> None:
    with open_site_reader(tmp_path) as reader:
        for incident in incidents:
            incident(reader)


@pytest.mark.promise("P15", fault="the site is lost under writes")
def test_production_guide_then_runbook_keeps_writes_users_and_alarms(tmp_path: Path) -> None:
    """P15, for an operator who does only what the two pages say."""
    with open_site_reader(tmp_path, installed=False) as reader:
        site = reader.site
        receiver = reader.site.alarm_receiver
        reader.follow("docs/guide/production.md")
        assert "no webhook" not in site.run("doctor")

        shutil.copy(site.operator / "shop/certs/ca.crt", site.application_ca)
        site.run("users", "create", "leaver", "--role", "reader", "--no-password")
        deleted_token = site.run("users", "tokens", "create", "leaver").strip()
        site.back_up()
        site.run("console", "--database", "orders", "-c", "CREATE CLASS Sale")
        site.run("users", "create", "joiner", "--role", "writer", "--no-password")
        site.application_token = site.run("users", "tokens", "create", "joiner").strip()
        site.run("users", "delete", "leaver", "--yes")
        with site.connect_application() as client:
            client.database("orders").write([create({"must_survive": True}, class_name="Sale")])
            loss_s = time.monotonic() + _RPO_S
            while time.monotonic() < loss_s:
                client.database("orders").write([create({"must_survive": False}, class_name="Sale")])
                time.sleep(0.1)
        site.lose_site()
        receiver.heartbeats.clear()
        receiver.reports.clear()

        with reader.open("docs/runbooks/site-lost.md") as follow_up_to:
            follow_up_to("--resume")
            with site.connect_application(4, 5, 6) as client:
                assert list(client.database("orders").query("SELECT FROM Sale WHERE must_survive = true"))
            refused(site.try_run("databases", QUIESCE_TOKEN=deleted_token), NotAuthenticated)
            until(
                lambda: "error    Policy nightly has been paused" in site.try_run("status").output,
                60,
                "the pause is an error",
            )
        until(lambda: receiver.heartbeats, 60, "the new cluster sends a heartbeat")

        # A failed backup is reported at once. Most other failures must last for 30 s.
        site.run(
            "policies",
            "create",
            "failing",
            *DAILY,
        )
        site.run("backup", "--policy", "failing", "--node", "99", "--detach")
        until(lambda: "backup-failed" in str(receiver.reports), 60, "the webhook gets the next failure")
