"""Which repository a cluster needs after a failover, and the remedy for a hole in a copy."""

import pytest

from quiesce.errors import RepositoryStalled
from quiesce.text import DAY_MS
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY, Replication
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_coordinator.health.conditions import ConditionKind, Severity
from quiesce_coordinator.scheduling.policies import BackupPolicy, choose_main_repository
from quiesce_coordinator.upkeep.window import WindowState
from quiesce_core.repository.archive.window import Period
from tests.support.coordinator.health import find_problems, make_policy

PROMOTED = Replication(role=CLUSTER_ROLE_PRIMARY, source={"repository": "offsite"})
STAGING = Replication(role=CLUSTER_ROLE_PRIMARY, source={"repository": "source", "staging": True})
RESTORED_POLICY = make_policy().reset_for_restored_cluster()


@pytest.mark.parametrize(
    ("replication", "policies", "main", "severity"),
    [
        (Replication(), [], "default", Severity.ERROR),
        (Replication(), [make_policy(repository="far")], "far", Severity.ERROR),
        (STAGING, [RESTORED_POLICY], "default", Severity.ERROR),
        (PROMOTED, [RESTORED_POLICY], "offsite", Severity.WARNING),
        (PROMOTED, [RESTORED_POLICY, make_policy(repository="far")], "far", Severity.WARNING),
        (PROMOTED, [make_policy(repository="far"), make_policy()], "default", Severity.ERROR),
        (PROMOTED, [make_policy(repository="far", copy_to=["default"])], "far", Severity.ERROR),
    ],
)
def test_main_repository_and_severity_of_a_lost_default(
    replication: Replication, policies: list[BackupPolicy], main: str, severity: Severity
) -> None:
    assert choose_main_repository(policies, replication) == main
    error = RepositoryStalled(repository="/backups", seconds=15)
    lost = RepositoryStatus(name="default", error_reason=error.reason, error_fields=error.fields)
    conditions = find_problems(replication=replication, policies=policies, repositories=[lost])
    assert conditions[ConditionKind.REPOSITORY_UNUSABLE].severity is severity


@pytest.mark.parametrize(("damaged", "remedy"), [("default", "A backup starts"), ("far", "copied again")])
def test_only_a_hole_in_the_first_repository_announces_a_backup(damaged: str, remedy: str) -> None:
    windows = {name: WindowState(name, 0) for name in ("default", "far")}
    windows[damaged] = WindowState(damaged, 0, needs_snapshot=True, loss=Period(1, 2, "deleted"))
    conditions = find_problems(policies=[make_policy(continuous_ms=DAY_MS, copy_to=["far"])], windows=windows)
    assert remedy in conditions[ConditionKind.WINDOW_SHORT].remedy
