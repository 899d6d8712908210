"""Errors about repositories, their copies and their protection."""

from quiesce.errors import (
    ExitCode,
    QuiesceError,
    RepositoryChanged,
    RepositoryUnusable,
    SeveralClusters,
    Status,
    UnknownSnapshot,
)
from quiesce.reasons.declaration import define_error


@define_error(
    UnknownSnapshot,
    message="Snapshot {snapshot_id} is no longer in repository {repository}: it was deleted while you were reading it.",
    remedy="Open another snapshot. To protect a snapshot from deletion, pin it: see `quiesce snapshots pin --help`.",
)
def snapshot_deleted(*, snapshot_id: object, repository: object) -> None: ...


@define_error(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="The short id `{short_id}` is ambiguous, because it matches {matches}.",
    remedy="Specify more characters, or the full id.",
)
def ambiguous_id(*, short_id: object, matches: object) -> None: ...


@define_error(
    QuiesceError,
    Status.NOT_FOUND,
    message="The coordinator has no repository `{repository}`. Configured repositories: {known}.",
    remedy="Specify one of these names, or omit the repository to use the default. The coordinator opens only the "
    "repositories in its configuration. To use another directory or bucket, add it to the coordinator's "
    "`repositories` setting, and restart the coordinator.",
)
def unknown_repository(*, repository: object, known: object) -> None: ...


@define_error(
    RepositoryUnusable,
    message="Object {object} could not be copied, because repository {repository} rejected it: {detail}.",
    remedy="Snapshots that need this object are skipped. Fix the problem in that repository, then copy them again.",
)
def object_not_copied(*, object: object, repository: object, detail: object) -> None: ...


@define_error(
    RepositoryUnusable,
    message="Some objects in repository {repository} could not be deleted ({count} in all). The first failure was: "
    "{detail}.",
    remedy="Other deletions were not affected. Remove the object lock or fix the permissions, then try again.",
)
def objects_not_deleted(*, repository: object, count: object, detail: object) -> None: ...


@define_error(
    RepositoryUnusable,
    message="Repository {repository} is encrypted: {detail}.",
    remedy="Set QUIESCE_KEY_FILE to the path of a key file or recovery kit for this repository.",
)
def repository_key_required(*, repository: object, detail: object) -> None: ...


@define_error(
    RepositoryUnusable,
    message="Repository {repository} is not encrypted, but QUIESCE_KEY_FILE is set.",
    remedy="If the repository used to be encrypted, it has been replaced, and you should not trust its snapshots. If "
    "it is meant to be unencrypted, set QUIESCE_PLAIN_REPOSITORIES={address} wherever QUIESCE_KEY_FILE is set.",
)
def repository_not_encrypted(*, repository: object, address: object) -> None: ...


@define_error(
    RepositoryChanged,
    message="Repository {repository} has changed unexpectedly: it was {expected}, and is now {actual}.",
    remedy="Find out who changed it. If the change was intentional, run `quiesce repository accept {address}` as an "
    "administrator.",
)
def repository_changed(*, repository: object, expected: object, actual: object, address: object) -> None: ...


@define_error(
    RepositoryUnusable,
    message="The destination repository {repository} locks snapshots against deletion for {actual} days, but the "
    "source locks them for {expected} days.",
    remedy="Copy to a bucket with the same lock period, or {remedy}.",
)
def copy_less_protected(*, repository: object, actual: object, expected: object, remedy: object) -> None: ...


@define_error(
    RepositoryUnusable,
    message="Node {node_id} cannot write to the repository, but the coordinator can: {detail}.",
    remedy="Give the node the same access to the repository as the coordinator.",
)
def node_cannot_write(*, node_id: object, detail: object, repository: object) -> None: ...


@define_error(
    RepositoryUnusable,
    message="Node {node_id} rejected the repository, although the coordinator can use it.",
    remedy="Check that QUIESCE_KEY_FILE and QUIESCE_PLAIN_REPOSITORIES are the same on all nodes and coordinators. The "
    "node reported: {detail}.",
)
def node_refuses_repository(*, node_id: object, detail: object, repository: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Snapshot {snapshot_id} in repository {repository} is not protected from deletion for long enough: object "
    "{object} should be locked until {promised}, but is only locked until {until}.",
    remedy="Take a new backup with `quiesce backup`, then check its locks: see `--locks` in `quiesce repository check "
    "--help`.",
)
def snapshot_not_locked(
    *, snapshot_id: object, repository: object, object: object, until: object, promised: object
) -> None: ...


@define_error(
    QuiesceError,
    Status.ABORTED,
    message="Snapshot `{snapshot_id}` could not be completed, because object {object} was removed from repository "
    "{repository} during the backup.",
    remedy="Run the backup again to upload the missing objects.",
)
def snapshot_object_gone(*, snapshot_id: object, object: object, repository: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.LIMIT,
    message="The snapshot is too large: its {object} is {size} bytes, and the limit is {limit} bytes.",
    remedy="Back up each database separately.",
)
def snapshot_too_large(*, object: object, size: object, limit: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.LIMIT,
    message="The databases are too large for one snapshot: they contain {pages} pages, and the limit is {limit}. "
    "Nothing was uploaded.",
    remedy="Back up each database separately, or move some databases to another cluster.",
)
def too_many_pages(*, pages: object, limit: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The snapshot was not saved, because it would be impossible to restore. Its {object} is invalid: {detail}.",
    remedy="Report this as a bug. If only one database is affected, back up the others with `--database`.",
)
def snapshot_unreadable(*, object: object, detail: object) -> None: ...


@define_error(
    SeveralClusters,
    Status.FAILED_PRECONDITION,
    message="Cannot determine which backup to use, because repository {repository} contains backups of clusters with "
    "separate histories.",
    remedy="Choose {clusters}.",
)
def several_clusters(*, repository: object, clusters: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Cannot back up cluster {cluster_name} to {repository}, because the existing snapshot {snapshot_id} "
    "{detail}.",
    remedy="To get the data in that snapshot back, run `quiesce restore {snapshot_id} {option} --data restored`. To "
    "keep the current data and resume backups, run `quiesce snapshots accept-loss {option}`.",
)
def lineage_conflict(
    *, cluster_name: object, repository: object, snapshot_id: object, detail: object, option: object
) -> None: ...
