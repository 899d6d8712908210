"""Errors about the archive of changes and its recovery points."""

from quiesce.errors.access import UnknownUser
from quiesce.errors.backups import RequestIdReused
from quiesce.errors.base import ExitCode, QuiesceError, Status
from quiesce.errors.common import DamagedObject, NotApplied, UnknownClass, UnknownDatabase


class OutsideRecoveryWindow(QuiesceError, status=Status.NOT_FOUND):
    """The requested point in time cannot be restored."""

    template = (
        "Cannot restore {target} from repository {repository}: {detail}. To see which times can be restored, run "
        "`quiesce status --repository {repository:shell}`."
    )


class ArchiveNotCurrent(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The archive cannot stand in for the live database in a comparison with an earlier state."""

    template = "The archive cannot be used, because {detail}. Compare with the live database instead."


class LaterChangesExist(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Nothing was restored, because the repository contains changes up to {time} that are newer than the latest "
        'snapshot. To include these changes, use `at="end"`. To restore only the snapshot, specify its id: '
        "{snapshot_id}."
    )


class TooManyChanges(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    template = (
        "Cannot query this point in time through the coordinator, because the changes since snapshot {snapshot_id} "
        "exceed the coordinator's limit of {limit}. Read the repository directly with `--repository ADDRESS`, or "
        "recover the database under another name and query that copy."
    )


class ChangesDoNotFit(QuiesceError, status=Status.DATA_LOSS):
    template = (
        "The archived changes cannot be applied to snapshot {snapshot_id}: {detail}. Restore the snapshot without the "
        "later changes, or choose an earlier time. Take a new backup so that future changes can be restored, and "
        "report this as a bug."
    )


class SnapshotReadTimeout(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE):
    template = (
        "The coordinator could not read the snapshot from repository {repository} within {seconds:duration}. Try "
        "again, or run `quiesce status` to check whether the repository is responding."
    )


class ArchiveObjectDamaged(DamagedObject):
    template = (
        "Archive object {object} in repository {repository} is damaged: {detail}. Repair it from a copy of the "
        "repository: see `quiesce repository repair --help`. If you have no copy, run `quiesce status` to see which "
        "times can still be restored, and `quiesce snapshots accept-loss` to clear the alarm."
    )


class ArchiveDamaged(DamagedObject):
    template = (
        "Change file {object} in repository {repository} is damaged: {detail}. Use a copy of the repository if you "
        "have one. Otherwise, you can restore up to the last good position, {position}, with `{command}`."
    )


class ArchiveAdvanced(QuiesceError, status=Status.ABORTED):
    template = (
        "Continuous backup could not write change file {number} to repository {repository}, because another process "
        "wrote it first. Continuous backup resumes automatically. If this keeps happening, check its state with "
        "`quiesce status`."
    )


class NoMajorityAgrees(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "The replicas returned different data for {subject}, and no version has a majority. One replica is probably "
        "damaged. Run `quiesce status` to see which nodes are down or tied, and how to break the tie."
    )


class ArchiverFailed(QuiesceError, status=Status.ABORTED):
    template = (
        "The archiver process for continuous backup failed: {detail}. The coordinator will restart it. If this keeps "
        "happening, report it as a bug."
    )


class ArchiveGap(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Changes that the request needs are missing from the archive."""

    template = (
        "The archive in repository {repository} has a gap from {start} to {end}: {cause}. Choose a time before the "
        "gap, or after the first snapshot that follows the gap."
    )


class NoArchive(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The repository contains no archived changes for this cluster."""

    template = (
        "Repository {repository} contains no archived changes for this cluster. Enable continuous backup: see "
        "`--continuous` in `quiesce policies update --help`. If it is already enabled, specify the repository that it "
        "uses with `repository=`."
    )


class ArchiveBehind(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE):
    """The requested changes have not been archived yet."""

    template = (
        "Timed out after {seconds:duration} waiting for the latest changes to be archived. Repository {repository} "
        "only contains changes up to {time}. Run `quiesce status` to see why archiving is behind."
    )


class ProtectionNotStarted(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.ATTENTION):
    template = (
        "Policy {policy} was saved, but its continuous backup does not protect new writes, because {cause}. Run "
        "`quiesce status` to see what to fix, and whether the recovery window has started since."
    )


class UnknownStatement(QuiesceError, status=Status.NOT_FOUND):
    """The archive contains no statement with this id."""

    template = (
        "There is no statement {statement} in this cluster's archive in repository {repository}. To search for "
        "statements, see `quiesce history --help`."
    )


class AmbiguousStatement(QuiesceError, status=Status.FAILED_PRECONDITION):
    """Several archived statements have this id."""

    template = (
        "Statement id {statement} is ambiguous, because clients used it for several statements: {choices}. To select "
        "one, add `database=` and `user=` to an undo. Otherwise, select the position before the statement with "
        '`at="POSITION"`.'
    )


class DatabaseNotInHistory(UnknownDatabase):
    template = (
        "The archive in repository {repository} contains no database `{database}` at the requested time. Check the "
        "name, or choose another time."
    )


class ClassNotInHistory(UnknownClass):
    template = (
        "Database `{database}` has no class `{class_name}` in any snapshot or archived change in repository "
        "{repository}. Check the name with `quiesce databases show {database:shell}`."
    )


class UserNotInHistory(UnknownUser):
    template = (
        "There is no user `{user}` in the history of database `{database}` in repository {repository}. Check the name, "
        "or omit the filter to see who made changes."
    )


class ChangesNotArchived(QuiesceError, status=Status.NOT_FOUND):
    template = (
        "The archive in repository {repository} does not contain {target}: {detail}. Run `quiesce status` to see which "
        "times can be restored."
    )


class NoContinuousBackup(NotApplied, status=Status.FAILED_PRECONDITION):
    """A restore point requires continuous backup, but no policy uses it."""

    template = (
        "A restore point requires continuous backup, which is off. To mark the current state without it, take a "
        "snapshot with `quiesce backup --label {name:shell}`. To turn it on, see `--continuous` in `quiesce policies "
        "update --help`."
    )


class ContinuousBackupPaused(NoContinuousBackup):
    template = (
        "A restore point requires continuous backup, but policy {policy} is paused. Resume it with `quiesce policies "
        "update {policy:shell} --resume`, or take a snapshot with `quiesce backup --label {name:shell}`."
    )


class PositionNotRestorable(QuiesceError, status=Status.FAILED_PRECONDITION):
    """No base snapshot and unbroken archive reach the current log position."""

    template = (
        "Repository {repository} cannot restore the current log position, {position}, because {cause}. Take a snapshot "
        "with `quiesce backup --policy {policy:shell}`, or wait for the running backup to finish. Then try again."
    )


class NotArchivedInTime(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE):
    """The latest writes did not reach the repository before the deadline of the call."""

    template = (
        "Timed out after {seconds:duration} waiting for log position {position} to reach repository {repository}. "
        "{cause} Run `quiesce status` to see why archiving is behind."
    )


class RestorePointUncertain(NotArchivedInTime, exit_code=ExitCode.UNKNOWN_OUTCOME):
    template = (
        "Timed out after {seconds:duration} waiting for restore point `{name}` to reach repository {repository}. "
        '{cause} The restore point may still be created. To find out, repeat the call with `request_id="{request_id}"`.'
    )


class NameInUse(NotApplied, status=Status.ALREADY_EXISTS):
    """A restore point or a label already has this name."""

    template = "The name `{name}` is already used by {owner}. Choose another name."


class RestorePointRequestReused(RequestIdReused):
    template = (
        "Request id {request_id} was already used to create restore point `{name}`. This request was not executed. "
        "Retry with a new request id."
    )


class TooManyRestorePoints(NotApplied, status=Status.RESOURCE_EXHAUSTED):
    """The limit on the number or the rate of restore points was reached."""

    template = (
        "The restore point was not created, because the cluster has reached the limit of {limit}. Try again later, or "
        "take a snapshot with `quiesce backup --label {name:shell}`. To wait until your writes are archived, leave out "
        "the name."
    )


class UnknownTarget(QuiesceError, status=Status.NOT_FOUND):
    """A recovery target is neither a time nor the name of a restore point."""

    template = (
        "`{name}` is not a time, and repository {repository} has no restore point with this name. To list the names, "
        'run `quiesce restore-points list`. Examples of other targets: "2026-12-18 10:15:30" (with the year first), '
        '"yesterday 14:00", "10 minutes ago", a log position such as 1234.5, or `end`. If this is the label of a '
        "snapshot, specify it as the snapshot instead."
    )


class AmbiguousRestorePoint(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Several restore points have the name `{name}`: {matches}. Specify one of these snapshots, together with "
        '`at="POSITION"`.'
    )
