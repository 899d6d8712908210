"""All that a release has stored opens in this version. tests/compat/upgrade/site_files.py describes the sites.

These tests fail if a format changes without a reader for the old one. Add the reader, and never record a site again.
Every certificate and authority of a site has expired, so the tests take the steps that the guides give for that.
"""

import asyncio
import json
import shutil
import socket
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from dev.harness.builds import read_releases
from dev.harness.cli import quiesce
from dev.harness.cluster import free_port_range, reserve_loopback_subnet, set_variables, without_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce import Client, ConstraintViolated, Coordinator, DuplicateKey, NotAllowed, NotAuthenticated
from quiesce.contexts import read_contexts
from quiesce.errors import FileUnusable, LogInFailed
from quiesce_coordinator.repositories.known_repositories import KnownRepositories
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.key_files import KeyFile, read_kit
from quiesce_core.repository.markers import read_member_addresses
from quiesce_core.repository.repository import Repository
from quiesce_core.server.daemon_certificate import DaemonCertificate
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_node.levels import LEVEL
from tests.compat.upgrade import site_client
from tests.compat.upgrade.site_files import (
    COORDINATOR_IDS,
    NODE_IDS,
    PASSWORD,
    SITES,
    Site,
    assert_preserved,
    read_expected,
    running,
    unpack_site,
)

type Expected = Mapping[str, Any]

_LOCK_PORT = 7000
VERSIONS = sorted(path.name.removesuffix(".tar.xz") for path in SITES.glob("*.tar.xz"))
# `test_site_is_rebuilt_from_its_kit_and_repositories` restores the end of the archive.
EARLIER_POINTS = [(version, name) for version in VERSIONS for name in read_expected(version)["points"] if name != "end"]


def test_each_published_release_has_a_recorded_site() -> None:
    published = sorted(release.version for release in read_releases().values() if release.commit)
    assert published == VERSIONS, "Record it with: .venv/bin/python -m tests.compat.upgrade.record_site VERSION"


def run(site: Site, *arguments: object) -> str:
    """Run `quiesce` with the site's contexts file, and return its output. It must succeed."""
    answer = quiesce(*map(str, arguments), directory=site.root, environment=site.environment, timeout_s=120)
    assert answer.code == 0, f"{arguments}\n{answer.output}\n{answer.error}"
    return answer.output


def run_json(site: Site, *arguments: object) -> Any:
    return json.loads(run(site, *arguments, "--output=json").splitlines()[-1])


def open_with_kit(site: Site) -> Repository:
    return open_repository(site.repository, key=KeyFile.from_kit(read_kit(site.kit)))


@contextmanager
def use_contexts(site: Site) -> Iterator[None]:
    """Let the clients in this process take their credentials from the site's contexts file."""
    with without_test_certificate(), set_variables(XDG_CONFIG_HOME=site.environment["XDG_CONFIG_HOME"]):
        yield


@contextmanager
def lock_host(host: str) -> Iterator[None]:
    """Reserve the first host of a recorded cluster, which a test in a second checkout may be using."""
    with ExitStack() as stack:

        def try_lock() -> bool:
            with suppress(OSError):
                return bool(stack.enter_context(socket.create_server((host, _LOCK_PORT))))
            return False

        until(try_lock, 60, f"no other test uses {host}")
        yield


def check_data(client: Client, recorded: Expected) -> None:
    """Compare all data with the recording, and check that the schema and the unique indexes still refuse writes."""
    assert_preserved(site_client.read_data(client), recorded)
    shop = client.database("shop")
    [sample] = shop.scan(class_name="Sample")
    assert {name: sample[name] for name in site_client.VALUES} == site_client.VALUES
    for statement in ("INSERT INTO Employee SET name = 'GRÖßE'", "INSERT INTO Offer SET day = '2001-03-20'"):
        with pytest.raises(DuplicateKey):
            shop.command(statement)
    for statement in ("INSERT INTO Person SET age = 1", "INSERT INTO Person SET name = 'unborn', age = -1"):
        with pytest.raises(ConstraintViolated):
            shop.command(statement)


