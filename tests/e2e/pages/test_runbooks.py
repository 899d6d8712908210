"""Each runbook repairs its fault on the production fixture. The test causes the fault, and does what the prose says."""

import os
import re
import shutil
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from dev.harness.cli import refused
from dev.harness.paths import ROOT
from dev.harness.s3_server import LOCKED_BUCKET, S3Server
from dev.harness.waiting import until
from quiesce import create
from quiesce.errors import DamagedObject, NotAuthenticated, RepositoryKeyRequired
from quiesce.records.changes import ChangePosition
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.encrypted import EncryptedStore
from quiesce_core.repository.keys.key_files import read_key_file
from quiesce_core.repository.storage.storage import CHANGES, TABLES, format_manifest_name
from quiesce_core.snapshot.manifest import encode_manifest
from tests.support.e2e.people import contents
from tests.support.e2e.production import (
    DAILY,
    NAME,
    Host,
    Production,
    has_copy_window,
    wait_for_certificate_reload,
    wait_for_site_archive,
)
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


def mark_bucket_time() -> str:
    """Return a time in whole seconds that separates the objects written so far from all later ones."""
    time.sleep(1)
    bucket_time = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
    time.sleep(1)
    return bucket_time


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
        reader.placeholders["TIME"] = mark_bucket_time()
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
                delete_settings(file, "staging", "repositories.source", "min_lock_days.source")
        for coordinator in site.coordinators:
            coordinator.stop()
        site.start(*site.coordinators)
        site.wait_for_coordinator()
    refused(site.try_run("databases", QUIESCE_TOKEN=site.application_token), NotAuthenticated)
    site.application_ca = site.operator / "shop2/certs/ca.crt"
    site.application_token = (site.operator / "web.token").read_text().split()[0]
    with site.connect_application(4, 5, 6) as client:
        assert contents(client, "orders") == expected


def replace_authority(reader: ProductionReader, follow_up_to: Callable[[str], None]) -> None:
    """Follow procedure A of the runbook for a leaked key."""
    site = reader.site
    authority = reader.site.operator / "shop/certs"

    def distribute_authority() -> None:
        for file in (site.application_ca, *site.operator.parent.glob("*/etc/quiesce/**/ca.crt")):
            shutil.copy(authority / "ca.crt", file)
        wait_for_certificate_reload()

    follow_up_to("certs issue")
    distribute_authority()
    follow_up_to("--finish")
    for directory in site.operator.parent.glob("*/etc/quiesce/certs/*"):
        shutil.copytree(authority / directory.name, directory, dirs_exist_ok=True)
    wait_for_certificate_reload()
    follow_up_to("repository init")
    distribute_authority()
    for daemon in site.daemons:
        daemon.stop()
        site.start(daemon)
    site.wait_for_coordinator()


def switch_repositories(site: Production, repository: str, offsite: str) -> None:
    """Give all hosts the key in `new.key` and the new addresses, while the coordinators are stopped."""
    for coordinator in site.coordinators:
        coordinator.stop()
    for host in site.hosts.values():
        shutil.copy(site.operator / "new.key", host.config / "repository.key")
        for file in host.config.glob("*.toml"):
            file.write_text(file.read_text().replace(site.repository, repository).replace(site.offsite, offsite))
    site.repository = repository
    site.offsite = offsite
    site.start(*site.coordinators)
    site.wait_for_coordinator()


def forge_backups(site: Production, source_id: str, forged_ids: tuple[str, ...]) -> None:
    """With `leaked.key`, store a snapshot under other ids and replace a change file, in both repositories."""
    with patch.dict(os.environ, site.environment, clear=True):
        for address in (site.repository, site.offsite):
            stolen = open_repository(address, key=read_key_file(site.operator / "leaked.key"))
            source = stolen.read_manifest(source_id)
            for forged_id in forged_ids:
                forgery = replace(source, snapshot_id=forged_id, label="forged")
                stolen.objects.replace(format_manifest_name(forged_id), encode_manifest(forgery))
            first_change_file = min(info.name for info in stolen.objects.list_objects(CHANGES))
            stolen.objects.replace(first_change_file, b"forged")


def download_objects(site: Production, *prefixes: str) -> dict[str, bytes]:
    """Return objects of the old repository by name, still encrypted."""
    bucket = site.s3.client()
    keys = [key for prefix in prefixes for key in list_objects(site.s3, prefix)]
    return {
        key.removeprefix(f"{NAME}/"): bucket.get_object(Bucket=LOCKED_BUCKET, Key=key)["Body"].read() for key in keys
    }


def list_snapshots(site: Production, address: str, key_file: Path) -> dict[str, Any]:
    listing = site.run_json("snapshots", "--repository", address, "--key-file", str(key_file))
    return {snapshot["id"]: snapshot for snapshot in listing["snapshots"]}


