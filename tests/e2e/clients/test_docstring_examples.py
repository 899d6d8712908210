"""The examples in the docstrings of the client run against a real cluster with TLS and a coordinator.

Select examples by module or name: `pytest tests/e2e/clients/test_docstring_examples.py -k "Policies.create"`.
In the expected output, `...` matches any text. Each example runs in an empty directory, and may use:

* all public names of `quiesce`, the module itself, and `datetime`, `timedelta` and `UTC`;
* `client` and `coordinator`, and their addresses `address` and `coordinator_address`;
* `shop`, the only database. Its class Person extends V, has a unique index on `name`, and contains `ada` and `grace`;
* a snapshot of that database, and the continuous policy "nightly". There are no users.
"""

import contextlib
import doctest
import importlib
import pkgutil
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client, Coordinator, create
from tests.support.e2e.users import run_json


def find_examples() -> list[doctest.DocTest]:
    """Return each docstring with examples once. A blocking method shares the docstring of its asynchronous form."""
    names = ["quiesce", *(module.name for module in pkgutil.walk_packages(quiesce.__path__, "quiesce."))]
    modules = [
        importlib.import_module(name) for name in names if not name.startswith(("quiesce.v1", "quiesce.internal"))
    ]
    tests = [test for module in modules for test in doctest.DocTestFinder().find(module, globs={})]
    return list({test.docstring: test for test in tests if test.examples}.values())


def needs_backups(test: doctest.DocTest) -> bool:
    return any("coordinator" in example.source or ".watch(" in example.source for example in test.examples)


class ExampleSite:
    """Gives each example the same initial state. To save time, it rebuilds only what an earlier example has changed."""

    def __init__(self, cluster: Cluster, client: Client, coordinator: Coordinator) -> None:
        self.cluster = cluster
        self.client = client
        self.coordinator = coordinator
        self.shop = client.database("shop")
        self._initial_shop: object = None
        self._initial_policy: object = None
        self._snapshot_id = ""

    def reset_cluster(self) -> None:
        self.cluster.wait_until_serving()
        for user in self.client.users.list():
            self.client.users.delete(user.name)
        names = [database.name for database in self.client.list_databases()]
        is_shop_intact = "shop" in names and self._read_shop() == self._initial_shop
        for name in names:
            if name != "shop" or not is_shop_intact:
                self.client.drop_database(name)
        if not is_shop_intact:
            self._create_shop()

    def _create_shop(self) -> None:
        self.client.create_database("shop")
        self.shop.command("CREATE CLASS V IF NOT EXISTS")
        self.shop.command("CREATE CLASS Person EXTENDS V")
        self.shop.command("CREATE PROPERTY Person.name STRING")
        self.shop.command("CREATE INDEX Person.name ON Person (name) UNIQUE")
        people = [{"name": "Ada", "born": 1815}, {"name": "Grace", "born": 1906}]
        self.shop.write([create(person, class_name="Person") for person in people])
        self._initial_shop = self._read_shop()
        self._snapshot_id = ""

    def _read_shop(self) -> object:
        return self.shop.describe(), [(record.rid, record.version) for record in self.shop.scan()]

    def _read_policy(self) -> object:
        policy = self.coordinator.policies.get("nightly").proto
        return policy.spec, policy.paused

    def reset_coordinator(self) -> None:
        policies = self.coordinator.policies
        names = {policy.name for policy in policies.list()}
        for name in names - {"nightly"}:
            policies.delete(name, confirm=True)
        # Recreating the policy would leave a gap in the archive, and start a backup beside that of the example.
        if "nightly" not in names:
            policies.create("nightly", every=timedelta(days=1), keep_last=5, continuous=timedelta(days=1))
            until(lambda: policies.get("nightly").last_success, 120, "the first snapshot of the policy")
            self._initial_policy = self._read_policy()
        elif self._read_policy() != self._initial_policy:
            policies.update("nightly", every=timedelta(days=1), keep_daily=None, confirm=True)
            policies.update("nightly", paused=False)
        target = f"--coordinator={self.cluster.coordinator_address}"
        if not self._snapshot_id or all(kept.id != self._snapshot_id for kept in self.coordinator.snapshots.list()):
            self._snapshot_id = run_json("backup", "--policy", "nightly", target)["snapshot"]["id"]


@pytest.fixture(scope="module")
def site(cluster: Cluster) -> Iterator[ExampleSite]:
    with cluster.client() as client, Coordinator(cluster.coordinator_address) as coordinator:
        yield ExampleSite(cluster, client, coordinator)


# The examples that need backups come last, so that the changes of the others are not archived and backed up.
EXAMPLES = sorted(find_examples(), key=needs_backups)


@pytest.mark.long
@pytest.mark.parametrize("test", EXAMPLES, ids=lambda test: test.name.removeprefix("quiesce."))
def test_example(site: ExampleSite, test: doctest.DocTest, tmp_path: Path) -> None:
    site.reset_cluster()
    if needs_backups(test):
        site.reset_coordinator()
    cluster = site.cluster
    ada, grace = sorted(site.shop.scan(), key=lambda person: person["name"])
    # Each example has its own clients, because it may close them.
    with (
        cluster.client() as client,
        Coordinator(cluster.coordinator_address) as coordinator,
        contextlib.chdir(tmp_path),
    ):
        test.globs = {name: getattr(quiesce, name) for name in quiesce.__all__}
        test.globs.update(quiesce=quiesce, datetime=datetime, timedelta=timedelta, UTC=UTC, __name__="example")
        test.globs.update(address=cluster.addresses, coordinator_address=cluster.coordinator_address)
        test.globs.update(client=client, coordinator=coordinator, shop=client.database("shop"), ada=ada, grace=grace)
        report: list[str] = []
        flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE | doctest.FAIL_FAST
        if doctest.DocTestRunner(verbose=False, optionflags=flags).run(test, out=report.append).failed:
            pytest.fail("".join(report), pytrace=False)
