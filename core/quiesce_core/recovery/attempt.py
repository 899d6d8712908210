"""The interface between a recovery engine and the coordinator job that runs it."""

from abc import ABC, abstractmethod
from dataclasses import dataclass

from quiesce.v1.recovery_job_pb2 import PartChanges


@dataclass
class RecoveryAttempt(ABC):
    """One run of a recovery engine. The coordinator's child process implements this class.

    Attributes:
        job_id: shared by all attempts of a job. Empty in a dry run.
        number: starts at 1, and increases each time the job is taken over.
        version_floor: the minimum version of the records that a recovery writes in steps or with `overwrite`. If
            the run is interrupted, the next run uses it to distinguish recovered records from conflicts. It is 0
            unless an unfinished run has started writing.
        start_index: the log index of the unfinished run's last read before its first write.
        closes_security: the user lacks the `security` right. The engine must check this, because it has all rights.
    """

    job_id: str = ""
    number: int = 1
    version_floor: int = 0
    start_index: int = 0
    closes_security: bool = False

    async def save_start(self, version_floor: int, start_index: int) -> None:
        """Save the starting point for this run and later runs. Raises the same errors as `check_ownership`."""
        self.version_floor = version_floor
        self.start_index = start_index

    @abstractmethod
    def report_progress(self, step: str, done: int = 0, total: int = 0) -> None:
        """Report the current step and its progress in records. This is cheap, and may be called from any thread.

        An attempt that reports no progress for several minutes is terminated.
        """

    @abstractmethod
    def report_changes(self, changes: PartChanges) -> None:
        """Send up to 1 MiB of a dry run's planned changes to the caller. Blocks while the caller is not reading.

        Only these messages may contain record values, because only callers with the `read` right receive them.
        """

    @abstractmethod
    async def check_ownership(self) -> None:
        """Check that this attempt may still modify the cluster. Call it before each change that is visible to clients.

        Raises:
            QuiesceError: the job has ended, or a later attempt has taken it over.
        """
