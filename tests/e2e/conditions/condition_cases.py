"""How each kind of condition is provoked for real on the production fixture, and ended by its printed remedy.

A case is a generator. It causes the fault, and yields. `test_conditions.py` waits until all views report the
condition, and sends it in. The case follows the remedy, and the test waits for the end. A case that must clean up
yields once more before that. All cases share one site, which is healthy before and after each.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import threading
from collections.abc import Callable, Collection, Generator, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest
from msgspec.structs import replace

from dev.harness.archiving import find_archiver
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.limits import SNAPSHOT_PAGES
from quiesce.records import delete
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.records_pb2 import OpenViewRequest, ScanRequest
from quiesce.v1.records_pb2_grpc import RecordsStub
from quiesce_coordinator.health.conditions import Condition, ConditionKind
from quiesce_core.base import failpoints
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.key_files import read_key_file
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import encode_manifest
from quiesce_node.store import keys
from quiesce_node.store.engine import PAGES, Engine
from quiesce_node.store.store import StoreFileSystem, find_current_directory
from tests.support.authorities import change_authority_end, change_certificate_end
from tests.support.e2e.people import make_database
from tests.support.e2e.production import DAILY, NAME, POLICY, Host, Production, wait_for_site_archive
from tests.support.e2e.small_disks import create_blob_database, write_blobs
from tests.support.nodes.damages import change_record_with_checksum
from tests.support.wrong_clocks import build_wrong_clock_code

Case = Generator[None, Condition]
VIEWS = ("status", "doctor", "page", "metrics", "webhook")
# A third repository: an encrypted directory. If the test may mount, it has a small disk, and so has node 3.
LOCAL = "local"
_EXTRA_POLICY = "extra"


class ConditionCase(NamedTuple):
    """A case, with the condition that it provokes. `{subnet}` in the subject stands for the subnet of the site."""

    kind: ConditionKind
    subject: str
    provoke: Callable[[Production], Case]
    # The views that can see the fault.
    views: Collection[str]
    # It leaves the site with other members, another authority, an archive, or a log time that is ahead.
    runs_last: bool


CASES: list[ConditionCase] = []


def provokes(
    kind: ConditionKind, subject: str = "", *, views: Collection[str] = VIEWS, runs_last: bool = False
) -> Callable[[Callable[[Production], Case]], Callable[[Production], Case]]:
    """Add the decorated function to CASES."""

    def add_case(provoke: Callable[[Production], Case]) -> Callable[[Production], Case]:
        CASES.append(ConditionCase(kind, subject, provoke, views, runs_last))
        return provoke

    return add_case


def run_command(site: Production, condition: Condition) -> str:
    """Run the command of a condition as the operator, and return its output."""
    return run_printed(site, condition.command)


def run_printed(site: Production, line: str, *options: str) -> str:
    """Run a line of `quiesce` commands as a shell would."""
    commands = [shlex.split(command) for command in line.split(" && ")]
    assert all(command[0] == "quiesce" for command in commands), line
    return "".join(site.run(*command[1:], *options) for command in commands)


def find_commands(text: str) -> list[str]:
    """Return the commands in backticks."""
    return re.findall(r"`(quiesce [^`]*)`", text)


def get_host(site: Production, number: int) -> Host:
    return site.hosts[f"{site.subnet}.{number}"]


def list_daemons(site: Production, role: str) -> list[Daemon]:
    return [host.daemons[role] for host in site.hosts.values() if role in host.daemons]


def add_startup_code(host: Host, role: str, code: str) -> None:
    """Let Python run code before a stopped daemon, whenever it starts."""
    daemon = host.daemons[role]
    host.daemons[role] = Daemon(daemon.arguments, daemon.log, directory=host.root, environment=host.environment)
    host.daemons[role].add_startup_code(code, host.root / f"{role}-startup")


def get_local_repository(site: Production) -> Path:
    return site.kit.parents[1] / "disk" / "repository"


def verify_policy(site: Production) -> None:
    """Give the policy of the site a snapshot, its copy, and a test restore."""
    site.back_up()
    site.run("drill", "--policy", POLICY)


def fill_disk(directory: Path, *, leave_fraction: float) -> Path:
    """Write a file that leaves a part of a small disk free, and return it."""
    if not directory.is_mount():
        pytest.skip("needs root, and the right to mount a small tmpfs")
    usage = shutil.disk_usage(directory)
    file = directory / "filler"
    with file.open("wb") as stream:
        os.posix_fallocate(stream.fileno(), 0, usage.free - int(leave_fraction * usage.total))
    return file


def edit_stores(site: Production, hosts: Collection[Host], edit: Callable[[Engine], None]) -> None:
    """Change the stores of stopped nodes, after they have applied all writes so far."""
    with site.connect_application() as client:
        addresses = [f"{host.address}:7101" for host in site.hosts.values()]
        index = max(client.admin.status(address).commit_index for address in addresses)
        until(lambda: all(client.admin.status(address).applied_index >= index for address in addresses), 30, "applied")
    for host in hosts:
        host.daemons["node"].stop()
        directory = find_current_directory(host.data / "store", StoreFileSystem())
        assert directory is not None
        engine = Engine(directory)
        edit(engine)
        engine.sync()
        engine.close()
    site.start(*(host.daemons["node"] for host in hosts))


def write_to_store(engine: Engine, family: str, changes: dict[bytes, bytes | None]) -> None:
    batch = engine.create_batch()
    engine.add_changes(batch, {family: changes})
    engine.write(batch)


# --- Nodes


@provokes(ConditionKind.CLUSTER_UNREACHABLE)
def kill_all_nodes(site: Production) -> Case:
    for node in list_daemons(site, "node"):
        node.kill()
    condition = yield
    assert condition.remedy.startswith("Start the nodes")
    site.start(*list_daemons(site, "node"))


@provokes(ConditionKind.WRONG_CLUSTER)
def start_coordinators_with_another_cluster(site: Production) -> Case:
    def start_until_logged(daemons: list[Daemon], text: str) -> None:
        counts = {daemon: daemon.log.read_text().count(text) for daemon in daemons}
        site.start(*daemons)
        until(lambda: all(daemon.log.read_text().count(text) > counts[daemon] for daemon in daemons), 30, text)

    nodes = list_daemons(site, "node")
    coordinators = list_daemons(site, "coordinator")
    for daemon in (*coordinators, *nodes):
        daemon.stop()
    # Without `repository`, empty nodes form a new cluster.
    empty_nodes = []
    for host in site.hosts.values():
        config = host.config / "empty.toml"
        settings = re.sub(r"(?m)^(repository|data) = .*\n", "", (host.config / "node.toml").read_text())
        config.write_text(f'data = "{host.root}/empty"\n{settings}')
        arguments = ["node", "--config", str(config)]
        empty_nodes.append(Daemon(arguments, host.daemons["node"].log, environment=host.environment))
    try:
        start_until_logged(empty_nodes, '"leader changed"')
        # Without a majority, the coordinators learn the id, and nothing else.
        for node in empty_nodes[1:]:
            node.kill()
        start_until_logged(coordinators, '"condition raised"')
    finally:
        for node in empty_nodes:
            node.kill()
    site.start(*nodes)
    condition = yield
    assert "restart the coordinators" in condition.remedy
    for coordinator in coordinators:
        coordinator.stop()
    site.start(*coordinators)


@provokes(ConditionKind.NO_LEADER)
def kill_majority(site: Production) -> Case:
    majority = list_daemons(site, "node")[:2]
    for node in majority:
        node.kill()
    condition = yield
    assert condition.remedy.startswith("Start a majority")
    site.start(*majority)


@provokes(ConditionKind.NODE_DOWN, "1")
def suspend_node(site: Production) -> Case:
    node = get_host(site, 1).daemons["node"]
    node.pause()
    condition = yield
    assert condition.remedy.startswith("Start it")
    node.kill()
    site.start(node)


@provokes(ConditionKind.NO_FAULT_TOLERANCE)
def stop_one_of_three_voters(site: Production) -> Case:
    node = get_host(site, 2).daemons["node"]
    node.stop()
    condition = yield
    assert "node 2 is unreachable" in condition.detail
    site.start(node)


@provokes(ConditionKind.NODE_LAGGING, "3")
def stall_applier(site: Production) -> Case:
    host = get_host(site, 3)
    flag = host.root / "stalled-applier"
    host.daemons["node"].stop()
    add_startup_code(host, "node", _STALLED_APPLIER.format(flag=str(flag)))
    site.start(host.daemons["node"])
    flag.touch()
    with site.connect_application() as client:
        client.create_database("stalled")
        client.drop_database("stalled")
    condition = yield
    assert "processor and disk" in condition.remedy
    flag.unlink()


_STALLED_APPLIER = """
import os, time
from quiesce_node.state import ReplicatedState

