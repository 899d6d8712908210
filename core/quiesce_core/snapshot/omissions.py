"""Describes the replicated state that a snapshot lacks. See docs/formats/snapshot.md, "Replicated state"."""

from __future__ import annotations

from quiesce_core.snapshot.manifest import SnapshotState

# No snapshot has this state. The format page uses the same keys.
NEVER_INCLUDED = {
    "audit": "the audit log",
    "changes": "the change log. Watches must begin again",
    "sessions": "client sessions. Clients connect again",
    "cluster": "members, lease, level and log time. The new cluster has its own",
    "former": "the next record ids of dropped databases. If you recover one, its ids jump far ahead",
    "system": "past jobs, drills and policy runs, and decisions about snapshots of other clusters (database `system`)",
}


def describe_omissions(manifest: SnapshotState) -> list[str]:
    """Return what this snapshot lacks in addition to NEVER_INCLUDED, as one text for each item."""
    source = manifest.source
    texts = []
    if manifest.user_table is None:
        texts.append(
            "users, with their passwords and tokens. Only a snapshot of all databases in an encrypted repository has "
            "them. Create them again: quiesce users create --help"
        )
    for index in source.unbuilt_indexes:
        reason = "its build had failed" if index.failed else "it was being built"
        texts.append(f"index `{index.name}` of database `{index.database}`: {reason}. Create it again")
    if (unnamed := source.unbuilt_index_count - len(source.unbuilt_indexes)) > 0:
        texts.append(f"{unnamed:,} more indexes that were not built")
    if not source.has_full_state:
        texts += [
            "indexes that were being built or had failed, if any (old snapshot format)",
            "ids of dropped record clusters (old snapshot format). An old link may lead to a record of a new class",
            "owners of DICTIONARY keys (old snapshot format). If records share a key, the highest record id gets it",
        ]
    return texts
