"""Errors about standby clusters and failover."""

from quiesce.errors.base import ExitCode, QuiesceError, Scope, Status
from quiesce.errors.common import NotApplied


class ReadOnlyCluster(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Writes and backups are not allowed, because this cluster is {role}. Connect to the primary cluster instead. "
        "To switch roles, see `quiesce standby --help`."
    )


class PromotionCheckPending(NotApplied, status=Status.UNAVAILABLE, scope=Scope.CLUSTER, retryable=True):
    """All voters of a cluster with a declared standby have restarted. The client retries until its timeout expires."""

    template = (
        "The cluster has restarted, so this request waits up to {seconds} s for a coordinator to check "
        "that no standby was promoted. Make sure that a coordinator is running, and try again."
    )


class SiteIsStandby(NotApplied, status=Status.FAILED_PRECONDITION):
    """The restore could create a second primary."""

    template = (
        "Nothing was restored, because node {node_id} is configured as a standby, and this restore would accept writes "
        "beside the primary. To create the standby, run `quiesce restore --standby`. If this site was promoted, or "
        "must replace a lost primary, remove the setting `standby` (QUIESCE_NODE_STANDBY) from its nodes, and restart "
        "them."
    )


class StandbyStopped(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "The standby cannot replicate from the primary: {detail}. Take a new backup of the primary and recreate the "
        "standby: see `quiesce standby --help`."
    )


class StandbyOutdated(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    template = (
        "The standby cannot apply an archived change, because it was written by a newer version of Quiesce. Upgrade "
        "the standby's nodes and coordinators."
    )


class FollowerFailed(QuiesceError, status=Status.ABORTED):
    template = (
        "The standby's replication process failed: {detail}. The coordinator will restart it. If this keeps happening, "
        "check the coordinator's log, and make sure that the standby can read the primary's backup repository."
    )


class SwitchoverNotReady(NotApplied, status=Status.FAILED_PRECONDITION):
    """The primary was not demoted, because a standby may be unable to take over."""

    template = (
        "The primary was not demoted and still accepts writes, because a standby may not be ready to take over. "
        "{detail}. Fix the problem and try again, with a longer `wait=` if necessary. To demote the primary anyway, "
        "use `force=True`."
    )


class PromotionUnfinished(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "The promotion of this standby was interrupted partway, so neither the standby nor the old primary accepts "
        "writes. To finish the promotion, run `quiesce standby promote` again with the same `--after` token."
    )


class StandbyObsolete(NotApplied, status=Status.FAILED_PRECONDITION):
    """Promoting this standby could leave two clusters that accept writes."""

    template = (
        "This standby is obsolete: {detail}. Promoting it could leave two clusters that accept writes. Use the cluster "
        "that took over as primary. If that cluster is lost, restore it from its backups. To promote this standby "
        "anyway and lose that cluster's writes, use `force=True, allow_obsolete=True`."
    )


class StandbyNotReady(NotApplied, status=Status.FAILED_PRECONDITION):
    """The standby has not caught up with the primary."""

    template = (
        "The standby was not promoted, because it has not caught up: {detail}. Wait for it to catch up, then try "
        "again. To promote it now and lose any writes that it has not applied, use `force=True, "
        "without_catch_up=True`. To abandon a planned switchover and let the primary accept writes again, run `quiesce "
        "standby cancel-demotion` on the primary."
    )


class RoleChangeRefused(NotApplied, status=Status.FAILED_PRECONDITION):
    """The cluster cannot become a primary or a standby in its current state."""

    template = (
        "Cannot change the cluster's role: {detail}. Check the role of each site with `quiesce status`, and see "
        "`quiesce standby --help`."
    )


class StandbyWasPromoted(NotApplied, status=Status.FAILED_PRECONDITION):
    """The cluster must not accept writes, because its standby has taken over."""

    template = (
        "Cannot make this cluster writable, because cluster {cluster_id} has taken over as the primary. Use the new "
        "primary. If its promotion was interrupted, repeat the `quiesce standby promote` command there. If the new "
        "primary is permanently shut down, override this check with `force=True` (on a standby, also add "
        "`allow_obsolete=True`)."
    )


class PromotionNotTrusted(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "File {marker} in repository {repository} claims that a standby was promoted, but its signature cannot be "
        "verified with this cluster's certificate authority. If a standby really was promoted, run `quiesce standby "
        "demote --force` now to stop writes on this cluster. Otherwise, check who can write to the repository, and "
        "remove the file with `quiesce standby cancel-demotion --force`."
    )
