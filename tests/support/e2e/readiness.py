"""Observes whether a node of a `LinkedCluster` is in rotation. The cluster must serve metrics."""

import json

from dev.harness.cli import quiesce
from dev.harness.links import LinkedCluster
from dev.harness.waiting import until
from quiesce import RID, Client
from tests.support.e2e.metrics import scrape
from tests.support.e2e.people import DATABASE
from tests.support.e2e.site_data import probe

_READS = 30


def is_ready(cluster: LinkedCluster, node: int) -> bool:
    return probe(f"http://{cluster.metrics[cluster.members[node]]}/readyz") == 200


def read_conditions(cluster: LinkedCluster) -> dict[tuple[str, str], dict[str, str]]:
    """Return the conditions that `quiesce status` shows, by kind and subject."""
    addresses = ("--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address)
    conditions = json.loads(quiesce("status", *addresses, "--output", "json").output)["conditions"]
    return {(condition["kind"], condition["subject"]): condition for condition in conditions}


def receives_reads(cluster: LinkedCluster, client: Client, node: int, rid: RID, *, stale: bool = False) -> bool:
    """Read a record many times, and return whether any of the reads went to this node."""

    def count_requests() -> float:
        requests = scrape(cluster.metrics[cluster.members[node]]).get("requests_total", {})
        return sum(
            count for labels, count in requests.items() if {"Get", "Combine"} & {*labels.replace("/", ",").split(",")}
        )

    count_before = count_requests()
    for _ in range(_READS):
        client.database(DATABASE).get_one(rid, stale=stale)
    return count_requests() > count_before


def check_leaves_rotation(cluster: LinkedCluster, client: Client, node: int, rid: RID) -> dict[str, str]:
    """Check that a faulty follower is avoided, fails its readiness check and is named. Return the condition."""
    until(lambda: not is_ready(cluster, node), 60, "the node fails its readiness check")
    assert all(is_ready(cluster, other) for other in cluster.members if other != node)
    # This may cost the client its one delay.
    receives_reads(cluster, client, node, rid)
    assert not receives_reads(cluster, client, node, rid)

    conditions = read_conditions(cluster)
    assert ("no-fault-tolerance", "") in conditions
    [condition] = (
        conditions[key] for key in conditions.keys() & {("node-down", str(node)), ("node-lagging", str(node))}
    )
    assert condition["severity"] == "error"
    return condition


def check_returns(cluster: LinkedCluster, client: Client, node: int, rid: RID) -> None:
    """Restore all links, and check that the node returns to the rotation."""
    cluster.links.heal()
    until(lambda: is_ready(cluster, node), 120, "the node is ready again")
    until(lambda: receives_reads(cluster, client, node, rid), 60, "the client reads from the node again")
    assert not [kind for kind, _ in read_conditions(cluster) if kind.startswith(("node-", "no-fault"))]
