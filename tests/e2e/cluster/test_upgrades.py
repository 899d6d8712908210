"""Rolling upgrades from the last version. `make test-long PARTS=upgrade` runs this file."""

import json
import os
import random
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from dev.harness.builds import Build, build_version, read_releases
from dev.harness.cluster import Cluster
from quiesce import Coordinator
from quiesce.errors import InvalidRequest, UnknownRepository
from quiesce.rpc.credentials import uses_tls
from quiesce_node.levels import LEVEL
from tests.compat.upgrade import builds
from tests.compat.upgrade.replay import differences, made_logs
from tests.compat.upgrade.rolling import POLICY, Upgrade
from tests.robustness.crashes.harness import CrashHarness
from tests.support.e2e.people import DATABASE

# One process runs these tests, because two must not build the last version at the same time.
pytestmark = pytest.mark.xdist_group("upgrade")
SEED = int(os.environ.get("SEED") or 1)
THIS = Build("this")


def store_with_this_version(upgrade: Upgrade) -> None:
    """Write the documents and repository objects that the everyday commands do not write."""
    run = partial(upgrade.run_command, THIS)
    console = f"console --database {DATABASE} --yes -c"
    run(f"policies update {POLICY} --max-loss-percent 40")
    run(f"backup --policy {POLICY} --label upgraded")
    run("snapshots pin upgraded --reason rollback")
    run(f"{console} 'CREATE CLASS Note'")
    run(f"{console} 'INSERT INTO Note SET text = 1'")
    run("restore-points create before-mistake")
    run(f"{console} 'UPDATE Note SET text = 2'")
    statements = json.loads(run(f"history --database {DATABASE} --class Note --output json").splitlines()[-1])
    run(f"undo {statements['statements'][-1]['id']} --yes")
    run(f"recover --at before-mistake --database {DATABASE} --as recovered --yes")
    run("restore-points create before-migration")
    run("console --database recovered --yes -c 'CREATE PROPERTY Note.price INTEGER'")


def use_after_the_rollback(upgrade: Upgrade, last: Build) -> None:
    """Check that the last version understands what `store_with_this_version` has written."""
    run = partial(upgrade.run_command, last)
    assert '"max_loss_percent":40' in run(f"policies show {POLICY} --output json")
    assert "before-mistake" in run("restore-points list")
    run("undo --since before-migration --database recovered --yes")


def check_contexts_are_shared(upgrade: Upgrade, last: Build, addresses: str, directory: Path) -> None:
    """Check that each version keeps the TLS setting of a context that the other version has written."""
    environment = {"XDG_CONFIG_HOME": str(directory)}
    this, last = (replace(build, environment=environment) for build in (THIS, last))
    upgrade.run_command(this, f"context add shared --cluster {addresses} --coordinator {addresses} --verify-host")
    for build in (last, this):
        upgrade.run_command(build, "context use shared")
    assert json.loads((directory / "quiesce" / "contexts.json").read_text())["contexts"]["shared"]["verify_host"]


@pytest.mark.promise("P31", fault="each daemon is replaced, and rolled back")
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_rolling_upgrade_from_the_last_published_version(tmp_path: Path) -> None:
    last, last_level = builds.last_version()
    assert not differences(made_logs(SEED, last_level), last, THIS)
    harness = CrashHarness(tmp_path / "cluster", coordinators=2, short_timeouts=False)
    assert uses_tls(harness.cluster.credentials)
    upgrade = Upgrade(harness, random.Random(SEED), last, last)
    with harness:
        upgrade.has(last_level)
        upgrade.start_policy(last)
        upgrade.hold_level(True)
        upgrade.to(THIS)
        upgrade.serves_clients_of(last)
        upgrade.coordinators_to(THIS)
        upgrade.serves_clients_of(last)
        store_with_this_version(upgrade)
        check_contexts_are_shared(upgrade, last, harness.cluster.addresses, tmp_path / "config")

        upgrade.coordinators_to(last)
        upgrade.to(last)
        use_after_the_rollback(upgrade, last)
        upgrade.serves_clients_of(last)
        upgrade.check_schedule()

        upgrade.to(THIS)
        upgrade.coordinators_to(THIS)
        assert upgrade.level() == last_level
        upgrade.hold_level(False)
        upgrade.has(LEVEL)
        if last_level < LEVEL:
            upgrade.is_refused(last)
        upgrade.serves_clients_of(THIS)
        upgrade.check_schedule()


@pytest.mark.long
def test_node_of_the_last_version_backs_up_between_the_installation_and_its_restart(tmp_path: Path) -> None:
    """Such a node starts the workers of the new version."""
    last, _ = builds.last_version()
    harness = CrashHarness(tmp_path / "cluster", short_timeouts=False)
    Upgrade(harness, random.Random(SEED), builds.without_restart(last, THIS, tmp_path / "workers"), last)
    with harness:
        harness.back_up()
        harness.check_repository()


@pytest.mark.long
def test_coordinator_of_0_7_0_refuses_the_options_that_it_would_ignore(tmp_path):
    cluster = Cluster(tmp_path, size=1, coordinators=2)
    old_build = build_version("0.7.0", read_releases()["0.7.0"].commit)
    old_address, new_address = cluster.coordinator_address.split(",")
    new_daemon = cluster.coordinators.pop()
    cluster.coordinators = [old_build.daemon(cluster.coordinator)]
    cluster.coordinator_address = old_address
    with (
        cluster,
        Coordinator(old_address, **cluster.credentials) as old,
        Coordinator(new_address, **cluster.credentials) as new,
    ):
        # It starts second, so it forwards to the old leader.
        cluster.coordinators.append(new_daemon)
        cluster.coordinator_address += f",{new_address}"
        cluster.start()
        old.policies.create("nightly", cron="30 2 1 1 *", keep_last=2)
        new.backups.create(policy="nightly").wait()
        assert len(new.snapshots.list(policy="nightly")) == 1

        for request in (
            partial(old.snapshots.list, policy="nightly"),
            partial(old.snapshots.plan_restore, "latest", cluster.members, policy="nightly"),
            *(partial(target.backups.create, policy="nightly", keep_for=86_400) for target in (old, new)),
            *(partial(target.drills.run, at="end") for target in (old, new)),
        ):
            with pytest.raises(UnknownRepository, match="needs a coordinator of version"):
                request()
        for target in (old, new):
            with pytest.raises(InvalidRequest, match="either a policy or a snapshot"):
                target.drills.run(at="end", policy="nightly")
            with pytest.raises(InvalidRequest, match="client is newer"):
                target.recoveries.run("latest", "shop", policy="nightly")