def check_users(site: Site, client: Client, expected: Expected) -> None:
    assert_preserved(site_client.read_users(client), expected["users"])
    assert client.users.log_in("ada", PASSWORD).token
    for name, password in (("ada", "wrong password"), ("locked", PASSWORD)):
        with pytest.raises(LogInFailed):
            client.users.log_in(name, password)

    def connect(token_name: str) -> Client:
        return Client(
            site.node_addresses, ca=site.authority / "ca.crt", token=expected["tokens"][token_name], timeout=60
        )

    with connect("valid") as application:
        application.database("shop").command("INSERT INTO Person SET name = 'after the upgrade'")
        with pytest.raises(NotAllowed):
            application.database("shop").command("CREATE CLASS Forbidden")
        with pytest.raises(NotAllowed):
            list(application.database("types").scan(cluster=0))
    for token_name in ("expired", "revoked"):
        with connect(token_name) as application, pytest.raises(NotAuthenticated):
            list(application.database("shop").scan(class_name="Sample"))


def check_remembered_repositories(site: Site, expected: Expected) -> None:
    """Check what a coordinator would expect at the recorded paths. At their new paths, it accepts any id."""
    recorded_site = Site(Path(expected["root"]), site.subnet)
    locations = {"default": str(recorded_site.repository), "offsite": str(recorded_site.offsite)}
    credentials = DaemonCertificate(site.authority / "coordinator-1").credentials

    async def read_protection() -> dict[str, Any]:
        async with DaemonClient(site.node_addresses, credentials, timeout=120) as client:
            known = KnownRepositories(client, locations, {})
            await known.load()
        return {name: known.get_expected_protection(location)._asdict() for name, location in locations.items()}

    recorded = {name: status["protection"] for name, status in expected["repositories"].items()}
    assert_preserved(asyncio.run(read_protection()), recorded)


def check_policies(site: Site, coordinator: Coordinator, policy_file: Path, expected: Expected) -> None:
    assert_preserved(site_client.read_policies(coordinator), expected["policies"])
    changes = run_json(site, "policies", "apply", f"--file={policy_file}", "--dry-run")["changes"]
    assert [change["action"] for change in changes] == ["unchanged"] * len(expected["policies"])


def check_new_backup(site: Site, coordinator: Coordinator, expected: Expected) -> None:
    """Check that the policy backs up and archives new writes, and that overdue retention spares the pin."""

    def is_verified_by_all_nodes() -> bool:
        snapshot_id = run_json(site, "backup", "--policy=nightly")["snapshot"]["id"]
        content_ids = open_with_kit(site).read_manifest(snapshot_id).replica_content_ids or {}
        assert len(set(content_ids.values())) <= 1, content_ids
        return len(content_ids) == len(NODE_IDS)

    run(site, "policies", "update", "nightly", "--resume", "--wait")
    # A backup does not wait for a slow replica, but the node that has applied the release's log again must agree too.
    until(is_verified_by_all_nodes, 30, "all nodes verify a snapshot")

    run(site, "console", "--database=shop", "-c", "INSERT INTO Person SET name = 'after the backup'")
    run(site, "restore-points", "create", "upgraded")
    query = "SELECT count(*) AS people FROM Person WHERE name LIKE 'after the %'"
    shop = coordinator.snapshot_records.open("latest", "shop", at="upgraded")
    assert [row["people"] for row in shop.query(query)] == [2]

    run(site, "snapshots", "forget", "--policy=nightly", "--yes")
    recorded = expected["snapshots"]["default"].values()
    pins = {snapshot.id: snapshot.proto.pinned for snapshot in coordinator.snapshots.list()}
    assert_preserved(pins, {snapshot["id"]: snapshot["pinned"] for snapshot in recorded if snapshot["pinned"]})


def move_kit_and_repositories(lost: Site, directory: Path) -> Site:
    """Return an empty site with what has survived the lost one."""
    site = Site(directory, reserve_loopback_subnet())
    site.safe.mkdir(parents=True)
    for source, target in ((lost.kit, site.kit), (lost.repository, site.repository), (lost.offsite, site.offsite)):
        source.rename(target)
    return site


def replace_expired_certificates(site: Site) -> None:
    """Follow "Replace the certificate authority" in docs/guide/security.md."""
    daemons = [(node, f"node-{node}") for node in NODE_IDS]
    daemons += [(node, f"coordinator-{node}") for node in COORDINATOR_IDS]
    directory = f"--directory={site.authority}"
    run(site, "certs", "rotate", directory)
    run(site, "certs", "issue", *(name for _, name in daemons), directory)
    run(site, "certs", "rotate", "--finish", directory)
    for node, name in daemons:
        installed = site.get_host_directory(node) / "certs" / name
        shutil.copytree(site.authority / name, installed, dirs_exist_ok=True)
        shutil.copy(site.authority / "ca.crt", installed)


