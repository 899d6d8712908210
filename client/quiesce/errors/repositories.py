"""Errors about repositories, their copies and their protection."""

from quiesce.errors.base import ExitCode, QuiesceError, Status
from quiesce.errors.common import DamagedObject, RepositoryUnusable, UnknownSnapshot


class SnapshotDeleted(UnknownSnapshot):
    template = (
        "Snapshot {snapshot_id} is no longer in repository {repository}: it was deleted while you were reading it. "
        "Open another snapshot. To protect a snapshot from deletion, pin it: see `quiesce snapshots pin --help`."
    )


class AmbiguousId(QuiesceError, status=Status.INVALID_ARGUMENT):
    template = (
        "The short id `{short_id}` is ambiguous, because it matches {matches}. Specify more characters, or the full id."
    )


class AmbiguousLabel(QuiesceError, status=Status.INVALID_ARGUMENT):
    template = (
        "The label `{label}` is ambiguous, because at least {count} snapshots have had it: {matches}. Specify the "
        "id of the snapshot that you mean."
    )


class LabelUncertain(DamagedObject):
    """A label cannot be resolved, because a snapshot whose manifest is damaged may have it."""

    template = (
        "Cannot determine which snapshot has the label `{label}`, because manifest {object} in repository "
        "{repository} is damaged: {detail}. Specify a snapshot id instead. Known snapshots with this label: "
        "{matches}."
    )


class NotASnapshot(QuiesceError, status=Status.INVALID_ARGUMENT):
    template = (
        "`{name}` is a restore point at log position {position}, but this operation needs a whole snapshot. Specify "
        "the id or the label of a snapshot. To list the snapshots, run `quiesce snapshots`."
    )


class UnknownRepository(QuiesceError, status=Status.NOT_FOUND):
    template = (
        "The coordinator has no repository `{repository}`. Configured repositories: {known}. Specify one of these "
        "names, or omit the repository to use the default. The coordinator opens only the repositories in its "
        "configuration. To use another directory or bucket, add it to the coordinator's `repositories` setting, and "
        "restart the coordinator."
    )


class ObjectNotCopied(RepositoryUnusable):
    template = (
        "Object {object} could not be copied, because repository {repository} rejected it: {detail}. Snapshots that "
        "need this object are skipped. Fix the problem in that repository, then copy them again."
    )


class ObjectsNotDeleted(RepositoryUnusable):
    template = (
        "Some objects in repository {repository} could not be deleted ({count} in all). The first failure was: "
        "{detail}. Other deletions were not affected. Remove the object lock or fix the permissions, then try again."
    )


class RepositoryKeyRequired(RepositoryUnusable):
    template = (
        "Repository {repository} is encrypted: {detail}. Set QUIESCE_KEY_FILE to the path of a key file or recovery "
        "kit for this repository."
    )


class RepositoryNotEncrypted(RepositoryUnusable):
    template = (
        "Repository {repository} is not encrypted, but QUIESCE_KEY_FILE is set. If the repository used to be "
        "encrypted, it has been replaced, and you should not trust its snapshots. If it is meant to be unencrypted, "
        "set QUIESCE_PLAIN_REPOSITORIES={address} wherever QUIESCE_KEY_FILE is set."
    )


class RepositoryChanged(RepositoryUnusable):
    """The repository at this address is not the one that was used before."""

    template = (
        "Repository {repository} has changed unexpectedly: it was {expected}, and is now {actual}. Find out who "
        "changed it. If the change was intentional, run `quiesce repository accept {address}` as an administrator."
    )


class LockPeriodTooShort(RepositoryChanged):
    """The repository's lock period is below the coordinator's setting `min_lock_days`."""

    template = (
        "Repository {repository} is {actual}, but the coordinator's setting `min_lock_days` requires locks of "
        "{min_lock_days} days. If you did not change either, an intruder may have, so follow the runbook for "
        "ransomware. To allow shorter locks, lower that setting on every coordinator, restart them, and then accept "
        "the repository."
    )


class CopyLessProtected(RepositoryUnusable):
    template = (
        "The destination repository {repository} locks snapshots against deletion for {actual} days, but the source "
        "locks them for {expected} days. Copy to a bucket with the same lock period, or {remedy}."
    )


class NodeCannotWrite(RepositoryUnusable):
    template = (
        "Node {node_id} cannot write to the repository, but the coordinator can: {detail}. Give the node the same "
        "access to the repository as the coordinator."
    )


class NodeRefusesRepository(RepositoryUnusable):
    template = (
        "Node {node_id} rejected the repository, although the coordinator can use it. Check that QUIESCE_KEY_FILE and "
        "QUIESCE_PLAIN_REPOSITORIES are the same on all nodes and coordinators. The node reported: {detail}."
    )


class SnapshotNotLocked(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Snapshot {snapshot_id} in repository {repository} is not protected from deletion for long enough: object "
        "{object} should be locked until {promised}, but is only locked until {until}. Either the object was "
        "replaced, or its lock is not being renewed. Run `quiesce status` to see why."
    )


class SnapshotObjectGone(QuiesceError, status=Status.ABORTED):
    template = (
        "Snapshot `{snapshot_id}` could not be completed, because object {object} was removed from repository "
        "{repository} during the backup. Run the backup again to upload the missing objects."
    )


class SnapshotTooLarge(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.LIMIT):
    template = (
        "The snapshot is too large: its {object} is {size} bytes, and the limit is {limit} bytes. Back up each "
        "database separately."
    )


class TooManyPages(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.LIMIT):
    template = (
        "The databases are too large for one snapshot: they contain {pages} pages, and the limit is {limit}. Nothing "
        "was uploaded. Back up each database separately, or move some databases to another cluster."
    )


class SnapshotUnreadable(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "The snapshot was not saved, because it would be impossible to restore. Its {object} is invalid: {detail}. "
        "Report this as a bug. If only one database is affected, back up the others with `--database`."
    )


class SeveralClusters(QuiesceError, status=Status.FAILED_PRECONDITION):
    """The repository contains backups of several lineages, and the request must specify which one to use."""

    template = (
        "Cannot determine which backup to use, because repository {repository} contains backups of clusters with "
        "separate histories. Choose {clusters}."
    )


class LineageConflict(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Cannot back up cluster {cluster_name} to {repository}, because the existing snapshot {snapshot_id} {detail}. "
        "To get the data in that snapshot back, run `quiesce restore {snapshot_id} {option} --data restored`. To keep "
        "the current data and resume backups, run `quiesce snapshots accept-loss {option}`."
    )
