"""Neither a forgotten option nor a restart gives a cluster two primaries."""

from pathlib import Path

import pytest

from dev.harness.cli import refused
from dev.harness.cluster import Cluster
from dev.harness.standby import seed_standby
from quiesce.errors import SiteIsStandby
from tests.support.e2e.people import DATABASE
from tests.support.e2e.shop import Shop

pytestmark = pytest.mark.promise("P21")
_PROMOTE = ("standby", "promote", "--force", "--yes")


def rename_person(cluster: Cluster, timeout_s: float = 60) -> None:
    with cluster.client(timeout_s=timeout_s) as client:
        client.database(DATABASE).command("UPDATE Person SET name = 'renamed' WHERE number = 0")


def test_site_of_a_standby_refuses_a_plain_restore(primary: Cluster, tmp_path: Path) -> None:
    options = {"repository": str(primary.repository)}
    with Cluster(
        tmp_path / "standby", size=1, await_restore=True, node_options={"standby": ""}, coordinator_options=options
    ) as standby:
        standby.wait_until_awaiting_restore()
        for more_options in (["--dry-run"], []):
            words = ("restore", "--at", "end", f"--member=1={standby.addresses}", *more_options)
            refused(Shop(standby).try_run(*words), SiteIsStandby)
        seed_standby(standby)
        Shop(standby).run(*_PROMOTE)

        # The setting does not affect a node that has data.
        standby.nodes[1].stop()
        standby.nodes[1].start()
        rename_person(standby)