def apply(*arguments, apply_entries=ReplicatedState.apply):
    while os.path.exists({flag!r}):
        time.sleep(0.1)
    return apply_entries(*arguments)

ReplicatedState.apply = apply
"""


@provokes(ConditionKind.NODE_NOT_SERVING, "2")
def drain_node(site: Production) -> Case:
    if site.run_json("nodes")["nodes"][1]["role"] == "leader":
        site.run("nodes", "transfer-leader", "1")
    site.run("nodes", "drain", "2", "--for", "1h")
    run_command(site, (yield))


@provokes(ConditionKind.STATE_TRANSFER, "2")
def start_slow_state_transfer(site: Production) -> Case:
    nodes = list_daemons(site, "node")
    late_node = get_host(site, 2).daemons["node"]
    options = ["--checkpoint-rate=256KiB", "--log-retention=1MiB"]
    for node in nodes:
        node.stop()
        node.arguments = [*node.arguments, *options]
    site.start(*(node for node in nodes if node is not late_node))
    with site.connect_application() as client:
        create_blob_database(client, "blobs")
        # At this rate, the transfer lasts longer than the test.
        write_blobs(client, "blobs", 40 << 20)
        site.start(late_node)
        condition = yield
        assert "Wait for the state transfer" in condition.remedy
        for node in nodes:
            node.stop()
            node.arguments = [part for part in node.arguments if part not in options]
        site.start(*nodes)
        yield
        client.drop_database("blobs")


def restart_node(site: Production, host: Host, *options: str) -> None:
    """Restart a node with these options in place of earlier ones."""
    daemon = host.daemons["node"]
    daemon.stop()
    daemon.arguments = [
        *(part for part in daemon.arguments if not part.startswith(("--scrub-period", "--no-self-repair"))),
        *options,
    ]
    site.start(daemon)


@provokes(ConditionKind.SCRUB_OVERDUE, "2")
def suspend_scrub(site: Production) -> Case:
    host = get_host(site, 2)
    host.daemons["node"].stop()
    add_startup_code(host, "node", _SUSPENDED_SCRUB.format(flag=str(flag := host.root / "suspended-scrub")))
    flag.touch()
    restart_node(site, host, "--scrub-period=5s")
    condition = yield
    assert "raise `scrub_period`" in condition.remedy
    flag.unlink()
    restart_node(site, host)


# Python runs this at its start. While a file exists, the worker of a scrub hangs, as on a disk that does not answer.
_SUSPENDED_SCRUB = """
import os, time
from quiesce_node.scrub import worker

