"""Records the site of a release, with that release's own command, daemons and client. site_files.py lists its files.

    .venv/bin/python -m tests.compat.upgrade.record_site VERSION

CHANGELOG.md must list the version with its commit. past_clock.c runs the release with a date in the past, so that
its certificates, its authority and its logins have already expired, and all its schedules are due. A test that opens
the site today therefore sees what it will see in any later year.
"""

import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, override

from dev.harness.builds import Build, build_version, read_releases
from dev.harness.daemon import SMALL_BALLAST, Daemon
from dev.harness.waiting import until
from tests.compat.upgrade import site_client
from tests.compat.upgrade.site_files import COORDINATOR_IDS, EXPECTED_FILE, NODE_IDS, PASSWORD, SITES, Site, running

# An authority is valid for ten years.
_AGE = timedelta(days=11 * 365)
# A recorded time has this distance to the writes before and after it.
_PAUSE_S = 1.5
_NEW_ROADS = (
    "CREATE EDGE Road FROM (SELECT FROM City WHERE name = 'Ulm') TO (SELECT FROM City)",
    "DELETE EDGE Road WHERE in.name = 'Ulm'",
)
# What a sole initial member writes when its cluster grows. The site's own cluster has three initial members.
_WRITE_MEMBERS_MARKER = """
import sys
from quiesce_core.repository import markers, open_repository
repository, key_file, address = sys.argv[1:]
key = open(key_file).read().split()[0]
markers.add_member_addresses(open_repository(repository, key=key).objects, "grown", {address}, 0)
"""
# Reserved disk space, and RocksDB's diagnostic logs, which describe the machine.
_OMITTED_FILES = ("ballast", ".ballast", "LOG", "LOG.old.*", "logs")


class Recorder(Site):
    """A site that a release runs. `expected` collects its answers."""

    def __init__(self, root: Path, build: Build, clock_library: Path) -> None:
        self.version = tuple(map(int, build.name.split(".")))
        # A node's addresses are part of its data. Each release has its own, which the harness gives to no other test.
        major, minor, patch = self.version
        super().__init__(root, f"127.{100 + 10 * major + patch}.{minor}")
        self.build = build
        self.expected: dict[str, Any] = {"root": str(root), "subnet": self.subnet, "points": {}}
        self.environment |= SMALL_BALLAST
        self.environment["LD_PRELOAD"] = str(clock_library)
        self.environment.pop("PYTHONPATH", None)

    @override
    def create_daemon(self, name: str, arguments: Sequence[str]) -> Daemon:
        log = self.root / "logs" / f"{name}.log"
        return Daemon(arguments, log, directory=self.root, environment=self.environment, python=self.build.python)

    def run_python(self, *arguments: object) -> str:
        command = [self.build.python, "-P", *map(str, arguments)]
        options: dict[str, Any] = {"cwd": self.root, "env": self.environment, "stdin": subprocess.DEVNULL}
        return subprocess.check_output(command, text=True, timeout=300, **options)

    def run(self, *arguments: object) -> str:
        """Run the release's `quiesce`, and return its output."""
        print("quiesce", *arguments, flush=True)
        return self.run_python("-m", "quiesce_cli", *arguments)

    def run_json(self, *arguments: object) -> Any:
        return json.loads(self.run(*arguments, "--output=json").splitlines()[-1])

    def succeeds(self, *arguments: object) -> bool:
        try:
            self.run(*arguments)
        except subprocess.CalledProcessError:
            return False
        return True

    def call_client(self, function: Any) -> Any:
        """Call a function of site_client.py with the release's client library."""
        arguments = (function.__name__, self.node_addresses, self.coordinator_addresses)
        return json.loads(self.run_python(site_client.__file__, *arguments))

    def execute(self, *statements: str, database: str = "shop") -> None:
        self.run("console", f"--database={database}", "--yes", "-c", ";".join(statements))

    def record_point(self, name: str, argument: str) -> None:
        """Record the current data as what `quiesce restore ARGUMENT` must restore."""
        self.expected["points"][name] = {"argument": argument, "data": self.call_client(site_client.read_data)}

    def back_up(self, label: str, *options: str) -> Any:
        return self.run_json("backup", f"--label={label}", *options)["snapshot"]


def compile_clock_library(directory: Path) -> Path:
    library = directory / "past_clock.so"
    source = Path(__file__).with_name("past_clock.c")
    age = f"-DAGE_S={_AGE.total_seconds():.0f}"
    subprocess.run(["cc", "-std=c23", "-shared", "-fPIC", age, "-o", library, source], check=True, timeout=120)
    return library


def create_cluster(site: Recorder) -> None:
    # Nothing listens at this address of the site.
    alarms = f"http://{site.hosts[1]}:7199"
    site.run("init", "shop", *site.init_options, f"--webhook={alarms}/hook", f"--heartbeat={alarms}/ping")
    site.expected["alarms"] = {"webhook": f"{alarms}/hook", "heartbeats": {"nightly": f"{alarms}/ping"}}
    site.safe.mkdir()
    shutil.move(site.root / "shop" / site.kit.name, site.kit)
    site.password_file.write_text(f"{PASSWORD}\n")
    for node in NODE_IDS:
        with (site.get_host_directory(node) / "node.toml").open("a") as file:
            file.write('election_timeout = "2s"\ncache_size = "32MiB"\nscrub_period = "14d"\n')
    for node in COORDINATOR_IDS:
        with (site.get_host_directory(node) / "coordinator.toml").open("a") as file:
            file.write('garbage_grace = "2d"\n')


