"""Each kind of condition has a case that provokes it for real."""

from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY, Replication
from quiesce_coordinator.health.conditions import ConditionKind
from quiesce_coordinator.health.standby_rules import check_standby
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.upkeep.copier import CHANGE_COPY_INTERVAL_MS, IDLE_COPY_INTERVAL_MS
from quiesce_core.repository.archive.archive_format import IDLE_FILE_INTERVAL_S
from tests.e2e.conditions.condition_cases import CASES


def test_every_kind_is_provoked_on_the_production_fixture() -> None:
    """That fixture is no standby. tests/e2e/standby stops one, and the next test has one that is behind."""
    standby_kinds = {ConditionKind.STANDBY_STOPPED, ConditionKind.STANDBY_BEHIND}
    assert {case.kind for case in CASES} == set(ConditionKind) - standby_kinds


def test_standby_is_behind_only_after_the_pauses_of_an_idle_primary() -> None:
    replication = Replication(role=CLUSTER_ROLE_STANDBY)
    idle_ms = int(IDLE_FILE_INTERVAL_S * 1000) + IDLE_COPY_INTERVAL_MS + CHANGE_COPY_INTERVAL_MS
    assert not list(check_standby(HealthState(now_ms=idle_ms, replication=replication)))
    [condition] = check_standby(HealthState(now_ms=301_000, replication=replication))
    assert condition.kind is ConditionKind.STANDBY_BEHIND
