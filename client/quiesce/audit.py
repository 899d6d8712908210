"""The hash chain of the audit log. Nodes build it, and clients check it.

The nodes compute each hash when they apply the entry, so two daemons never compete for the next number.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence

from quiesce import reasons
from quiesce.v1.audit_pb2 import AuditChainState, AuditEntry


def hash_entry(entry: AuditEntry) -> bytes:
    """Return the hash that the next entry of the chain contains."""
    return hashlib.sha256(entry.SerializeToString(deterministic=True)).digest()


def check_chain(entries: Sequence[AuditEntry], state: AuditChainState) -> None:
    """Check that no entry of a chain is missing or changed.

    Raises:
        AuditLogChanged: an entry is missing or changed.
    """
    number = state.deleted_through
    expected_hash = b""
    for entry in entries:
        number += 1
        if entry.number != number:
            raise reasons.audit_log_changed(detail=f"entry {number} is missing")
        if expected_hash and entry.previous_hash != expected_hash:
            raise reasons.audit_log_changed(detail=f"entry {number - 1} is not the original one")
        expected_hash = hash_entry(entry)
    if number != state.last_number:
        raise reasons.audit_log_changed(detail=f"entry {number + 1} is missing")
    if expected_hash and expected_hash != state.last_hash:
        raise reasons.audit_log_changed(detail=f"entry {number} is not the original one")


def check_copies(copies: Mapping[int, Sequence[AuditEntry]]) -> None:
    """Check that the nodes have the same entries. Each copy must have passed `check_chain`.

    So it is enough to compare the newest entry that all nodes have.

    Raises:
        AuditLogChanged: two nodes have different entries.
    """
    entries_by_node = [{(entry.chain, entry.number): entry for entry in entries} for entries in copies.values()]
    common_keys = set(entries_by_node[0]).intersection(*entries_by_node[1:]) if entries_by_node else set()
    # `dict` keeps the highest number of each chain.
    for entry_key in dict(sorted(common_keys)).items():
        if len({hash_entry(entries[entry_key]) for entries in entries_by_node}) > 1:
            raise reasons.audit_log_changed(
                detail=f"the nodes {', '.join(map(str, copies))} have different entries {entry_key[1]}"
            )
