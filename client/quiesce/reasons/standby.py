"""Errors about standby clusters and failover."""

from quiesce.errors import (
    ExitCode,
    NotApplied,
    QuiesceError,
    RoleChangeRefused,
    Scope,
    StandbyNotReady,
    StandbyObsolete,
    StandbyWasPromoted,
    Status,
    SwitchoverNotReady,
)
from quiesce.reasons.declaration import define_error


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Writes and backups are not allowed, because this cluster is {role}.",
    remedy="Connect to the primary cluster instead. To switch roles, see `quiesce standby --help`.",
)
def read_only_cluster(*, role: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The standby cannot replicate from the primary: {detail}.",
    remedy="Take a new backup of the primary and recreate the standby: see `quiesce standby --help`.",
)
def standby_stopped(*, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="The standby cannot apply an archived change, because it was written by a newer version of Quiesce.",
    remedy="Upgrade the standby's nodes and coordinators.",
)
def standby_outdated() -> None: ...


@define_error(
    QuiesceError,
    Status.ABORTED,
    message="The standby's replication process failed: {detail}. The coordinator will restart it.",
    remedy="If this keeps happening, check the coordinator's log, and make sure that the standby can read the "
    "primary's backup repository.",
)
def follower_failed(*, detail: object) -> None: ...


@define_error(
    SwitchoverNotReady,
    Status.FAILED_PRECONDITION,
    message="The primary was not demoted and still accepts writes, because a standby may not be ready to take over. "
    "{detail}.",
    remedy="Fix the problem and try again, with a longer `--wait` if necessary. To demote the primary anyway, use "
    "`--force`.",
)
def switchover_not_ready(*, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The promotion of this standby was interrupted partway, so neither the standby nor the old primary accepts "
    "writes.",
    remedy="To finish the promotion, run `quiesce standby promote` again with the same `--after` token.",
)
def promotion_unfinished() -> None: ...


@define_error(
    StandbyObsolete,
    Status.FAILED_PRECONDITION,
    message="This standby is obsolete: {detail}. Promoting it could leave two clusters that accept writes.",
    remedy="Use the cluster that took over as primary. If that cluster is lost, restore it from its backups. To "
    "promote this standby anyway and lose that cluster's writes, use `--force --allow-obsolete`.",
)
def standby_obsolete(*, detail: object) -> None: ...


@define_error(
    StandbyNotReady,
    Status.FAILED_PRECONDITION,
    message="The standby was not promoted, because it has not caught up: {detail}.",
    remedy="Wait for it to catch up, then try again. To promote it now and lose any writes that it has not applied, "
    "use `--force --without-catch-up`. To abandon a planned switchover and let the primary accept writes again, run "
    "`quiesce standby demote --cancel` on the primary.",
)
def standby_not_ready(*, detail: object) -> None: ...


@define_error(
    RoleChangeRefused,
    Status.FAILED_PRECONDITION,
    message="Cannot change the cluster's role: {detail}.",
    remedy="Check the role of each site with `quiesce status`, and see `quiesce standby --help`.",
)
def role_change_refused(*, detail: object) -> None: ...


@define_error(
    StandbyWasPromoted,
    Status.FAILED_PRECONDITION,
    message="Cannot make this cluster writable, because cluster {cluster_id} has taken over as the primary.",
    remedy="Use the new primary. If its promotion was interrupted, repeat the `quiesce standby promote` command "
    "there. If the new primary is permanently shut down, override this check with `--force` (on a standby, also add "
    "`--allow-obsolete`).",
)
def standby_was_promoted(*, cluster_id: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="File {marker} in repository {repository} claims that a standby was promoted, but its signature cannot be "
    "verified with this cluster's certificate authority.",
    remedy="If a standby really was promoted, run `quiesce standby demote --force` now to stop writes on this "
    "cluster. Otherwise, check who can write to the repository, and remove the file with `quiesce standby demote "
    "--cancel --force`.",
)
def promotion_not_trusted(*, marker: object, repository: object) -> None: ...