def write_data_and_users(site: Recorder) -> None:
    site.run("import", site.build.directory / "examples" / "all-types-3.2.34.json.gz", "--database=types")
    site.call_client(site_client.write_data)
    password = f"--password-file={site.password_file}"
    site.run("users", "create", "ada", "--role=admin", "--role=purger", password)
    site.run("users", "create", "locked", "--role=reader", password)
    site.run("users", "update", "locked", "--lock")
    site.run("users", "create", "web", "--role=writer", "--database=shop", "--no-password")
    create_token = ("users", "tokens", "create", "web")
    site.expected["tokens"] = {"revoked": site.run(*create_token).strip()}
    site.run("users", "tokens", "revoke", "--user=web")
    site.expected["tokens"]["valid"] = site.run(*create_token, "--description=web server").strip()
    site.expected["tokens"]["expired"] = site.run(*create_token, "--expires=30d").strip()


def add_contexts(site: Recorder) -> None:
    addresses = (f"--cluster={site.node_addresses}", f"--coordinator={site.coordinator_addresses}")
    options = (*addresses, f"--ca={site.authority / 'ca.crt'}")
    site.run("context", "add", "personal", *options)
    site.run("users", "login", "ada", f"--password-file={site.password_file}", "--context=personal")
    if site.version >= (0, 7):
        site.run("context", "add", "ingress", *options, "--verify-host")
        site.run("users", "login", "ada", f"--password-file={site.password_file}", "--context=ingress")


def create_policies(site: Recorder) -> None:
    schedule = ("--cron=30 2 1 1 *", "--zone=Europe/Berlin", "--drill-cron=0 5 1 1 *")
    retention = ("--continuous=7d", "--keep-daily=14", "--keep-last=3", "--copy-to=offsite")
    assertion = "--assert=shop:SELECT count(*) > 1000 FROM Person"
    site.run("policies", "create", "nightly", *schedule, *retention, assertion, "--wait")
    site.run("policies", "create", "types", "--every=30d", "--database=types", "--rate-limit=50M", "--keep-within=90d")
    site.run("policies", "update", "types", "--pause")
    site.policy_file.write_text(site.run("policies", "--output=yaml"))


def write_history(site: Recorder) -> None:
    """Change the data between snapshots, and record each kind of recovery point."""
    first_id = site.back_up("first", "--policy=nightly")["id"]
    site.record_point("snapshot", "first")
    site.run("snapshots", "pin", first_id, "--reason=before the migration")
    site.run("snapshots", "save", first_id, site.safe / "plain.snapshot", "--plain")
    cluster_key = f"--key-file={site.get_host_directory(1) / 'repository.key'}"
    site.run("repository", "keys", "rotate", site.repository, site.kit, cluster_key, "--yes")
    site.run("repository", "keys", "add", site.repository, site.personal_key, "--label=auditor", cluster_key)

    site.execute(
        "UPDATE Person SET city = 'Bonn' WHERE name = 'person 3'",
        "DELETE FROM Person WHERE name = 'person 4'",
        "DROP CLASS Dropped",
        "CREATE VERTEX City SET name = 'Ulm'",
        *_NEW_ROADS,
    )
    time.sleep(_PAUSE_S)
    site.record_point("time", f"--at={(datetime.now(UTC) - _AGE).isoformat(timespec='milliseconds')}")
    site.execute("UPDATE Person SET city = 'Bonn' WHERE name = 'person 5'")
    second = site.back_up("second", "--policy=nightly")
    assert second["delta_pages"]
    site.record_point("snapshot with deltas", second["id"])
    passphrase = f"--passphrase-file={site.password_file}"
    site.run("snapshots", "save", second["id"], site.safe / "encrypted.snapshot", passphrase)
    site.run("drill", "--policy=nightly")

    site.execute("INSERT INTO Person SET name = 'person 4', city = 'Bonn'", *_NEW_ROADS)
    if site.version >= (0, 7):
        site.run("restore-points", "create", "marked")
        site.record_point("restore point", "--at=marked")
    site.run("recover", first_id, "--database=types", "--as=recovered", "--yes")
    site.execute("CREATE PROPERTY Person.email STRING", "UPDATE Person SET email = 'a@example.com' WHERE age = 7")
    site.record_point("end", "--at=end")

    # These leave a tombstone, a garbage list, and the position of a check.
    deleted_id = site.back_up("deleted", "--database=types")["id"]
    site.run("snapshots", "delete", deleted_id, "--yes")
    site.run("snapshots", "prune")
    site.run("repository", "check", site.repository, "--read-data=50%", cluster_key)
    if site.version >= (0, 8):
        key_file = site.get_host_directory(1) / "repository.key"
        site.expected["added_members"] = [f"{site.subnet}.8:7101"]
        site.run_python("-c", _WRITE_MEMBERS_MARKER, site.repository, key_file, *site.expected["added_members"])