def check_copy_by_checksums(site: Production, noted_manifests: dict[str, bytes], genuine_ids: set[str]) -> None:
    """Check the runbook's way without version times: keep only the manifests that were noted before the leak."""
    source = site.operator / "private"
    objects = download_objects(site, "format.json", "keys/", "packs/", "tables/")
    objects |= download_objects(site, "snapshots/").items() & noted_manifests.items()
    for name, content in objects.items():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(content)
    for target in ("./intact", "./tampered"):
        site.run("repository", "init", target, "--key-file=new.key", "--recovery-key-file=new-recovery.key")

    site.run("repository", "copy", str(source), "./intact", "--key-file=both.key")
    assert list_snapshots(site, "./intact", site.operator / "new.key").keys() == genuine_ids

    stolen = open_repository(source, key=read_key_file(site.operator / "leaked.key"))
    for table in list(stolen.objects.list_objects(TABLES)):
        stolen.objects.replace(table.name, bytes(table.size))
    refused(site.try_run("repository", "copy", str(source), "./tampered", "--key-file=both.key"), DamagedObject)
    assert not list_snapshots(site, "./tampered", site.operator / "new.key")


def check_leaked_key_is_useless(site: Production, snapshot_id: str) -> None:
    """Check that the old key cannot open the current repository, and that a manifest under that key is rejected."""
    leaked_key = read_key_file(site.operator / "leaked.key")
    refused(site.try_run("snapshots", "--repository", site.repository, "--key-file=leaked.key"), RepositoryKeyRequired)
    with patch.dict(os.environ, site.environment, clear=True):
        old = open_repository(site.s3.address(NAME, bucket=LOCKED_BUCKET), key=leaked_key).encrypted
        new = open_repository(site.repository, key=read_key_file(site.kit)).encrypted
        assert old is not None
        assert new is not None
        name = format_manifest_name(snapshot_id)
        EncryptedStore(new.inner, old.keyring).replace(name, old.get(name))
        options = ("--repository", site.repository, "--key-file", str(site.kit), "--data=forged")
        refused(site.try_run("restore", snapshot_id, *options), DamagedObject)
        new.delete(name)


def key_leaked(reader: ProductionReader) -> None:
    site = reader.site
    new_repository = site.s3.address("new", bucket=LOCKED_BUCKET)
    new_offsite = f"{site.offsite_s3.address('new', bucket=LOCKED_BUCKET)}&profile=offsite"
    reader.addresses |= {"s3://new-backups/shop": new_repository, "s3://new-offsite/shop?profile=offsite": new_offsite}
    old_id = site.back_up()
    old_snapshots = list_snapshots(site, site.repository, site.kit)
    noted_manifests = download_objects(site, "snapshots/")
    reader.placeholders |= {"PINNED_ID": old_id, "TIME": mark_bucket_time()}

    shutil.copy(get_host(reader, 1).config / "repository.key", site.operator / "leaked.key")
    with site.connect_application() as client:
        write_person(client, 100)
    late_id = site.back_up()
    # The attacker replaces a snapshot from before the leak and one from after it, and adds one that looks old.
    invented_id = "20200101T000000Z-000000"
    forge_backups(site, late_id, (old_id, late_id, invented_id))
    assert list_snapshots(site, site.repository, site.kit)[old_id]["label"] == "forged"

    with reader.open("docs/runbooks/key-leaked.md") as follow_up_to:
        replace_authority(reader, follow_up_to)
        follow_up_to("backup --policy")
        switch_repositories(site, new_repository, new_offsite)
    reader.run("unset QUIESCE_KEY_FILE")
    reader.wait_for("quiesce status", "Recovery window: .* to ")
    fresh_id = site.back_up()

    for number, address in enumerate((new_repository, new_offsite)):
        snapshots = list_snapshots(site, address, site.kit)
        assert snapshots.keys() >= {*old_snapshots, fresh_id}
        assert snapshots.keys().isdisjoint({late_id, invented_id})
        options = ("--repository", address, "--key-file", str(site.kit), f"--data=restored-{number}", "--nodes=1")
        assert site.run_json("restore", old_id, *options)["content_id"] == old_snapshots[old_id]["content_id"]
        assert snapshots[old_id]["pinned"]
    check_leaked_key_is_useless(site, invented_id)
    check_copy_by_checksums(site, noted_manifests, old_snapshots.keys() - {old_id})


def failover(reader: ProductionReader) -> None:
    primary = reader.site
    snapshot_id = primary.back_up()
    index = list_snapshots(primary, primary.offsite, primary.kit)[snapshot_id]["log_position"]["index"]

    def has_copied_changes() -> bool:
        status = primary.read_status()
        if not has_copy_window(status):
            return False
        return ChangePosition.parse(status["archive"]["copies"][0]["archived"]) >= ChangePosition(index)

    # A standby starts from the latest snapshot, and needs the copied changes to reach it.
    until(has_copied_changes, 60, "the copied archive reaches the snapshot")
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
@pytest.mark.long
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


@pytest.mark.long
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
