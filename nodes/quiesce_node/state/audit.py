"""The audit log in the replicated state: chains of entries, each of which contains the hash of the one before."""

from __future__ import annotations

from quiesce.audit import hash_entry
from quiesce.internal.v1.audit_log_pb2 import AppendAuditEntriesRequest
from quiesce.internal.v1.peer_pb2 import AuditState
from quiesce.v1.audit_pb2 import AUDIT_CHAIN_ANONYMOUS, AUDIT_CHAIN_OVERFLOW, AuditEntry
from quiesce_node.state.working import WorkingState
from quiesce_node.store import keys
from quiesce_node.store.engine import META

# A daemon repeats a request until it gets an answer. The ids of the last requests show which were applied already.
_MAX_REQUEST_IDS = 100
# After a long pause many entries may be too old. Other commands must not wait until all of them are deleted.
MAX_DELETES_PER_COMMAND = 1_000


def append_entries(working: WorkingState, request: AppendAuditEntriesRequest) -> None:
    """Add entries, and delete old ones. A request that was applied already changes nothing."""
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
    """Count an entry for its user's share, or move it to a chain in which it cannot push out those of quiet users."""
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
    chain = state.chains[chain_id]
    for _ in range(MAX_DELETES_PER_COMMAND):
        if chain.deleted_through == chain.last_number:
            return
        key = keys.audit_key(chain_id, chain.deleted_through + 1)
        oldest = AuditEntry.FromString(working.pending.get(META, key) or b"")
        if (
            chain.last_number - chain.deleted_through <= request.maximum
            and oldest.recorded_ms >= request.delete_before_ms
        ):
            return
        working.pending.put(META, key, None)
        chain.deleted_through += 1
        if (count := state.share_counts.pop(_format_share_key(oldest), 0)) > 1:
            state.share_counts[_format_share_key(oldest)] = count - 1
