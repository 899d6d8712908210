"""What an engine knows of the job that runs it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

from quiesce.v1.recovery_job_pb2 import PartChanges


@dataclass
class RecoveryAttempt(ABC):
    """One run of an engine. The coordinator's child implements it.

    Attributes:
        job_id: the same in all attempts of a job. Empty in a dry run.
        number: 1, and one more after each takeover.
        version_floor: a recovery in steps, or with `overwrite`, gives its records at least this version. So a run
            that continues it can tell them from conflicts. 0: no unfinished run has begun to write.
        start_index: the log index of that run's last read before its first write.
    """

    job_id: str = ""
    number: int = 1
    version_floor: int = 0
    start_index: int = 0

    async def save_start(self, version_floor: int, start_index: int) -> None:
        """Set `version_floor` and `start_index`, also for later runs. Raises what `check_ownership` raises."""
        self.version_floor = version_floor
        self.start_index = start_index

    @abstractmethod
    def report_progress(self, step: str, done: int = 0, total: int = 0) -> None:
        """Report the step, and its progress in records. It is cheap, and any thread may call it.

        An attempt that reports no progress for some minutes is ended.
        """

    @abstractmethod
    def report_changes(self, changes: PartChanges) -> None:
        """Send changes of a dry run to the caller, at most 1 MiB at a time. Blocks while the caller does not read.

        Only these messages may have values of records, because only callers with the right `read` get them.
        """

    @abstractmethod
    async def check_ownership(self) -> None:
        """Check that this attempt may still change the cluster. Call it before each change that clients can see.

        Raises:
            QuiesceError: the job has ended, or a later attempt has taken it over.
        """
