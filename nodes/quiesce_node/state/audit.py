"""Appends entries to the replicated audit log, and deletes expired entries.

The audit log consists of several hash chains, in which each entry contains the hash of its predecessor.
"""

from quiesce.audit import hash_entry
from quiesce.internal.v1.audit_log_pb2 import AppendAuditEntriesRequest
from quiesce.internal.v1.peer_pb2 import AuditState
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_ANONYMOUS, AUDIT_CHAIN_OVERFLOW, AuditEntry
from quiesce_node.state.working import WorkingState
from quiesce_node.store import keys
from quiesce_node.store.engine import META

# Daemons retry a request until they get a response, so the most recent request ids are kept to detect duplicates.
_MAX_REQUEST_IDS = 100
# Many entries may have expired after a long idle period. Deleting all of them together would delay other commands.
MAX_DELETES_PER_COMMAND = 1_000


def append_entries(working: WorkingState, request: AppendAuditEntriesRequest) -> None:
    """Append entries to their hash chains, and apply the request's retention limits. A duplicate request is ignored."""
    if request.id in working.state.audit.requests:
        return
    state = AuditState()
    state.CopyFrom(working.state.audit)
    state.requests.append(request.id)
    del state.requests[:-_MAX_REQUEST_IDS]

    for entry in request.entries:
        _assign_chain(entry, state, request.maximum_per_user)
        chain = state.chains[entry.chain]
        chain.last_number += 1
        entry.number = chain.last_number
        entry.previous_hash = chain.last_hash
        entry.recorded_ms = working.state.log_time_ms
        chain.last_hash = hash_entry(entry)
        key = keys.audit_key(entry.chain, entry.number)
        working.pending.put(META, key, entry.SerializeToString(deterministic=True))

    for chain_id in sorted(state.chains):
        _delete_old_entries(working, chain_id, state, request)
    working.set_audit(state)


def _assign_chain(entry: AuditEntry, state: AuditState, maximum_per_user: int) -> None:
    """Charge an entry to its user's quota. If it has no user or exceeds the quota, move it to a separate chain.

    This prevents a flood of entries from evicting the entries of less active users.
    """
    if not entry.user:
        entry.chain = AUDIT_CHAIN_ANONYMOUS
    elif state.share_counts.get(_format_share_key(entry), 0) >= maximum_per_user:
        entry.chain = AUDIT_CHAIN_OVERFLOW
    else:
        state.share_counts[_format_share_key(entry)] += 1


def _format_share_key(entry: AuditEntry) -> str:
    return f"{entry.chain}/{entry.user}"


def _delete_old_entries(
    working: WorkingState, chain_id: int, state: AuditState, request: AppendAuditEntriesRequest
) -> None:
    """Delete a chain's oldest entries until it satisfies the request's count and age limits, or the batch is full."""
    chain = state.chains[chain_id]
    for _ in range(MAX_DELETES_PER_COMMAND):
        if chain.deleted_through == chain.last_number:
            return
        key = keys.audit_key(chain_id, chain.deleted_through + 1)
        oldest = AuditEntry.FromString(working.pending.get(META, key) or b"")
        entry_count = chain.last_number - chain.deleted_through
        if entry_count <= request.maximum and oldest.recorded_ms >= request.delete_before_ms:
            return
        working.pending.put(META, key, None)
        chain.deleted_through += 1

        # The entry no longer counts against its user's quota.
        share_key = _format_share_key(oldest)
        user_entry_count = state.share_counts.pop(share_key, 0)
        if user_entry_count > 1:
            state.share_counts[share_key] = user_entry_count - 1
