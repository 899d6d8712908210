"""A user who is restricted to some databases learns no other names. The generated test of rights asks all methods."""

from collections.abc import Iterator

import pytest

from quiesce.errors import NotAllowed, UnknownDatabase
from quiesce.v1.access_pb2 import RIGHT_MONITOR, RIGHT_RESTORE, ROLE_OPERATOR
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JobEvent
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce.v1.snapshots_pb2 import RestoreSnapshotRequest
from quiesce.v1.users_pb2 import User
from quiesce_coordinator.api.jobs import redact_job
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from quiesce_coordinator.health.restriction import restrict_conditions
from quiesce_coordinator.jobs.results import build_failure
from quiesce_core.server.access import CALLER, Caller

OPERATOR = Caller.from_user(User(name="olga", roles=[ROLE_OPERATOR], databases=["shop"]))


@pytest.fixture(autouse=True)
def restricted_caller() -> Iterator[None]:
    token = CALLER.set(OPERATOR)
    yield
    CALLER.reset(token)


@pytest.mark.parametrize(
    ("kind", "subject", "is_visible"),
    [
        (ConditionKind.RECORDS_LOST, "nightly/shop", True),
        (ConditionKind.RECORDS_LOST, "nightly/rival", False),
        (ConditionKind.DATABASE_WITHOUT_POLICY, "rival", False),
        (ConditionKind.UNDO_UNFINISHED, "shop", True),
        (ConditionKind.UNDO_UNFINISHED, "other", False),
        (ConditionKind.STANDBY_STOPPED, "rival/Person.name", False),
        (ConditionKind.BACKUP_FAILED, "nightly", True),
        (ConditionKind.BACKUP_FAILED, "rival", False),
        (ConditionKind.PROTECTION_WEAKENED, "policy/rival", False),
        (ConditionKind.NODE_DAMAGED, "1", True),
    ],
)
def test_conditions_of_other_databases_are_left_out(kind: ConditionKind, subject: str, is_visible: bool) -> None:
    condition = Condition(kind, subject, Severity.ERROR, subject, "remedy", detail="database rival is damaged")
    specs = [PolicySpec(name="nightly"), PolicySpec(name="rival", databases=["rival"])]
    visible = restrict_conditions([condition], specs)
    assert len(visible) == is_visible
    assert "rival" not in str(visible)


def test_failed_backup_shows_only_the_reason() -> None:
    job = build_failure(UnknownDatabase(database="rival"))
    job.kind = JOB_KIND_BACKUP
    job.events.append(JobEvent(text="database rival is missing"))
    redacted = redact_job(job)
    assert redacted.error.reason == UnknownDatabase.reason
    assert "rival" not in str(redacted)


def test_restore_and_preview_of_other_databases_are_refused() -> None:
    OPERATOR.authorize_request(CreateBackupRequest(), RIGHT_MONITOR)
    with pytest.raises(NotAllowed, match="all databases"):
        OPERATOR.authorize_request(CreateBackupRequest(databases=["rival"]), RIGHT_MONITOR)
    with pytest.raises(NotAllowed, match="all databases"):
        OPERATOR.authorize_request(RestoreSnapshotRequest(), RIGHT_RESTORE)
