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
from quiesce.reasons.declaration import row


@row(
    UnknownSnapshot,
    message="Snapshot {snapshot_id} is no longer in repository {repository}: it was deleted while you were reading it.",
    remedy="Open another snapshot. To keep one for as long as you need it, pin it: see `quiesce snapshots pin --help`.",
)
def snapshot_deleted(*, snapshot_id: object, repository: object) -> None: ...


@row(
    QuiesceError,
    Status.NOT_FOUND,
    message="The coordinator has no repository named `{repository}`. It has: {known}.",
    remedy="To add one, change `repositories` in the configuration of the coordinators. The address of a directory "
    "contains a slash, such as `./backups`.",
)
def unknown_repository(*, repository: object, known: object) -> None: ...


@row(
    RepositoryUnusable,
    message="Object {object} could not be copied, because repository {repository} refuses it: {detail}.",
    remedy="The snapshots that do not need this object are still copied.",
)
def object_not_copied(*, object: object, repository: object, detail: object) -> None: ...


@row(
    RepositoryUnusable,
    message="Some objects in repository {repository} could not be deleted ({count} in all). The first failure was: "
    "{detail}.",
    remedy="The deletion has continued with the other objects. Remove the lock or correct the permissions, and try "
    "again.",
)
def objects_not_deleted(*, repository: object, count: object, detail: object) -> None: ...


@row(
    RepositoryUnusable,
    message="Repository {repository} is encrypted: {detail}.",
    remedy="Set QUIESCE_KEY_FILE to a file that contains one of its keys, or to its recovery kit.",
)
def repository_key_required(*, repository: object, detail: object) -> None: ...


@row(
    RepositoryUnusable,
    message="Repository {repository} is not encrypted, but QUIESCE_KEY_FILE is set.",
    remedy="If it was encrypted before, it has been replaced: do not trust its snapshots. To use it without "
    "encryption, set QUIESCE_PLAIN_REPOSITORIES={address} for each process that has a key.",
)
def repository_not_encrypted(*, repository: object, address: object) -> None: ...


@row(
    RepositoryChanged,
    message="Repository {repository} has changed: it was {expected}, and is now {actual}.",
    remedy="Find out who changed it. If the change is intended, an administrator runs `quiesce repository accept "
    "{address}`.",
)
def repository_changed(*, repository: object, expected: object, actual: object, address: object) -> None: ...


@row(
    RepositoryUnusable,
    message="Repository {repository} locks snapshots for {actual} days, but the source of the copy for {expected} "
    "days.",
    remedy="Copy to a bucket with the same locks, or {remedy}.",
)
def copy_less_protected(*, repository: object, actual: object, expected: object, remedy: object) -> None: ...


@row(
    RepositoryUnusable,
    message="Node {node_id} cannot write to the repository, but the coordinator can: {detail}.",
    remedy="Give the node the same access to the repository as the coordinator.",
)
def node_cannot_write(*, node_id: object, detail: object, repository: object) -> None: ...


@row(
    RepositoryUnusable,
    message="Node {node_id} refuses the repository, although the coordinator accepts it.",
    remedy="Check that all nodes and coordinators have the same QUIESCE_KEY_FILE and QUIESCE_PLAIN_REPOSITORIES. The "
    "node reports: {detail}.",
)
def node_refuses_repository(*, node_id: object, detail: object, repository: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Snapshot {snapshot_id} in repository {repository} can be deleted too early: the lock of object {object} "
    "ends {until}, not {promised}.",
    remedy="Make a backup, and check the locks of the new snapshot.",
)
def snapshot_not_locked(
    *, snapshot_id: object, repository: object, object: object, until: object, promised: object
) -> None: ...


@row(
    QuiesceError,
    Status.ABORTED,
    message="Snapshot `{snapshot_id}` was not published: its object {object} was removed from repository {repository} "
    "during the backup.",
    remedy="Run the backup again. It uploads the missing objects.",
)
def snapshot_object_gone(*, snapshot_id: object, object: object, repository: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.LIMIT,
    message="The snapshot is too large: its {object} has {size} bytes, and the limit is {limit}.",
    remedy="Back up each database separately.",
)
def snapshot_too_large(*, object: object, size: object, limit: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.LIMIT,
    message="The databases have {pages} pages, and a snapshot can have {limit}. Nothing was uploaded.",
    remedy="Back up each database separately, or move some databases to another cluster.",
)
def too_many_pages(*, pages: object, limit: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="The snapshot was not published, because a restore would refuse its {object}: {detail}.",
    remedy="Report this as a bug. If it is about one database, back up the others with --database.",
)
def snapshot_unreadable(*, object: object, detail: object) -> None: ...


@row(
    SeveralClusters,
    Status.FAILED_PRECONDITION,
    message="Repository {repository} holds snapshots of several lineages.",
    remedy="Choose {clusters}.",
)
def several_clusters(*, repository: object, clusters: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Cluster {cluster_name} does not store snapshots in {repository}, because snapshot {snapshot_id} there "
    "{detail}.",
    remedy="To get that data back, restore it: `quiesce restore {snapshot_id} {option} --data restored`. To continue "
    "with the present data, accept the loss: `quiesce snapshots accept-loss {option}`.",
)
def lineage_conflict(
    *, cluster_name: object, repository: object, snapshot_id: object, detail: object, option: object
) -> None: ...
