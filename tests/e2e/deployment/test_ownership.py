"""The daemons run as their own user, and an operator works as root."""

import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce, refused
from dev.harness.cluster import Cluster, free_ports, without_test_certificate
from dev.harness.waiting import until
from quiesce.errors import FileAccessDenied, RepositoryUnusable, WrongUser
from tests.support.deployment.hosts import (
    AS_OTHER_USER,
    OTHER_USER,
    give_to_other_user,
    make_directory_of_other_user,
    run_through,
    start_through,
)


@pytest.fixture(scope="module")
def site() -> Iterator[Cluster]:
    """A node and a coordinator that run as another user, and have taken one backup."""
    with without_test_certificate(), make_directory_of_other_user() as directory:
        cluster = Cluster(directory, size=1, coordinator_options={"spool-directory": str(directory / "spool")})
        start_through(cluster, AS_OTHER_USER, AS_OTHER_USER)
        give_to_other_user(directory)
        with cluster:
            with cluster.client() as client, cluster.backups() as backups:
                client.create_database("shop").command("CREATE CLASS Item")
                client.database("shop").command("INSERT INTO Item SET name = 'Ada'")
                backups.create().wait()
            yield cluster


@pytest.fixture(scope="module")
def stopped_site(site: Cluster) -> Path:
    """A directory with copies of the site's `repository` and `data`, which no daemon changes."""
    directory = site.directory / "stopped"
    site.stop()
    shutil.copytree(site.repository, directory / "repository")
    shutil.copytree(site.data(1), directory / "data")
    (directory / "empty").mkdir()
    give_to_other_user(directory)
    return directory


def list_files(directory: Path) -> dict[Path, int]:
    return {path: path.stat().st_ctime_ns for path in (directory, *directory.rglob("*"))}


def write_config(directory: Path, **settings: object) -> Path:
    path = directory / "daemon.toml"
    path.write_text("".join(f"{key} = {json.dumps(value, default=str)}\n" for key, value in settings.items()))
    path.chmod(0o644)
    return path


def read_permission_problems(config: Path) -> str:
    """Return what `quiesce doctor` says about permissions, if it finds a problem."""
    checks = json.loads(quiesce("doctor", "--config", str(config), "--output", "json").output)["checks"]
    problems = [check for check in checks if check["check"] == "host permissions" and check["severity"] == "error"]
    return " ".join(problem["text"] for problem in problems)


@pytest.mark.long
def test_folder_of_root_raises_a_condition_and_only_markers_stop_backups(site: Cluster) -> None:
    site.start()
    coordinator = ("--coordinator", site.coordinator_address)
    config = write_config(site.directory, cluster=site.addresses, repository=site.repository, listen=coordinator[1])

    def read_upkeep_failures() -> str:
        status = json.loads(quiesce("status", "--cluster", site.addresses, *coordinator, "--output", "json").output)
        return " ".join(
            condition["detail"] for condition in status["conditions"] if condition["kind"] == "upkeep-failed"
        )

    # This is what a program leaves behind that ran as root in the repository.
    checks = site.repository / "checks"
    checks.mkdir(0o700)
    leftover = site.repository / "snapshots" / ".lost.1-ab.part"
    leftover.touch()
    os.utime(leftover, (0, 0))
    assert quiesce("backup", *coordinator).code == 0
    assert f"{checks} belongs to root" in until(read_upkeep_failures, 30, "the condition", every_s=0.5)
    assert not leftover.exists()
    assert f"{checks} belongs to root" in read_permission_problems(config)

    writers = site.repository / "writers"
    os.chown(writers, 0, 0)
    refused(quiesce("backup", *coordinator), RepositoryUnusable, f"{writers} belongs to root", "chown")

    give_to_other_user(site.repository)
    assert quiesce("backup", *coordinator).code == 0
    until(lambda: not read_upkeep_failures(), 30, "the condition clears", every_s=0.5)