def check_contexts(site: Site, version: str) -> None:
    """Check the contexts of `users login`, whose tokens have expired. A new login writes the file."""
    before = read_contexts()
    assert before.current == "shop"
    personal = before.contexts["personal"]
    assert (personal.cluster, personal.coordinator) == (site.node_addresses, site.coordinator_addresses)
    assert (personal.ca, personal.verify_host) == (str(site.authority / "ca.crt"), False)
    assert personal.cluster_id
    assert quiesce("users", "--context=personal", environment=site.environment).failure is NotAuthenticated
    name = "personal" if version == "0.6.0" else "ingress"
    run(site, "users", "login", "ada", f"--password-file={site.password_file}", f"--context={name}")
    assert "web" in run(site, "users", f"--context={name}")

    after = read_contexts()
    assert (after.contexts[name].ca, after.contexts[name].verify_host) == (personal.ca, name == "ingress")
    del before.contexts[name], after.contexts[name]
    assert after == before


@pytest.mark.extended
@pytest.mark.promise("P33", fault="a release's daemons were killed, and its certificates have expired")
@pytest.mark.parametrize("version", VERSIONS)
def test_site_starts_from_its_directories(version: str, tmp_path: Path) -> None:
    site, expected = unpack_site(version, tmp_path)
    # A node would repair a store that it cannot read, and so hide the failure.
    for node in NODE_IDS:
        run(site, "nodes", "check", site.get_data_directory(node))
    replace_expired_certificates(site)

    with lock_host(site.hosts[1]), use_contexts(site), running(*site.create_nodes()):
        with Client(site.node_addresses, timeout=120) as client:
            # The next audited call deletes these entries, because they are older than 90 days.
            assert_preserved(site_client.read_audit_log(client), expected["audit_log"])
            check_data(client, expected["data"])
            check_users(site, client, expected)
            check_remembered_repositories(site, expected)
            until(lambda: client.admin.members().proto.level.level == LEVEL, 30, "the cluster level rises")
        check_contexts(site, version)

        with running(*site.create_coordinators()), Coordinator(site.coordinator_addresses, timeout=120) as coordinator:
            until(lambda: quiesce("policies", environment=site.environment).code == 0, 30, "a coordinator leads")
            check_policies(site, coordinator, site.policy_file, expected)
            assert [policy.proto.spec.name for policy in coordinator.policies.list() if policy.paused] == ["types"]
            assert_preserved(site_client.read_jobs(coordinator), expected["jobs"])
            for name, status in site_client.read_repositories(coordinator).items():
                assert status["kits_written_ms"] == expected["repositories"][name]["kits_written_ms"]
            check_new_backup(site, coordinator, expected)
        run(site, "users", "audit", "--verify")
    assert not list(tmp_path.glob("data-*/repair.json"))
    assert not list(tmp_path.glob("data-*/damaged*"))


@pytest.mark.extended
@pytest.mark.promise("P33", fault="only a release's kit and repositories are left, and its authority has expired")
@pytest.mark.parametrize("version", VERSIONS)
def test_site_is_rebuilt_from_its_kit_and_repositories(version: str, tmp_path: Path) -> None:
    """Follows docs/runbooks/site-lost.md. Restored policies are paused, so retention has not deleted anything yet."""
    lost, expected = unpack_site(version, tmp_path / "lost")
    site = move_kit_and_repositories(lost, tmp_path / "new")
    policy_file = lost.policy_file.rename(tmp_path / lost.policy_file.name)
    shutil.rmtree(lost.root)

    with use_contexts(site):
        answer = quiesce(
            "init", f"--from-kit={site.kit}", *site.init_options, directory=site.root, environment=site.environment
        )
        assert answer.code == 0, answer.error
        assert "authority of this kit has expired" in " ".join(answer.error.split())
        alarms = read_kit(site.root / "shop" / site.kit.name).alarms
        assert {"webhook": alarms.webhook, "heartbeats": alarms.heartbeats} == expected["alarms"]

        with running(*site.create_nodes(), *site.create_coordinators()):
            run(site, "restore", "--at=end")
            with Client(site.node_addresses, timeout=120) as client:
                check_data(client, expected["points"]["end"]["data"])
                check_users(site, client, expected)
            with Coordinator(site.coordinator_addresses, timeout=120) as coordinator:
                check_policies(site, coordinator, policy_file, expected)
                assert_preserved(site_client.read_snapshots(coordinator), expected["snapshots"])
                assert_preserved(site_client.read_restore_points(coordinator), expected["restore_points"])
                check_new_backup(site, coordinator, expected)


