"""Errors about the archive of changes and its recovery points."""

from quiesce.errors import (
    AmbiguousStatement,
    ArchiveBehind,
    ArchiveGap,
    DamagedObject,
    ExitCode,
    HistoryTimeout,
    NoArchive,
    OutsideRecoveryWindow,
    QuiesceError,
    Status,
    UnknownDatabase,
    UnknownStatement,
)
from quiesce.reasons.declaration import define_error


@define_error(
    OutsideRecoveryWindow,
    Status.NOT_FOUND,
    message="Cannot restore {target} from repository {repository}: {detail}.",
    remedy="To see which times can be restored, run `quiesce status --repository {repository:shell}`.",
)
def outside_recovery_window(*, repository: object, target: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Nothing was restored, because the repository contains changes up to {time} that are newer than the latest "
    "snapshot.",
    remedy="To include these changes, use `--at end` instead of `latest`. To restore only the snapshot, specify its "
    "id: {snapshot_id}.",
)
def later_changes_exist(*, time: object, snapshot_id: object) -> None: ...


@define_error(
    QuiesceError,
    Status.RESOURCE_EXHAUSTED,
    message="Cannot query this point in time through the coordinator, because the changes since snapshot "
    "{snapshot_id} exceed the coordinator's limit of {limit}.",
    remedy="Read the repository directly with `--repository ADDRESS`, or recover the database under another name and "
    "query that copy.",
)
def too_many_changes(*, limit: object, snapshot_id: object) -> None: ...


@define_error(
    QuiesceError,
    Status.DATA_LOSS,
    message="The archived changes cannot be applied to snapshot {snapshot_id}: {detail}.",
    remedy="Restore the snapshot without the later changes, or choose an earlier time. Take a new backup so that "
    "future changes can be restored, and report this as a bug.",
)
def changes_do_not_fit(*, snapshot_id: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.UNAVAILABLE,
    message="The coordinator could not read the snapshot from repository {repository} within {seconds:duration}.",
    remedy="Try again, or run `quiesce status` to check whether the repository is responding.",
)
def snapshot_read_timeout(*, repository: object, seconds: object) -> None: ...


@define_error(
    DamagedObject,
    message="Archive object {object} in repository {repository} is damaged: {detail}.",
    remedy="Repair it from a copy of the repository: see `quiesce repository repair --help`. If you have no copy, run "
    "`quiesce status` to see which times can still be restored, and `quiesce snapshots accept-loss` to clear the "
    "alarm.",
)
def archive_object_damaged(*, object: object, repository: object, detail: object) -> None: ...


@define_error(
    DamagedObject,
    message="Change file {object} in repository {repository} is damaged: {detail}.",
    remedy="Use a copy of the repository if you have one. Otherwise, you can restore up to the last good position, "
    "{position}, with `{command}`.",
)
def archive_damaged(
    *, object: object, repository: object, detail: object, position: object, command: object
) -> None: ...


@define_error(
    QuiesceError,
    Status.ABORTED,
    message="Continuous backup could not write change file {number} to repository {repository}, because another "
    "process wrote it first.",
    remedy="Continuous backup resumes automatically. If this keeps happening, check its state with `quiesce status`.",
)
def archive_advanced(*, number: object, repository: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The replicas returned different data for {subject}, and no version has a majority. One replica is "
    "probably damaged.",
    remedy="Run `quiesce status` to see which nodes are down or tied, and how to break the tie.",
)
def no_majority_agrees(*, subject: object) -> None: ...


@define_error(
    QuiesceError,
    Status.ABORTED,
    message="The archiver process for continuous backup failed: {detail}. The coordinator will restart it.",
    remedy="If this keeps happening, report it as a bug.",
)
def archiver_failed(*, detail: object) -> None: ...


@define_error(
    ArchiveGap,
    Status.FAILED_PRECONDITION,
    message="The archive in repository {repository} has a gap from {start} to {end}: {cause}.",
    remedy="Choose a time before the gap, or after the first snapshot that follows the gap.",
)
def archive_gap(*, repository: object, start: object, end: object, cause: object) -> None: ...


@define_error(
    NoArchive,
    Status.FAILED_PRECONDITION,
    message="Repository {repository} contains no archived changes for this cluster.",
    remedy="Enable continuous backup: see `--continuous` in `quiesce policies update --help`. If it is already "
    "enabled, specify the repository that it uses with `--repository`.",
)
def no_archive(*, repository: object) -> None: ...


@define_error(
    ArchiveBehind,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.UNAVAILABLE,
    message="Timed out after {seconds:duration} waiting for the latest changes to be archived. Repository {repository} "
    "only contains changes up to {time}.",
    remedy="Run `quiesce status` to see why archiving is behind.",
)
def archive_behind(*, repository: object, time: object, seconds: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.ATTENTION,
    message="Policy {policy} was saved, but its continuous backup does not protect new writes, because {cause}.",
    remedy="Run `quiesce status` to see what to fix, and whether the recovery window has started since.",
)
def protection_not_started(*, policy: object, cause: object) -> None: ...


@define_error(
    UnknownStatement,
    Status.NOT_FOUND,
    message="There is no statement {statement} in this cluster's archive in repository {repository}.",
    remedy="To search for statements, see `quiesce history --help`.",
)
def unknown_statement(*, repository: object, statement: object) -> None: ...


@define_error(
    AmbiguousStatement,
    Status.FAILED_PRECONDITION,
    message="Statement id {statement} is ambiguous, because clients used it for several statements: {choices}.",
    remedy="To select one, add `--database` and `--user` if you are running `undo`. With other commands, use `--at "
    "POSITION` instead of "
    "`--before`.",
)
def ambiguous_statement(*, statement: object, choices: object) -> None: ...


@define_error(
    UnknownDatabase,
    message="The archive in repository {repository} contains no database `{database}` at the requested time.",
    remedy="Check the name, or choose another time.",
)
def database_not_in_history(*, repository: object, database: object) -> None: ...


@define_error(
    HistoryTimeout,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.UNAVAILABLE,
    message="The history search timed out after {seconds:duration}.",
    remedy="Narrow the search with `--since` and `--until`, or read the repository directly with `--repository "
    "ADDRESS`.",
)
def history_timeout(*, seconds: object) -> None: ...


@define_error(
    QuiesceError,
    Status.NOT_FOUND,
    message="The archive in repository {repository} does not contain {target}: {detail}.",
    remedy="Run `quiesce status` to see which times can be restored.",
)
def changes_not_archived(*, repository: object, target: object, detail: object) -> None: ...
