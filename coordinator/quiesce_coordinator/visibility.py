"""Filters what a user who is restricted to some databases learns about the backups of the whole cluster.

Such a user sees the policies, snapshots and backups that include one of its databases, without the names of the others.
Errors, events and pins can name any database, so their text is hidden. Every function here refers to the current
caller, and does nothing if that caller may use all databases.
"""

import copy
from collections.abc import Collection, MutableSequence

from google.protobuf.message import Message
from msgspec.structs import replace

from quiesce.v1.jobs_pb2 import JOB_KIND_DRILL, Job
from quiesce.v1.policies_pb2 import Policy
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_core.server.access import HIDDEN_FROM_RESTRICTED, get_caller_databases
from quiesce_core.snapshot.manifest import Manifest


def is_selection_visible(names: Collection[str]) -> bool:
    """Return whether a selection of databases includes one of the caller's. An empty selection means all databases."""
    own_names = get_caller_databases()
    return not own_names or not names or not own_names.isdisjoint(names)


def is_snapshot_visible(summary: SnapshotSummary) -> bool:
    """Return whether the caller may see a snapshot."""
    return summary.complete or is_selection_visible(summary.databases)


def hide_texts(message: Message, *field_names: str) -> None:
    """Hide the text in some string fields of a message, in place. It remains visible whether a field is set."""
    if not get_caller_databases():
        return
    for name in field_names:
        value = getattr(message, name)
        if value and isinstance(value, str):
            setattr(message, name, HIDDEN_FROM_RESTRICTED)
        elif value:
            value[:] = [HIDDEN_FROM_RESTRICTED]


def restrict_snapshot(summary: SnapshotSummary) -> SnapshotSummary:
    """Return a snapshot's summary as the caller may see it. The argument is not changed, because it may be cached."""
    if not get_caller_databases():
        return summary
    restricted = copy.deepcopy(summary)
    _remove_other_names(restricted.databases)
    hide_texts(restricted, "pinned", "damage")
    return restricted


def restrict_manifest(manifest: Manifest) -> Manifest:
    """Return a manifest as the caller may see it."""
    own_names = get_caller_databases()
    if not own_names:
        return manifest
    indexes = [index for index in manifest.source.unbuilt_indexes if index.database in own_names]
    return replace(
        manifest,
        databases=[database for database in manifest.databases if database.name in own_names],
        source=replace(manifest.source, unbuilt_indexes=indexes, unbuilt_index_count=len(indexes)),
        policies=manifest.policies and [policy for policy in manifest.policies if policy.name == manifest.policy],
        repositories=[],
        reread_reason=manifest.reread_reason and HIDDEN_FROM_RESTRICTED,
        impact=None,
    )


def restrict_policy(policy: Policy) -> None:
    """Remove from a visible policy what the caller must not see, in place."""
    own_names = get_caller_databases()
    if not own_names:
        return
    _remove_other_names(policy.spec.databases)
    assertions = [assertion for assertion in policy.spec.assertions if assertion.database in own_names]
    del policy.spec.assertions[:]
    policy.spec.assertions.extend(assertions)
    for part in (policy, policy.drill, *policy.copies):
        hide_texts(part, "last_error")
    for event in policy.events:
        hide_texts(event, "text")


def restrict_job(job: Job) -> None:
    """Hide the texts of a backup or a drill, in place. Its step, its progress and the reason of its error remain."""
    if not get_caller_databases():
        return
    hide_texts(job.backup, "reread_reason", "fallback_reason")
    if job.kind == JOB_KIND_DRILL:
        # A drill does not record its databases, so its policy may be one that the caller must not see.
        hide_texts(job, "policy")
        hide_texts(job.drill.restored_end, "warnings")
        hide_texts(job.drill.point, "warnings")
    hide_texts(job.error, "message")
    for event in job.events:
        hide_texts(event, "text")
    for name in list(job.error.fields):
        job.error.fields[name] = HIDDEN_FROM_RESTRICTED


def _remove_other_names(names: MutableSequence[str]) -> None:
    own_names = get_caller_databases()
    names[:] = [name for name in names if name in own_names]