@pytest.mark.extended
def test_standby_is_not_created_from_a_kit_whose_authority_has_expired(tmp_path: Path) -> None:
    lost, _ = unpack_site(VERSIONS[-1], tmp_path / "lost")
    site = move_kit_and_repositories(lost, tmp_path / "new")
    options = (f"--from-kit={site.kit}", "--standby", *site.init_options)
    answer = quiesce("init", *options, directory=site.root, environment=site.environment)
    assert answer.failure is FileUnusable
    assert "the primary would not trust a new one" in answer.error


@pytest.mark.extended
@pytest.mark.parametrize("version", VERSIONS)
def test_repositories_have_no_unreadable_object_and_open_with_each_key(version: str, tmp_path: Path) -> None:
    site, expected = unpack_site(version, tmp_path)
    for key_file in (site.kit, site.personal_key, site.get_host_directory(1) / "repository.key"):
        run(site, "repository", "keys", "test", site.repository, key_file)
    for repository in (site.repository, site.offsite):
        run(site, "repository", "check", repository, "--read-data=100%", f"--key-file={site.kit}")
    # Neither the check nor a restore reads the indexes of packs.
    opened = open_with_kit(site)
    assert read_member_addresses(opened.objects, "grown") == set(expected.get("added_members", ()))
    packs = opened.list_packs()
    assert packs
    for pack, info in packs.items():
        assert opened.read_pack_index(pack, info.size)


def restore_and_check(site: Site, recorded: Expected, *source: object) -> None:
    """Restore one node into a directory, start it, and compare its data."""
    port = free_port_range(2)
    data = site.root / "restored"
    run(site, "restore", *source, f"--data={data}", "--nodes=1", f"--first-port={port}")
    address = f"127.0.0.1:{port + 1}"
    node = Daemon(["node", "--node-id=1", f"--data={data}/node-1", f"--listen={address}"], site.root / "node.log")
    with running(node), Client(address, timeout=120) as client:
        check_data(client, recorded)


@pytest.mark.extended
@pytest.mark.parametrize(("version", "point_name"), EARLIER_POINTS)
def test_recovery_point_restores_with_the_kit(version: str, point_name: str, tmp_path: Path) -> None:
    site, expected = unpack_site(version, tmp_path)
    point = expected["points"][point_name]
    restore_and_check(
        site, point["data"], point["argument"], f"--repository={site.repository}", f"--key-file={site.kit}"
    )


@pytest.mark.extended
@pytest.mark.parametrize(("file_name", "point_name"), [("plain", "snapshot"), ("encrypted", "snapshot with deltas")])
@pytest.mark.parametrize("version", VERSIONS)
def test_snapshot_file_restores(version: str, file_name: str, point_name: str, tmp_path: Path) -> None:
    site, expected = unpack_site(version, tmp_path)
    options = [f"--passphrase-file={site.password_file}"] if file_name == "encrypted" else []
    restore_and_check(site, expected["points"][point_name]["data"], site.safe / f"{file_name}.snapshot", *options)


@pytest.mark.promise("P33")
@pytest.mark.parametrize("version", VERSIONS)
def test_up_starts_its_directory(version: str, tmp_path: Path) -> None:
    site, expected = unpack_site(version, tmp_path)
    # This is the remedy that `quiesce up` names for an expired authority.
    run(site, "certs", "rotate", f"--directory={site.local / 'certs'}")
    up = site.create_daemon("up", ["up", f"--data={site.local}", "--output=json"])
    with lock_host(site.local_host), use_contexts(site), running(up):
        result = up.wait_for_result()
        assert result["members"] == {"1": f"{site.local_host}:7101"}
        with Client(result["members"]["1"], timeout=120) as client:
            check_data(client, expected["points"]["snapshot with deltas"]["data"])
        assert up.stop() == 0