def run_scrub_step(*arguments, run_step=worker.run_scrub_step):
    while os.path.exists({flag!r}):
        time.sleep(0.2)
    return run_step(*arguments)

worker.run_scrub_step = run_scrub_step
"""


@provokes(ConditionKind.NODE_DAMAGED, "2")
def remove_page_stamp(site: Production) -> Case:
    host = get_host(site, 2)
    stamps = dict[bytes, bytes | None]()
    # Not in `system`: the next write of a coordinator would stamp the page again.
    with site.connect_application() as client:
        key_range = keys.get_database_range(client.raw.get_definition("people").id)

    def remove_stamp(engine: Engine) -> None:
        stamps.update([next(engine.scan(PAGES, *key_range))])
        write_to_store(engine, PAGES, dict.fromkeys(stamps))

    edit_stores(site, [host], remove_stamp)
    restart_node(site, host, "--scrub-period=8s", "--no-self-repair")
    condition = yield
    assert "`self_repair` is off" in condition.detail
    restart_node(site, host)
    forget_repair(site, host)


def forget_repair(site: Production, host: Host) -> None:
    """Wait until a node has repaired itself. Then end its warning, which would stay for 24 hours."""
    until((host.data / "repair.json").exists, 120, "the repair")
    until(lambda: not site.try_run("backup", "--node", host.address[-1]).code, 120, "the node is back", every_s=2)
    (host.data / "repair.json").unlink()
    restart_node(site, host)


@provokes(ConditionKind.NODE_REPAIRED, "2")
def empty_store_manifest(site: Production) -> Case:
    host = get_host(site, 2)
    host.daemons["node"].stop()
    next(host.data.glob("store/*/MANIFEST-*")).write_bytes(b"")
    site.start(host.daemons["node"])
    condition = yield
    assert condition.remedy.startswith("Check its disk")
    forget_repair(site, host)


@provokes(ConditionKind.NODE_DIVERGED, "3")
def change_record_in_store(site: Production) -> Case:
    host = get_host(site, 3)
    with site.connect_application() as client:
        database_id = client.raw.get_definition("people").id
        record = next(iter(client.database("people").scan(class_name="Person")))
    restart_node(site, host, "--no-self-repair")

    def change_record(engine: Engine) -> None:
        batch = engine.create_batch()
        change_record_with_checksum(database_id, record.rid)(engine, batch)
        engine.write(batch)

    edit_stores(site, [host], change_record)
    condition = yield
    assert "`self_repair` is off" in condition.detail
    restart_node(site, host)
    forget_repair(site, host)


# Python runs this at its start. The wall clock of the process is then ahead for as long as a file exists.
_FAST_CLOCK = build_wrong_clock_code("{seconds} if os.path.exists({flag!r}) else 0")


@provokes(ConditionKind.CLOCK_SKEW, "2")
def advance_clock(site: Production) -> Case:
    host = get_host(site, 2)
    flag = host.root / "clock-is-ahead"
    flag.touch()
    host.daemons["node"].stop()
    add_startup_code(host, "node", _FAST_CLOCK.format(flag=str(flag), seconds=20))
    site.start(host.daemons["node"])
    condition = yield
    assert condition.remedy.startswith("Synchronize the clocks")
    flag.unlink()


@provokes(ConditionKind.CLOCK_SKEW, "{subnet}.2:7100")
def advance_clock_of_standby(site: Production) -> Case:
    host = get_host(site, 2)
    flag = host.root / "clock-is-ahead"
    startup_file = host.root / "coordinator-startup/sitecustomize.py"
    flag.touch()
    host.daemons["coordinator"].stop()
    site.wait_for_coordinator()
    add_startup_code(host, "coordinator", startup_file.read_text() + _FAST_CLOCK.format(flag=str(flag), seconds=20))
    site.start(host.daemons["coordinator"])
    condition = yield
    assert condition.remedy.startswith("Synchronize the clocks")
    flag.unlink()


@provokes(ConditionKind.UPGRADE_UNFINISHED)
def hold_level(site: Production) -> Case:
    site.run("nodes", "level", "--hold")
    run_command(site, (yield))


@provokes(ConditionKind.DISK_SLOW, "2")
def delay_fsyncs(site: Production) -> Case:
    host = get_host(site, 2)
    flag = host.root / "slow-disk"
    host.daemons["node"].stop()
    add_startup_code(host, "node", _SLOW_FSYNC.format(flag=str(flag)))
    site.start(host.daemons["node"])
    flag.touch()
    condition = yield
    assert "volume" in condition.remedy
    flag.unlink()


_SLOW_FSYNC = """
import os, time

def fdatasync(descriptor, sync=os.fdatasync):
    if os.path.exists({flag!r}):
        time.sleep(0.4)
    sync(descriptor)