@pytest.mark.parametrize(
    "command",
    [
        "repository check {repository} --read-data 100%",
        "repository check {repository} --snapshot latest",
        "repository repair {repository}",
        "repository copy {repository} {new}",
        "repository keys add {repository} {new} --label auditor",
        "repository kit write {new} --repository {repository}",
        "restore latest --repository {repository} --data {new}",
        "snapshots save latest {new} --repository {repository}",
        "init shop --host 127.0.0.1 --repository {repository} --directory {new}",
        "coordinator --repository {repository} --listen 127.0.0.1:{port}",
        "node --node-id 1 --data {data} --listen 127.0.0.1:{port}",
        "nodes check {data}",
        "nodes salvage {data} --data {new} --yes",
        "restore latest --repository {repository} --data {empty}",
        "up --data {empty} --nodes 1 --first-port {port}",
    ],
)
def test_root_is_refused_before_it_writes(stopped_site: Path, tmp_path: Path, command: str) -> None:
    files = list_files(stopped_site)
    paths = {name: stopped_site / name for name in ("repository", "data", "empty")} | {"new": tmp_path / "new"}
    answer = quiesce(*command.format(port=free_ports(2)[0], **paths).split())
    refused(answer, WrongUser, f"sudo -u {OTHER_USER.pw_name} quiesce")
    assert list_files(stopped_site) == files
    assert not paths["new"].exists()


def test_root_may_list_and_the_owner_may_check_a_volume_of_root(stopped_site: Path) -> None:
    """Kubernetes leaves a volume to root, and grants access through `fsGroup`."""
    volume = shutil.copytree(stopped_site / "repository", stopped_site.parent / "volume")
    give_to_other_user(volume)
    os.chown(volume, 0, OTHER_USER.pw_gid)
    volume.chmod(0o2770)
    assert quiesce("snapshots", "--repository", str(volume)).code == 0
    refused(quiesce("repository", "check", str(volume)), WrongUser)
    assert run_through(AS_OTHER_USER, "repository", "check", volume, "--read-data", "100%").code == 0


@pytest.mark.parametrize(("pattern", "command"), [("packs/*/*.pack", "check"), ("tables/*", "repair")])
def test_unreadable_object_is_not_damage(stopped_site: Path, pattern: str, command: str) -> None:
    repository = shutil.copytree(stopped_site / "repository", stopped_site.parent / command)
    give_to_other_user(repository)
    path = next(repository.glob(pattern))
    os.chown(path, 0, 0)
    answer = run_through(AS_OTHER_USER, "repository", command, repository, "--read-data", "100%")
    refused(answer, RepositoryUnusable, f"{path} belongs to root")
    assert "damage" not in answer.error
    assert not (repository / "damaged").exists()


@pytest.mark.parametrize("pattern", ["raft", "store/*/MANIFEST-*"])
def test_node_does_not_take_unreadable_files_for_damage(site: Cluster, stopped_site: Path, pattern: str) -> None:
    data = shutil.copytree(stopped_site / "data", stopped_site.parent / f"data-{pattern[:4]}")
    give_to_other_user(data)
    path = next(data.glob(pattern))
    os.chown(path, 0, 0)
    files = list_files(data)
    config = write_config(site.directory, node_id=1, data=data, listen=f"127.0.0.1:{free_ports(1)[0]}")
    for command in (("node", "--config", config), ("nodes", "check", data)):
        refused(run_through(AS_OTHER_USER, *command), FileAccessDenied, f"{path} belongs to root", "chown")
    assert list_files(data) == files
    assert f"{path} belongs to root" in read_permission_problems(config)


@pytest.mark.long
def test_running_node_that_loses_access_stops_without_a_repair(site: Cluster) -> None:
    site.start()
    store = next(path for path in (site.data(1) / "store").iterdir() if path.is_dir())
    os.chown(store, 0, 0)
    with site.backups() as backups:
        # The backup makes RocksDB create a checkpoint.
        backups.create()
    assert site.nodes[1].wait_for_failure() is FileAccessDenied
    assert not (site.data(1) / "damaged").exists()
    give_to_other_user(store)
    site.start()
    with site.client() as client:
        assert len(list(client.database("shop").query("SELECT FROM Item"))) == 1