def record_coordinator_state(site: Recorder) -> None:
    def is_archived_and_copied() -> bool:
        # The exit code of `status` is not 0 while it reports an error.
        try:
            output = site.run("status", "--output=json")
        except subprocess.CalledProcessError as error:
            output = error.output
        archive = json.loads(output)["archive"]
        is_archived = archive and archive["restorable"] == archive["archived"] and not archive["lag_ms"]
        return bool(is_archived) and "second" in site.run("snapshots", "--repository=offsite")

    until(is_archived_and_copied, 60, "the repositories have all changes and snapshots")
    site.expected["policies"] = site.call_client(site_client.read_policies)
    site.expected["jobs"] = site.call_client(site_client.read_jobs)
    site.expected["repositories"] = site.call_client(site_client.read_repositories)
    site.expected["snapshots"] = site.call_client(site_client.read_snapshots)
    has_restore_points = "restore point" in site.expected["points"]
    site.expected["restore_points"] = site.call_client(site_client.read_restore_points) if has_restore_points else {}


def record_node_state(site: Recorder) -> None:
    """Make the last writes, which no coordinator archives, and record what the nodes contain."""
    site.execute("DELETE VERTEX City WHERE name = 'Bonn'", "UPDATE Person SET tags = ['new'] WHERE age = 9")
    site.expected["data"] = site.call_client(site_client.read_data)
    site.expected["users"] = site.call_client(site_client.read_users)
    site.expected["audit_log"] = site.call_client(site_client.read_audit_log)


def copy_store(node: Daemon, store: Path, copy: Path) -> None:
    """Copy the store of a running node, as a crash at this moment would leave it."""
    node.pause()
    until(lambda: node.is_paused, 30, "the node is paused")
    shutil.copytree(store, copy)
    node.resume()


def run_local_cluster(site: Recorder) -> None:
    source = (f"--repository={site.repository}", f"--key-file={site.kit}")
    snapshot_id = site.expected["points"]["snapshot with deltas"]["argument"]
    site.run("restore", snapshot_id, *source, f"--data={site.local}", "--nodes=1", f"--host={site.local_host}")
    up = site.create_daemon("up", ["up", f"--data={site.local}", "--output=json"])
    with running(up):
        up.wait_for_result()
        assert up.stop() == 0


def write_archive(site: Recorder, file: Path) -> None:
    def prepare(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if any(map(Path(member.name).match, _OMITTED_FILES)):
            return None
        # The kernel has used the real clock for the times of the files.
        mtime = member.mtime - _AGE.total_seconds()
        return member.replace(mtime=mtime, uid=0, gid=0, uname="", gname="", deep=False)

    (site.root / EXPECTED_FILE).write_text(json.dumps(site.expected, indent=1, ensure_ascii=False))
    with tarfile.open(file, "x:xz") as archive:
        for path in sorted(site.root.iterdir()):
            archive.add(path, path.name, filter=prepare)


def record(site: Recorder) -> None:
    create_cluster(site)
    nodes = site.create_nodes()
    last_store = site.get_data_directory(NODE_IDS[-1]) / "store"
    first_store = site.root / "first-store"
    with running(*nodes):
        until(lambda: site.succeeds("users"), 60, "the cluster serves")
        until(lambda: '"state": "serving"' in nodes[-1].log.read_text(), 60, "the last node serves")
        copy_store(nodes[-1], last_store, first_store)
        write_data_and_users(site)
        # After a restart, the stores have table files. All later writes stay unflushed.
        for node in nodes:
            assert node.stop() == 0
    with running(*nodes):
        coordinators = site.create_coordinators()
        with running(*coordinators):
            until(lambda: site.succeeds("policies"), 60, "a coordinator leads")
            add_contexts(site)
            create_policies(site)
            write_history(site)
            record_coordinator_state(site)
        record_node_state(site)
    # A killed process loses no writes of its store, but a power cut does. The last node loses all of them, so that a
    # later version must apply every kind of command from the release's Raft log, and get the same result as its peers.
    shutil.rmtree(last_store)
    first_store.rename(last_store)
    run_local_cluster(site)


def main(version: str) -> None:
    release = read_releases().get(version)
    if release is None or not release.commit:
        sys.exit(f"CHANGELOG.md does not list version {version} with a commit.")
    file = SITES / f"{version}.tar.xz"
    if file.exists():
        sys.exit(f"{file} already exists, and a recorded site must never change.")
    build = build_version(version, release.commit)
    with tempfile.TemporaryDirectory(prefix="quiesce-site-") as directory:
        root = Path(directory) / "site"
        root.mkdir()
        site = Recorder(root, build, compile_clock_library(Path(directory)))
        record(site)
        finished = Path(directory) / file.name
        write_archive(site, finished)
        shutil.move(finished, file)


if __name__ == "__main__":
    main(*sys.argv[1:])
