"""P24: damage on the disk of one node stays there."""

from __future__ import annotations

import json
import os

import pytest

from dev.harness.waiting import until
from quiesce import Client
from quiesce_coordinator.health.conditions import ConditionKind
from tests.support.e2e.people import contents
from tests.support.e2e.production import Production


@pytest.mark.promise("P24", fault="the MANIFEST of a store loses its end")
@pytest.mark.timeout(600)
def test_damaged_node_gives_no_wrong_answer_and_repairs_itself(
    site: Production, application: Client, database: str
) -> None:
    expected = contents(application, database)
    host = site.hosts[f"{site.subnet}.3"]
    host.daemons["node"].stop()
    [manifest] = host.data.glob("store/*/MANIFEST-*")
    os.truncate(manifest, manifest.stat().st_size - 400)
    host.daemons["node"].start()

    def is_repaired() -> bool:
        assert all(contents(application, database) == expected for _ in site.hosts)
        conditions = json.loads(site.try_run("status", "--output", "json").output)["conditions"]
        return [condition["kind"] for condition in conditions if condition["subject"] == "3"] == [
            ConditionKind.NODE_REPAIRED
        ]

    until(is_repaired, 200, "the status reports the repair", every_s=1)
    until(lambda: not site.try_run("backup", "--full", "--node", "3").code, 120, "the new store gives a backup")
