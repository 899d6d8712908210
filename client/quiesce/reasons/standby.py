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
from quiesce.reasons.declaration import row


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="This cluster is {role}, so it accepts no changes and makes no backups.",
    remedy="Use the context or the addresses of the primary. To change the roles, see `quiesce standby --help`.",
)
def read_only_cluster(*, role: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The standby cannot follow: {detail}.",
    remedy="Make a backup of the primary, and create the standby again: see `quiesce standby --help`.",
)
def standby_stopped(*, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="The archive has a change that a newer version of Quiesce wrote. It was not applied.",
    remedy="Upgrade the nodes and the coordinators of the standby.",
)
def standby_outdated() -> None: ...


@row(
    QuiesceError,
    Status.ABORTED,
    message="The archive follower has failed: {detail}. The coordinator starts another one.",
    remedy="If this repeats, check the repository.",
)
def follower_failed(*, detail: object) -> None: ...


@row(
    SwitchoverNotReady,
    Status.FAILED_PRECONDITION,
    message="The cluster still accepts writes, because a standby may not be able to take over. {detail}.",
    remedy="Correct the cause, and repeat the command, perhaps with a longer `--wait`. To stop the writes anyway, use "
    "`--force`.",
)
def switchover_not_ready(*, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The promotion of this standby was interrupted after it had replaced its primary, so no cluster accepts "
    "writes.",
    remedy="Repeat the promotion with the same token.",
)
def promotion_unfinished() -> None: ...


@row(
    StandbyObsolete,
    Status.FAILED_PRECONDITION,
    message="This standby is obsolete: {detail}. Promoting it could leave two clusters that accept writes.",
    remedy="Use the other cluster, or restore its backup if it is lost too. If it is only a trial, or to give up its "
    "writes, promote this standby with `--force --allow-obsolete`.",
)
def standby_obsolete(*, detail: object) -> None: ...


@row(
    StandbyNotReady,
    Status.FAILED_PRECONDITION,
    message="The standby was not promoted, because it has not caught up: {detail}.",
    remedy="Repeat the command. To give up what the standby may lack, use `--force --without-catch-up`. In a planned "
    "switchover, you can also cancel the demotion of the primary.",
)
def standby_not_ready(*, detail: object) -> None: ...


@row(
    RoleChangeRefused,
    Status.FAILED_PRECONDITION,
    message="The role of the cluster was not changed: {detail}.",
    remedy="Check the role of each site with `quiesce status`, and see `quiesce standby --help`.",
)
def role_change_refused(*, detail: object) -> None: ...


@row(
    StandbyWasPromoted,
    Status.FAILED_PRECONDITION,
    message="Cluster {cluster_id} has taken over from the primary, so this cluster must not accept writes.",
    remedy="Use that cluster, and repeat its promotion if that was interrupted. If it is stopped for good, use "
    "--force; a standby also needs --allow-obsolete.",
)
def standby_was_promoted(*, cluster_id: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The marker {marker} in repository {repository} is not signed under the certificate authority of this "
    "cluster.",
    remedy="Check whether a standby was promoted.",
)
def promotion_not_trusted(*, marker: object, repository: object) -> None: ...
