"""Which backup failures are attributed to the replica."""

from quiesce.errors import NoAnswer, NoSpaceOnDevice, RepositoryFull, UnknownNode, build_error_from_reason
from quiesce_coordinator.jobs.backup.attempt import is_replica_fault
from quiesce_coordinator.jobs.backup.steps import BackupStep


def test_replica_faults_include_subclasses() -> None:
    failures = [error() for error in (NoSpaceOnDevice, NoAnswer, RepositoryFull)]
    failures.append(build_error_from_reason("ERROR_OF_A_NEWER_VERSION", {}))
    assert [is_replica_fault(BackupStep.SNAPSHOT, failure) for failure in failures] == [True, True, False, False]


def test_replica_that_is_removed_after_its_choice_is_replaced() -> None:
    error = UnknownNode(node_id=4, known="1, 2, 3")
    assert is_replica_fault(BackupStep.ACQUIRE, error)
    assert is_replica_fault(BackupStep.SNAPSHOT, error)
    assert not is_replica_fault(BackupStep.CHOOSE, error)
