"""Describes the replicated state that a snapshot does not include. See docs/formats/snapshot.md, "Replicated state"."""

from quiesce_core.snapshot.manifest import SnapshotState

# State that no snapshot includes. docs/formats/snapshot.md uses the same keys.
NEVER_INCLUDED = {
    "audit": "the audit log",
    "changes": "the change log. Watches must be restarted",
    "sessions": "client sessions. Clients must reconnect",
    "cluster": "members, lease, level and log time. The new cluster has its own",
    "former": "the next record ids of dropped databases. If you recover one, its ids jump far ahead",
    "system": "past jobs, drills and policy runs, and decisions about snapshots of other clusters (database `system`)",
}


def describe_omissions(manifest: SnapshotState) -> list[str]:
    """Return one message for each thing that this snapshot omits in addition to NEVER_INCLUDED."""
    source = manifest.source
    omissions = []
    if manifest.user_table is None:
        omissions.append(
            "users, with their passwords and tokens. A snapshot includes them only if it has all databases, and if its "
            "repository is encrypted or its cluster ran under `quiesce up`. Create them again: "
            "quiesce users create --help"
        )
    for index in source.unbuilt_indexes:
        reason = "its build had failed" if index.failed else "it was being built"
        omissions.append(f"index `{index.name}` of database `{index.database}`: {reason}. Create it again")
    unlisted_count = source.unbuilt_index_count - len(source.unbuilt_indexes)
    if unlisted_count > 0:
        omissions.append(f"{unlisted_count:,} more indexes that were not built")
    if not source.has_full_state:
        omissions += [
            "indexes that were being built or had failed, if any (old snapshot format)",
            "ids of dropped record clusters (old snapshot format). An old link may point to a record of a new class",
            "owners of DICTIONARY keys (old snapshot format). If records share a key, the highest record id gets it",
        ]
    return omissions
