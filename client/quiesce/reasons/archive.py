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
from quiesce.reasons.declaration import row


@row(
    OutsideRecoveryWindow,
    Status.NOT_FOUND,
    message="Repository {repository} cannot restore {target}: {detail}.",
    remedy="To find the recovery window, see `quiesce status --help`.",
)
def outside_recovery_window(*, repository: object, target: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Nothing was restored: the repository has changes after its newest snapshot, up to {time}.",
    remedy="To restore them too, use `--at end` in place of `latest`. To leave them out, use the id of the snapshot: "
    "{snapshot_id}.",
)
def later_changes_exist(*, time: object, snapshot_id: object) -> None: ...


@row(
    QuiesceError,
    Status.RESOURCE_EXHAUSTED,
    message="The database has more than {limit} of changes between snapshot {snapshot_id} and this time. That is the "
    "coordinator's limit for queries.",
    remedy="Give the address of the repository with `--repository`, or recover the database under another name.",
)
def too_many_changes(*, limit: object, snapshot_id: object) -> None: ...


@row(
    QuiesceError,
    Status.DATA_LOSS,
    message="The archived changes do not fit snapshot {snapshot_id}: {detail}.",
    remedy="Use a snapshot without changes, or an earlier time. Make a backup, so that later times have a new base, "
    "and report this as a bug.",
)
def changes_do_not_fit(*, snapshot_id: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.UNAVAILABLE,
    message="The coordinator could not read the snapshot from repository {repository} within {seconds:duration}.",
    remedy="Try again. `quiesce status` shows whether the repository hangs.",
)
def snapshot_read_timeout(*, repository: object, seconds: object) -> None: ...


@row(
    DamagedObject,
    message="Object {object} of the archive in repository {repository} is damaged: {detail}.",
    remedy="Repair it from a copy of the repository. Without a copy, `quiesce status` shows which times can still be "
    "restored, and `quiesce snapshots accept-loss` ends the alarm.",
)
def archive_object_damaged(*, object: object, repository: object, detail: object) -> None: ...


@row(
    DamagedObject,
    message="Change file {object} in repository {repository} is damaged: {detail}.",
    remedy="Use a copy of the repository, if there is one. Otherwise the last good position is {position}: "
    "`{command}`.",
)
def archive_damaged(
    *, object: object, repository: object, detail: object, position: object, command: object
) -> None: ...


@row(
    QuiesceError,
    Status.ABORTED,
    message="Another archiver has written change file {number} in repository {repository}.",
    remedy="Continue after the last file.",
)
def archive_advanced(*, number: object, repository: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="No majority of the replicas agrees on {subject}, so one of them is probably damaged.",
    remedy="Start the nodes that are down, so that they can outvote it. `quiesce status` names them.",
)
def no_majority_agrees(*, subject: object) -> None: ...


@row(
    QuiesceError,
    Status.ABORTED,
    message="The archiver has failed: {detail}. The coordinator starts another one.",
    remedy="If this repeats, report it.",
)
def archiver_failed(*, detail: object) -> None: ...


@row(
    ArchiveGap,
    Status.FAILED_PRECONDITION,
    message="The archive in repository {repository} has a gap from {start} to {end}: {cause}.",
    remedy="Choose a time before the gap, or after the first snapshot that follows it.",
)
def archive_gap(*, repository: object, start: object, end: object, cause: object) -> None: ...


@row(
    NoArchive,
    Status.FAILED_PRECONDITION,
    message="Repository {repository} has no archived changes of this cluster.",
    remedy="Turn continuous backup on: see the option --continuous in `quiesce policies update --help`. Or name the "
    "repository of that policy with `--repository`.",
)
def no_archive(*, repository: object) -> None: ...


@row(
    ArchiveBehind,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.UNAVAILABLE,
    message="The archive in repository {repository} ends at {time}, and has not got the later changes within "
    "{seconds:duration}.",
    remedy="`quiesce status` shows why.",
)
def archive_behind(*, repository: object, time: object, seconds: object) -> None: ...


@row(
    UnknownStatement,
    Status.NOT_FOUND,
    message="The archive of this cluster in repository {repository} has no statement {statement}.",
    remedy="`quiesce history --help` shows how to find one.",
)
def unknown_statement(*, repository: object, statement: object) -> None: ...


@row(
    AmbiguousStatement,
    Status.FAILED_PRECONDITION,
    message="Several statements have the id {statement}, because clients can choose it: {choices}.",
    remedy="For `undo`, add the database and the user. In place of `--before`, use `--at` with the position.",
)
def ambiguous_statement(*, statement: object, choices: object) -> None: ...


@row(
    UnknownDatabase,
    message="The archive in repository {repository} knows no database `{database}` at this time.",
    remedy="Check the name, or choose another time.",
)
def database_not_in_history(*, repository: object, database: object) -> None: ...


@row(
    HistoryTimeout,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.UNAVAILABLE,
    message="The search in the archive has not ended within {seconds:duration}.",
    remedy="Narrow it with `--since` and `--until`, or read the repository directly with `--repository ADDRESS`.",
)
def history_timeout(*, seconds: object) -> None: ...


@row(
    QuiesceError,
    Status.NOT_FOUND,
    message="The archive in repository {repository} does not contain {target}: {detail}.",
    remedy="`quiesce status` shows the recovery window.",
)
def changes_not_archived(*, repository: object, target: object, detail: object) -> None: ...
