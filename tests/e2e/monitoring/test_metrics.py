"""The metrics for Prometheus, about policies and nodes."""

import math
import re
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, free_ports
from dev.harness.waiting import until
from quiesce.client import Coordinator
from quiesce.errors import AddressInUse, InvalidConfiguration
from quiesce_coordinator.health.metrics import build_metrics
from quiesce_coordinator.health.state import HealthState
from tests.support.e2e.metrics import dashboard_queries, exported, rule_expressions, scrape, unknown_names, value


@pytest.mark.long
def test_policy_and_node_metrics_are_served_while_cluster_is_down(tmp_path: Path, project_root: Path) -> None:
    with Cluster(tmp_path, metrics=True, repositories=["offsite"]) as cluster:
        coordinator = cluster.metrics[cluster.coordinator_address]
        # The metric of the conditions has a value only while something is wrong, such as the missing policy.
        until(lambda: "condition" in scrape(coordinator), 30, "a condition among the metrics")
        known = exported([coordinator])
        with Coordinator(cluster.coordinator_address) as coordinator_client:
            coordinator_client.policies.create("yearly", cron="@yearly", drill_cron="@yearly", copy_to=["offsite"])
            until(lambda: value(coordinator, "policy_failures", "yearly") == 0, 30, "the policy among the metrics")
            until(lambda: value(coordinator, "coordinator_leads") == 1, 30, "that it leads among the metrics")
            # The age of the policy itself: a new one raises no alert.
            assert math.isfinite(value(coordinator, "policy_success_age_seconds", "yearly"))
            coordinator_client.backups.create(policy="yearly")
            until(lambda: coordinator_client.policies.get("yearly").proto.last_success_ms, 60, "a run")
        until(lambda: value(coordinator, "jobs", "succeeded") == 1, 30, "the run among the metrics")
        shown = scrape(coordinator)
        assert math.isfinite(shown["policy_verified_age_seconds"]["yearly"])
        assert shown["node_diverged"] == {"1": 0, "2": 0, "3": 0}
        assert shown["jobs"]["succeeded"] == 1

        known |= exported(cluster.metrics[one] for one in (cluster.coordinator_address, *cluster.members.values()))
        # These need continuous backup. test_archiver.py checks them.
        names = [metric.name for metric in build_metrics(HealthState(now_ms=0), (), 0, leads=True)]
        known |= {
            name: {"policy", "repository"} for name in names if re.match("quiesce_(archive|recovery_window)", name)
        }
        # These need a standby. tests/e2e/standby checks them.
        known |= {name: {"standby", "repository", "role"} for name in names if "standby_report" in name}
        queries = dashboard_queries(project_root / "deploy" / "grafana" / "dashboard.json")
        used = [
            *queries,
            *((rule, "") for rule in rule_expressions(project_root / "deploy" / "prometheus" / "rules.yml")),
        ]
        unknown = {expression: unknown_names(expression, known, legend) for expression, legend in used}
        assert {expression: names for expression, names in unknown.items() if names} == {}
        reference = (project_root / "docs/reference/metrics.md").read_text()
        assert [name for name in known if f"`{re.sub('_(bucket|count|sum)$', '', name)}`" not in reference] == []
        guide = reference + (project_root / "docs/guide/monitoring.md").read_text()
        # A histogram's own name is no sample, and `quiesce_docs` is a label. No caller was refused here.
        other_names = {name.removesuffix("_bucket") for name in known} | {
            "quiesce_admission_refused_total",
            "quiesce_docs",
        }
        assert set(re.findall(r"\bquiesce_[a-z0-9_]+", guide)) <= known.keys() | other_names

        leader = cluster.leader()
        for node, address in cluster.members.items():
            shown = scrape(cluster.metrics[address])
            assert (shown["raft_leads"][""], shown["node_serving"][""]) == (node == leader, 1)
            assert ("raft_member_lag_entries" in shown) is (node == leader)
            assert shown["raft_fsync_duration_seconds_count"][""] > 0
            assert shown["raft_apply_duration_seconds_count"][""] > 0
        away = cluster.followers()[0]
        with cluster.client() as client:
            client.admin.acquire_lease(away, "test", "a test", 60)
        address = cluster.metrics[cluster.members[away]]
        until(lambda: value(address, "node_state", "drained") == 1, 20, "the drained node's state")
        assert (value(address, "node_drained"), value(address, "node_serving")) == (1, 0)

        for daemon in cluster.nodes.values():
            daemon.kill()
        until(lambda: value(coordinator, "cluster_reachable") == 0, 40, "the lost cluster among the metrics")
        assert value(coordinator, "policy_success_age_seconds", "yearly") < 120, "what was known stays known"


def test_invalid_or_used_metrics_address_is_refused(tmp_path: Path) -> None:
    node = ("node", "--node-id", "1", "--data", str(tmp_path / "n"), "--metrics", "nowhere")
    answer = quiesce(*node, "--members", "1=127.0.0.1:7999", "--cluster-name", "metrics")
    assert answer.failure is InvalidConfiguration
    assert "metrics" in answer.error
    with Cluster(tmp_path / "taken", size=1) as cluster:
        listen = f"127.0.0.1:{free_ports(1)[0]}"
        answer = quiesce(
            *("coordinator", "--listen", listen, "--cluster", cluster.addresses, "--metrics", cluster.addresses)
        )
        assert answer.failure is AddressInUse
        assert cluster.addresses in answer.error
