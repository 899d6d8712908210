"""The hash chain that makes changes to the audit log detectable. Nodes build the chain, and clients verify it.

Entries are numbered consecutively, and each one stores the hash of its predecessor. The nodes compute the hash when
they apply the entry, so two daemons never compete for the next number.
"""

import hashlib
from collections.abc import Mapping, Sequence

from quiesce.errors import AuditLogChanged
from quiesce.v1.audit_pb2 import AuditChainState, AuditEntry


def hash_entry(entry: AuditEntry) -> bytes:
    """Return the hash of an entry, which the next entry in the chain stores as `previous_hash`."""
    return hashlib.sha256(entry.SerializeToString(deterministic=True)).digest()


def check_chain(entries: Sequence[AuditEntry], state: AuditChainState) -> None:
    """Verify that the entries, oldest first, form an unbroken chain that starts and ends where `state` specifies.

    Raises:
        AuditLogChanged: an entry is missing or was modified.
    """
    number = state.deleted_through
    expected_hash = b""
    for entry in entries:
        number += 1
        if entry.number != number:
            raise AuditLogChanged(detail=f"entry {number} is missing")
        if expected_hash and entry.previous_hash != expected_hash:
            raise AuditLogChanged(detail=f"entry {number - 1} was modified")
        expected_hash = hash_entry(entry)
    if number != state.last_number:
        raise AuditLogChanged(detail=f"entry {number + 1} is missing")
    if expected_hash and expected_hash != state.last_hash:
        raise AuditLogChanged(detail=f"entry {number} was modified")


def check_copies(copies: Mapping[int, Sequence[AuditEntry]]) -> None:
    """Verify that all nodes store the same entries. `copies` maps each node id to the entries of that node.

    Every copy must have passed `check_chain`. The hash of an entry then covers all earlier entries, so it is enough
    to compare the newest entry of each chain that all nodes have in common.

    Raises:
        AuditLogChanged: two nodes have different entries.
    """
    entries_by_node = [{(entry.chain, entry.number): entry for entry in entries} for entries in copies.values()]
    common_keys = set(entries_by_node[0]).intersection(*entries_by_node[1:]) if entries_by_node else set()
    # The keys are sorted, so the last number of each chain, which `dict` keeps, is the highest.
    newest_number_by_chain = dict(sorted(common_keys))
    for chain, number in newest_number_by_chain.items():
        hashes = {hash_entry(entries[chain, number]) for entries in entries_by_node}
        if len(hashes) > 1:
            node_ids = ", ".join(map(str, copies))
            raise AuditLogChanged(detail=f"entry {number} differs between nodes {node_ids}")