os.fdatasync = fdatasync
"""


@provokes(ConditionKind.DISK_LOW, "3")
def fill_disk_of_node(site: Production) -> Case:
    file = fill_disk(get_host(site, 3).data.parent, leave_fraction=0.08)
    condition = yield
    assert condition.remedy.startswith("Free some space")
    file.unlink()


@contextlib.contextmanager
def hold_view(site: Production, node: int, database: str) -> Iterator[None]:
    """Keep reading from one view of a node during the block, unless the node ends the view."""
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(site.application_ca.read_bytes()),
        grpc.access_token_call_credentials(site.application_token),
    )
    with grpc.secure_channel(f"{site.subnet}.{node}:7101", credentials) as channel:
        records = RecordsStub(channel)
        done = threading.Event()
        call = records.OpenView(OpenViewRequest(database=database))
        request = ScanRequest(database=database, whole_database=True, limit=1, view=next(call).view)

        def keep_reading() -> None:
            with contextlib.suppress(grpc.RpcError):
                while not done.wait(5):
                    list(records.Scan(request, timeout=30))

        reader = threading.Thread(target=keep_reading)
        reader.start()
        try:
            yield
        finally:
            done.set()
            reader.join()


@provokes(ConditionKind.SPACE_HELD, "2")
def drop_database_under_view(site: Production) -> Case:
    with site.connect_application() as client:
        create_blob_database(client, "junk")
        write_blobs(client, "junk", 4 << 20)
        with hold_view(site, 2, "junk"):
            client.drop_database("junk")
            condition = yield
            assert "a view of client" in condition.summary
            assert "1 view " in run_command(site, condition)
            # The condition must end while this client still wants its view.
            yield


# --- Certificates


def install_certificate(site: Production, name: str) -> None:
    """Copy the files of a daemon, such as `node-1`, from the operator to its host."""
    target = get_host(site, int(name[-1])).config / "certs" / name
    shutil.copytree(site.operator / NAME / "certs" / name, target, dirs_exist_ok=True)


def run_beside_certificates(site: Production, command: str) -> None:
    """Run a command of `quiesce certs` as if in the directory that contains certs/."""
    run_printed(site, command, "--directory", f"{NAME}/certs")


def shorten_certificate(site: Production, name: str) -> Case:
    authority = site.operator / NAME / "certs"
    change_certificate_end(authority / name / "tls.crt", authority, datetime.now(UTC) + timedelta(days=29))
    install_certificate(site, name)
    condition = yield
    run_beside_certificates(site, condition.command)
    install_certificate(site, re.findall(r"certs/(\S+) to", condition.remedy)[0])


@provokes(ConditionKind.CERTIFICATE_EXPIRES, "3")
def shorten_certificate_of_node(site: Production) -> Case:
    return shorten_certificate(site, "node-3")


@provokes(ConditionKind.CERTIFICATE_EXPIRES, "{subnet}.2:7100")
def shorten_certificate_of_coordinator(site: Production) -> Case:
    return shorten_certificate(site, "coordinator-2")


@provokes(ConditionKind.SAS_TOKEN_EXPIRES, "3")
def shorten_sas_token(site: Production) -> Case:
    host = get_host(site, 3)
    token_file = host.root / "sas-token"
    token_file.write_text(f"se={(datetime.now(UTC) + timedelta(days=29)).date()}&sig=secret")
    host.daemons["node"].stop()
    add_startup_code(host, "node", f"import os; os.environ['AZURE_STORAGE_SAS_TOKEN_FILE'] = {str(token_file)!r}")
    site.start(host.daemons["node"])
    condition = yield
    assert "AZURE_STORAGE_SAS_TOKEN_FILE" in condition.remedy
    token_file.write_text("se=2099-01-01&sig=secret")


@provokes(ConditionKind.AUTHORITY_EXPIRES, runs_last=True)
def shorten_authority(site: Production) -> Case:
    authority = site.operator / NAME / "certs"
    directories = [directory for host in site.hosts.values() for directory in (host.config / "certs").iterdir()]

    def distribute_authority() -> None:
        for file in (site.application_ca, *(directory / "ca.crt" for directory in directories)):
            shutil.copy(authority / "ca.crt", file)

    change_authority_end(authority, datetime.now(UTC) + timedelta(days=29))
    distribute_authority()
    run_beside_certificates(site, (yield).command)
    distribute_authority()
    for directory in directories:
        run_beside_certificates(site, f"quiesce certs issue {directory.name}")
        shutil.copytree(authority / directory.name, directory, dirs_exist_ok=True)
    yield
    site.run("repository", "kit", "write", str(site.kit), "--certs", str(authority))


# --- Coordinators


@provokes(ConditionKind.NO_COORDINATOR, views=("status", "doctor", "page"))
def kill_all_coordinators(site: Production) -> Case:
    for coordinator in list_daemons(site, "coordinator"):
        coordinator.kill()
    condition = yield
    assert condition.remedy.startswith("Start a coordinator")
    site.start(*list_daemons(site, "coordinator"))


@provokes(ConditionKind.COORDINATOR_DOWN, "{subnet}.2:7100")
def kill_coordinator(site: Production) -> Case:
    coordinator = get_host(site, 2).daemons["coordinator"]
    coordinator.kill()
    condition = yield
    assert condition.remedy.startswith("Start it")
    site.start(coordinator)


@provokes(ConditionKind.STATE_UNKNOWN, views=("status", "doctor"))
def ask_without_right(site: Production) -> Case:
    site.environment["QUIESCE_TOKEN"] = site.application_token
    try:
        condition = yield
    finally:
        del site.environment["QUIESCE_TOKEN"]
    assert "role `monitor`" in condition.remedy


# --- Backups


def create_extra_policy(site: Production, *options: str, schedule: tuple[str, str] = DAILY) -> None:
    site.run("policies", "create", _EXTRA_POLICY, *schedule, "--retries", "0", *options)


def delete_policy(site: Production, name: str = _EXTRA_POLICY) -> None:
    site.run("policies", "delete", name, "--yes")


@provokes(ConditionKind.NO_POLICY, runs_last=True)
def delete_all_policies(site: Production) -> Case:
    delete_policy(site, POLICY)
    run_command(site, (yield))
    yield
    wait_for_site_archive(site)
    site.run("policies", "update", POLICY, *DAILY, "--no-continuous", "--copy-to", "offsite", "--yes")
    verify_policy(site)


@provokes(ConditionKind.POLICY_MISSING, "mistyped", runs_last=True)
def configure_heartbeat_without_policy(site: Production) -> Case:
    def restart_coordinators(configs: dict[Path, str]) -> None:
        for file, text in configs.items():
            file.write_text(text)
        for coordinator in list_daemons(site, "coordinator"):
            coordinator.stop()
        site.start(*list_daemons(site, "coordinator"))
        site.wait_for_coordinator()

    configs = {file: file.read_text() for host in site.hosts.values() for file in host.config.glob("coordinator.toml")}
    restart_coordinators(
        {file: f'heartbeats.mistyped = "http://127.0.0.1:9"\n{text}' for file, text in configs.items()}
    )
    run_command(site, (yield))
    yield
    wait_for_site_archive(site)
    site.run("policies", "delete", "mistyped", "--yes")
    restart_coordinators(configs)


@provokes(ConditionKind.DATABASE_WITHOUT_POLICY, "people")
def select_one_database(site: Production) -> Case:
    site.run("policies", "update", POLICY, "--database", "orders", "--yes")
    condition = yield
    assert condition.remedy.startswith("Add it to a policy")
    site.run("policies", "update", POLICY, "--all-databases")


@provokes(ConditionKind.PROTECTION_WEAKENED, f"policy/{POLICY}")
def remove_copy_briefly(site: Production) -> Case:
    site.run("policies", "update", POLICY, "--no-copies", "--yes")
    site.run("policies", "update", POLICY, "--copy-to", "offsite")
    condition = yield
    assert "`offsite` gets no more backups" in condition.detail
    # The warning would last a day, but a restart ends it too.
    for coordinator in list_daemons(site, "coordinator"):
        coordinator.stop()
    site.start(*list_daemons(site, "coordinator"))
    site.wait_for_coordinator()


@provokes(ConditionKind.POLICY_PAUSED, POLICY)
def pause_policy(site: Production) -> Case:
    site.run("policies", "update", POLICY, "--pause")
    run_command(site, (yield))


@provokes(ConditionKind.NO_SNAPSHOT, _EXTRA_POLICY)
def create_policy(site: Production) -> Case:
    create_extra_policy(site)
    run_command(site, (yield))
    yield
    delete_policy(site)


@provokes(ConditionKind.SNAPSHOT_TOO_OLD, _EXTRA_POLICY)
def wait_behind_slow_backup(site: Production) -> Case:
    """Nothing fails here: the policy only waits."""
    with site.connect_application() as client:
        make_database(client, people=10_000, database="large")
    create_extra_policy(site, "--database", "orders", schedule=("--every", "1m"))
    site.run("backup", "--policy", _EXTRA_POLICY)

    def list_manual_jobs() -> list[dict[str, str]]:
        backups = site.run_json("jobs", "list", "--kind=backup")["jobs"]
        return [job for job in backups if job["state"] == "running" and not job["policy"]]

    def start_slow_backup() -> bool:
        # It fails while the policy makes a backup.
        if not (jobs := list_manual_jobs()):
            site.try_run("backup", "--full", "--rate-limit", "2k", "--detach")
        return any(job["step"] == "snapshot" for job in jobs)

    until(start_slow_backup, 30, "a slow backup runs")
    condition = yield
    assert "cancel it" in condition.remedy
    site.run("jobs", "cancel", list_manual_jobs()[0]["id"])
    run_command(site, condition)
    yield
    delete_policy(site)
    site.run("databases", "drop", "large", "--yes")


@provokes(ConditionKind.BACKUP_FAILED, _EXTRA_POLICY)
def request_backup_of_missing_node(site: Production) -> Case:
    create_extra_policy(site)
    assert site.try_run("backup", "--policy", _EXTRA_POLICY, "--node", "99").code
    condition = yield
    assert "99" in condition.detail
    run_command(site, condition)
    yield
    delete_policy(site)


@provokes(ConditionKind.RECORDS_LOST, f"{_EXTRA_POLICY}/shrunk")
def delete_most_records(site: Production) -> Case:
    with site.connect_application() as client:
        rids = make_database(client, people=200, database="shrunk")
        create_extra_policy(site, "--database", "shrunk", "--keep-last", "1")
        site.run("backup", "--policy", _EXTRA_POLICY)
        client.database("shrunk").write([delete(rid) for rid in rids[48:]])
    site.run("backup", "--policy", _EXTRA_POLICY)
    condition = yield
    assert "from 200 to 48 records" in condition.summary
    run_printed(site, condition.command, "--yes")
    run_printed(site, find_commands(condition.remedy)[0])
    yield
    delete_policy(site)
    with site.connect_application() as client:
        for database in client.raw.list_databases():
            if database.name.startswith("shrunk"):
                client.drop_database(database.name)


@provokes(ConditionKind.COPY_BEHIND, f"{_EXTRA_POLICY}/{LOCAL}")
def unmount_copy_target(site: Production) -> Case:
    # Without a backup, the next attempt would come much later.
    create_extra_policy(site, "--repository", "offsite", "--copy-to", LOCAL, "--retry-pause", "1h")
    site.run("repository", "accept", LOCAL, "--yes")
    repository = get_local_repository(site)
    hidden = repository.rename(repository.with_name("hidden"))
    site.run("backup", "--policy", _EXTRA_POLICY)
    condition = yield
    hidden.rename(repository)
    run_command(site, condition)
    yield
    delete_policy(site)


def create_continuous_policy(site: Production, *options: str) -> None:
    create_extra_policy(site, "--continuous", "1d", "--drill-every", "7d", *options)
    wait_for_site_archive(site)


@provokes(ConditionKind.UNDO_UNFINISHED, "people", runs_last=True)
def kill_undo_of_migration(site: Production) -> Case:
    def restart_coordinators(failpoint: str) -> None:
        for host in site.hosts.values():
            if coordinator := host.daemons.get("coordinator"):
                coordinator.stop()
                host.environment[failpoints.ENVIRONMENT] = failpoint
                site.start(coordinator)
                del host.environment[failpoints.ENVIRONMENT]
        site.wait_for_coordinator()

    restart_coordinators("recovery.part.write.before")
    create_continuous_policy(site, "--repository", LOCAL)
    console = ("console", "--database", "people", "-c")
    site.run(*console, "CREATE CLASS Draft; INSERT INTO Draft SET n = 1")
    site.run("restore-points", "create", "before-drop")
    site.run(*console, "DROP CLASS Draft", "--yes")
    assert site.try_run("undo", "--since", "before-drop", "--database", "people", "--yes").code
    restart_coordinators("")
    condition = yield
    wait_for_site_archive(site)
    run_printed(site, condition.command, "--yes")
    yield
    delete_policy(site)


@provokes(ConditionKind.ARCHIVE_BEHIND, _EXTRA_POLICY, runs_last=True)
def unmount_archive(site: Production) -> Case:
    create_continuous_policy(site, "--repository", LOCAL)
    repository = get_local_repository(site)
    hidden = repository.rename(repository.with_name("hidden"))
    site.run("databases", "create", "unarchived")
    condition = yield
    assert condition.remedy.startswith("Check the repository")
    hidden.rename(repository)
    yield
    delete_policy(site)
    site.run("databases", "drop", "unarchived", "--yes")


@provokes(ConditionKind.ARCHIVE_GAP, _EXTRA_POLICY, runs_last=True)
def overflow_change_log(site: Production) -> Case:
    host = get_host(site, 1)
    config = host.config / "node.toml"
    host.daemons["node"].stop()
    config.write_text(f'change_log_limit = "1MiB"\n{config.read_text()}')
    site.start(host.daemons["node"])
    create_continuous_policy(site)
    first_id = site.read_status()["archive"]["snapshot_id"]
    site.run("policies", "update", _EXTRA_POLICY, "--pause")
    with site.connect_application() as client:
        until(lambda: not any(map(find_archiver, list_daemons(site, "coordinator"))), 30, "the archiver ends")
        create_blob_database(client, "junk")
        index = client.raw.get_definition("junk").changed_at
        write_blobs(client, "junk", 2 << 20)
        client.drop_database("junk")
        address = f"{site.subnet}.1:7101"
        until(lambda: client.admin.status(address).proto.change_log.complete_after.index > index, 30, "a trim")
    site.run("policies", "update", _EXTRA_POLICY, "--resume")
    until(lambda: site.read_status()["archive"]["snapshot_id"] != first_id, 60, "a snapshot follows the gap")
    condition = yield
    assert "limit" in condition.detail
    run_printed(site, condition.command, "--yes")
    yield
    delete_policy(site)


@provokes(ConditionKind.WINDOW_SHORT, _EXTRA_POLICY, runs_last=True)
def delete_first_snapshot_of_window(site: Production) -> Case:
    create_continuous_policy(site)
    first_id = site.read_status()["archive"]["snapshot_id"]
    site.run("backup", "--policy", _EXTRA_POLICY)
    until(lambda: site.read_status()["archive"]["snapshot_id"] != first_id, 30, "the window has a second snapshot")
    site.run("snapshots", "delete", first_id, "--yes")
    run_printed(site, (yield).command, "--yes")
    yield
    delete_policy(site)


@provokes(ConditionKind.ARCHIVE_DIVERGED, runs_last=True)
def set_back_all_disks(site: Production) -> Case:
    create_continuous_policy(site)
    nodes = list_daemons(site, "node")
    # An earlier case may have replaced a node.
    directories = [next(host.root.glob("node-4"), host.data) for host in site.hosts.values()]
    for node in nodes:
        node.stop()
    copies = [shutil.copytree(data, site.operator / f"old-disk-{number}") for number, data in enumerate(directories)]
    site.start(*nodes)
    site.wait_for_coordinator()
    site.run("databases", "create", "lost")
    wait_for_site_archive(site)
    for node in nodes:
        node.stop()
    for data, copy in zip(directories, copies, strict=True):
        shutil.rmtree(data)
        shutil.move(copy, data)
    site.start(*nodes)
    run_printed(site, (yield).command, "--yes")
    yield
    wait_for_site_archive(site)
    delete_policy(site)


@provokes(ConditionKind.CHANGE_TIME_AHEAD, runs_last=True)
def advance_most_clocks_for_a_moment(site: Production) -> Case:
    create_continuous_policy(site, "--repository", "offsite")
    hosts = [get_host(site, 1), get_host(site, 2)]
    flag = site.operator / "clocks-are-ahead"
    flag.touch()
    for host in hosts:
        host.daemons["node"].stop()
        add_startup_code(host, "node", _FAST_CLOCK.format(flag=str(flag), seconds=240))
        site.start(host.daemons["node"])
    with site.connect_application() as client:
        address = f"{site.subnet}.1:7101"
        until(lambda: client.admin.status(address).proto.change_log.time_ms > clock_ms() + 200_000, 60, "a time ahead")
    flag.unlink()
    condition = yield
    assert "turn continuous backup off" in condition.remedy
    delete_policy(site)


@provokes(ConditionKind.DRILL_FAILED, _EXTRA_POLICY)
def damage_snapshot(site: Production) -> Case:
    create_extra_policy(site, "--repository", LOCAL)
    site.run("backup", "--policy", _EXTRA_POLICY)
    packs = {file: file.read_bytes() for file in (get_local_repository(site) / "packs").rglob("*") if file.is_file()}
    for file, content in packs.items():
        file.write_bytes(bytes(len(content)))
    assert site.try_run("drill", "--policy", _EXTRA_POLICY).code
    condition = yield
    for command in (*find_commands(condition.remedy), condition.command):
        run_printed(site, command)
    yield
    delete_policy(site)


@provokes(ConditionKind.DRILL_OVERDUE, _EXTRA_POLICY)
def back_up_without_drill(site: Production) -> Case:
    create_extra_policy(site)
    site.run("backup", "--policy", _EXTRA_POLICY)
    run_command(site, (yield))
    yield
    delete_policy(site)


# --- Repositories


@provokes(ConditionKind.REPOSITORY_UNUSABLE, "offsite")
def suspend_repository(site: Production) -> Case:
    site.offsite_s3.send_signal(signal.SIGSTOP)
    site.run("backup", "--policy", POLICY)
    condition = yield
    assert "Check the mount or the storage server" in condition.remedy
    site.offsite_s3.send_signal(signal.SIGCONT)


@provokes(ConditionKind.REPOSITORY_UNUSABLE, LOCAL)
def wipe_repository(site: Production) -> Case:
    shutil.rmtree(get_local_repository(site))
    create, accept = find_commands((yield).remedy)
    run_printed(site, create)
    (site.operator / "recovery.key").replace(site.operator / "local.key")
    run_printed(site, accept, "--yes")
    yield
    add_local_to_kit(site)


def add_local_to_kit(site: Production) -> None:
    options = ("--repository", f"{LOCAL}={get_local_repository(site)}", "--key-file", "local.key")
    site.run("repository", "kit", "write", str(site.kit), *options, *format_key_option(site))


def format_key_option(site: Production) -> list[str]:
    return ["--key-file", str(get_host(site, 1).config / "repository.key")]


@provokes(ConditionKind.REPOSITORY_LOW, LOCAL)
def fill_disk_of_repository(site: Production) -> Case:
    file = fill_disk(get_local_repository(site).parent, leave_fraction=0.05)
    condition = yield
    assert condition.remedy.startswith("Free some space")
    file.unlink()


@provokes(ConditionKind.SNAPSHOT_MISSING, LOCAL)
def delete_manifest(site: Production) -> Case:
    def lose_snapshot() -> bool:
        snapshot_id = site.run_json("backup", "--repository", LOCAL)["snapshot"]["id"]
        # The coordinator checks the repositories after each backup, and must see the snapshot before it is lost.
        site.run("backup")
        for file in (get_local_repository(site) / "snapshots").rglob(f"{snapshot_id}*"):
            file.unlink()
        site.run("backup")
        # A coordinator that does not lead may answer. It learns of the loss at its next refresh, within 5 s.
        with contextlib.suppress(TimeoutError):
            return until(lambda: snapshot_id in site.try_run("snapshots", "--repository", LOCAL).output, 6, every_s=1)
        return False

    until(lose_snapshot, 60, "a snapshot is missing")
    condition = yield
    listing = site.try_run(*shlex.split(condition.command)[1:], "--output", "json").output
    for snapshot in json.loads(listing.splitlines()[-1])["snapshots"]:
        if snapshot["damage"]:
            run_printed(site, find_commands(snapshot["damage"])[-1], "--yes")


@provokes(ConditionKind.SNAPSHOT_DAMAGED, LOCAL)
def damage_base_of_delta(site: Production) -> Case:
    repository = get_local_repository(site)
    key_file = format_key_option(site)[1]
    with site.connect_application() as client:
        [first_rid, *_] = make_database(client, 500, database="deltas")
        site.run("backup", "--repository", LOCAL, "--full")
        copy = shutil.copytree(repository, site.operator / "copy-of-local")
        pack = max(repository.glob("packs/*/*"), key=lambda path: path.stat().st_mtime_ns)
        # The length stays. So only a backup that needs a signature from the pack notices it.
        pack.write_bytes(pack.read_bytes()[:100].ljust(pack.stat().st_size, b"x"))
        client.database("deltas").write([delete(first_rid)])
        snapshot_id = site.run_json("backup", "--repository", LOCAL)["snapshot"]["id"]
        site.run("repository", "check", LOCAL, "--snapshot", snapshot_id)
        condition = yield
        assert "--from" in condition.remedy
        site.run(*shlex.split(condition.command)[1:], "--from", str(copy), QUIESCE_KEY_FILE=key_file)
        client.drop_database("deltas")
    site.run("backup")


@provokes(ConditionKind.SNAPSHOT_LARGE, LOCAL)
def overstate_pages_of_snapshot(site: Production) -> Case:
    repository = open_repository(get_local_repository(site), key=read_key_file(Path(format_key_option(site)[1])))
    real = repository.read_manifest(site.run_json("backup", "--repository", LOCAL)["snapshot"]["id"])
    totals = replace(real.totals, pages=SNAPSHOT_PAGES * 3 // 4)
    large = replace(real, snapshot_id=f"{real.snapshot_id}-large", totals=totals)
    repository.objects.put_if_absent(storage.format_manifest_name(large.snapshot_id), encode_manifest(large))
    # The coordinator checks all repositories after each backup.
    site.run("backup")
    condition = yield
    assert "75 %" in condition.summary
    site.run("snapshots", "delete", large.snapshot_id, "--force", "--yes", "--repository", LOCAL)
    site.run("backup")


@provokes(ConditionKind.LOCKS_OVERDUE, "default", runs_last=True)
def add_old_unlocked_snapshot(site: Production) -> Case:
    repository = open_repository(site.repository, key=read_key_file(site.kit))
    real = repository.read_manifest(site.run_json("backup")["snapshot"]["id"])
    ended_ms = real.ended_ms - 2 * DAY_MS
    old = replace(real, snapshot_id=f"{real.snapshot_id}-old", started_ms=ended_ms, ended_ms=ended_ms)
    repository.objects.put_if_absent(storage.format_manifest_name(old.snapshot_id), encode_manifest(old))
    # The coordinator checks all repositories after each backup.
    site.run("backup")
    condition = yield
    assert "restart the leading coordinator" in condition.remedy
    for coordinator in list_daemons(site, "coordinator"):
        coordinator.stop()
    site.start(*list_daemons(site, "coordinator"))
    site.wait_for_coordinator()


@provokes(ConditionKind.CHECK_FAILED, LOCAL)
def make_folder_unreadable(site: Production) -> Case:
    # Permissions would not stop root, but a link to itself does.
    folder = get_local_repository(site) / storage.ARCHIVE_ENDS
    folder.symlink_to(folder)
    condition = yield
    assert condition.detail
    folder.unlink()


@provokes(ConditionKind.UPKEEP_FAILED, f"garbage-collection/{LOCAL}")
def damage_garbage_list(site: Production) -> Case:
    garbage_list = get_local_repository(site) / storage.GARBAGE / f"{10**11}.json"
    garbage_list.parent.mkdir(exist_ok=True)
    garbage_list.write_text("damaged")
    # Only the repositories of policies are collected.
    create_extra_policy(site, "--repository", LOCAL)
    condition = yield
    assert garbage_list.name in condition.detail
    garbage_list.unlink()
    site.run("snapshots", "prune", "--repository", LOCAL)
    yield
    delete_policy(site)


@provokes(ConditionKind.OTHER_LINEAGE, "default", runs_last=True)
def back_up_trial_restore(site: Production) -> Case:
    trial = Production(site.operator / "trial", site.s3, site.offsite_s3)
    try:
        trial.run("init", NAME, "--from-kit", str(site.kit), *trial.format_host_options(1))
        trial.deploy(NAME)
        trial.run("restore", site.back_up(), QUIESCE_KEY_FILE=str(site.kit))
        trial.wait_for_coordinator()
        trial.run("backup", "--replaces-original")
        trial_id = trial.read_status()["cluster_id"]
    finally:
        trial.kill()
    condition = yield
    assert trial_id in condition.summary
    run_printed(site, condition.command, "--yes")


@provokes(ConditionKind.KIT_OUTDATED, "offsite")
def rotate_keys(site: Production) -> Case:
    key_file = str(get_host(site, 1).config / "repository.key")
    site.run("repository", "keys", "rotate", site.offsite, str(site.kit), "--yes", QUIESCE_KEY_FILE=key_file)
    condition = yield
    # The condition stays while the repository cannot be read.
    site.offsite_s3.send_signal(signal.SIGSTOP)
    try:
        until(lambda: "Repository offsite is not responding" in site.try_run("status").output, 60, "it hangs")
        assert condition.summary in site.try_run("status").output
    finally:
        site.offsite_s3.send_signal(signal.SIGCONT)
    run_command(site, condition)


@provokes(ConditionKind.STANDBY_SILENT, runs_last=True)
def expect_missing_standby(site: Production) -> Case:
    create_continuous_policy(site, "--repository", LOCAL)
    site.run("standby", "expect")
    until(lambda: site.try_run("status").code, 90, "the warning becomes an error", every_s=5)
    condition = yield
    run_printed(site, find_commands(condition.remedy)[0])
    yield
    delete_policy(site)


@provokes(ConditionKind.CLUSTER_DEMOTED, runs_last=True)
def demote_primary(site: Production) -> Case:
    create_continuous_policy(site, "--repository", LOCAL)
    site.run("standby", "demote", "--allow-undeclared", "--yes")
    run_command(site, (yield))
    yield
    delete_policy(site)


@provokes(ConditionKind.PROMOTION_UNCHECKED, runs_last=True)
def restart_without_archive(site: Production) -> Case:
    create_continuous_policy(site, "--repository", LOCAL)
    site.run("standby", "expect")
    repository = get_local_repository(site)
    hidden = repository.rename(repository.with_name("hidden"))
    nodes = list_daemons(site, "node")
    for node in nodes:
        node.stop()
    for node in nodes:
        node.start()
    until(lambda: not site.try_run("databases", "create", "unchecked").code, 120, "writes proceed", every_s=1)
    yield
    hidden.rename(repository)
    yield
    site.run("standby", "expect", "--count", "0")
    delete_policy(site)
    site.run("databases", "drop", "unchecked", "--yes")


@provokes(ConditionKind.PROMOTION_UNTRUSTED, LOCAL, runs_last=True)
def forge_promotion_marker(site: Production) -> Case:
    create_continuous_policy(site, "--repository", LOCAL)
    folder = get_local_repository(site) / storage.PROMOTIONS / site.read_status()["cluster_id"]
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "forged.json").write_text("{}")
    # Write something, because an idle primary polls for markers less often.
    site.run("databases", "create", "unfenced")
    condition = yield
    run_printed(site, condition.remedy.split("`")[-2], "--yes")
    yield
    delete_policy(site)
    site.run("databases", "drop", "unfenced", "--yes")
