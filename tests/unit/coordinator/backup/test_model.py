"""Backup jobs as they are stored, and the classes of their failures."""

import msgspec

from coordinator.backup.model import BackupJob, BackupStep, JobFailure, is_replica_fault
from quiesce.errors import DiskOutOfSpace, NoAnswer, RepositoryFull


def test_stored_field_names_are_unchanged() -> None:
    stored = {"request": {"job_id": "j", "repository": "r"}, "timeouts": {}, "started_ms": 1}
    stored |= {"ticket": 2, "tickets": 3, "drain_why": "a", "reread_why": "b"}
    job = msgspec.convert(stored, BackupJob)
    assert (job.effect_id, job.last_effect_id, job.drain_reason, job.reread_reason) == (2, 3, "a", "b")
    assert msgspec.to_builtins(job) == stored


def test_replica_faults_include_subclasses() -> None:
    failures = [JobFailure.from_error(error()) for error in (DiskOutOfSpace, NoAnswer, RepositoryFull)]
    failures.append(JobFailure("ERROR_OF_A_NEWER_VERSION", ""))
    assert [is_replica_fault(BackupStep.SNAPSHOT, failure) for failure in failures] == [True, True, False, False]
