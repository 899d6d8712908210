"""The chains of the audit log in the replicated state."""

from pathlib import Path

import pytest

from quiesce.audit import check_chain, check_copies
from quiesce.errors import AuditLogChanged
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.v1.audit_pb2 import (
    AUDIT_CHAIN_ACCESS,
    AUDIT_CHAIN_ANONYMOUS,
    AUDIT_CHAIN_CALLS,
    AUDIT_CHAIN_OVERFLOW,
    AuditChain,
    AuditChainState,
    AuditEntry,
)
from quiesce_node.state import audit
from quiesce_node.store import keys
from quiesce_node.store.engine import META
from tests.support.nodes.entries import Replica, command, dump_store


def append(
    request: str,
    *calls: str,
    chain: AuditChain.ValueType = AUDIT_CHAIN_CALLS,
    time_ms: int = 0,
    maximum: int = 100,
    delete_before_ms: int = 0,
    user: str = "ada",
    share: int = 10_000,
) -> Command:
    entries = [AuditEntry(chain=chain, user=user, call=call, subject={"name": "a", "database": "b"}) for call in calls]
    fields = {"id": request.encode(), "entries": entries, "maximum": maximum, "delete_before_ms": delete_before_ms}
    return command(time_ms, append_audit_entries=fields | {"maximum_per_user": share})


def read_chain(
    replica: Replica, chain: AuditChain.ValueType = AUDIT_CHAIN_CALLS, before: int = 0, limit: int = 100
) -> tuple[list[AuditEntry], AuditChainState]:
    with replica.state.store.open_view() as view:
        return view.read_audit_entries(chain, before, limit)


def calls(replica: Replica, chain: AuditChain.ValueType = AUDIT_CHAIN_CALLS) -> list[str]:
    entries, state = read_chain(replica, chain)
    check_chain(entries, state)
    return [entry.call for entry in entries]


def test_a_repeated_request_adds_nothing(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(append("1", "a", "b"))
    replica.apply_ok(append("2", "c"), append("1", "a", "b"))
    replica.reopen()
    replica.apply_ok(append("2", "c"))
    replica.apply_ok(append("3", "d"))
    assert calls(replica) == ["a", "b", "c", "d"]


def test_each_chain_has_its_own_limit(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(append("1", "drop"))
    for number in range(5):
        replica.apply_ok(append(f"a{number}", f"log-in {number}", chain=AUDIT_CHAIN_ACCESS, maximum=3))
    assert calls(replica) == ["drop"]
    assert calls(replica, AUDIT_CHAIN_ACCESS) == ["log-in 2", "log-in 3", "log-in 4"]


def test_one_user_cannot_push_out_the_entries_of_others(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(append("1", "drop", user="ada", maximum=4, share=2))
    replica.apply_ok(append("2", *"abcdefgh", user="eve", maximum=4, share=2))
    replica.reopen()
    replica.apply_ok(
        append("3", "i", user="eve", maximum=4, share=2), append("4", *"stuvwxyz", user="", maximum=4, share=2)
    )
    assert calls(replica) == ["drop", "a", "b"]
    assert (calls(replica, AUDIT_CHAIN_OVERFLOW), calls(replica, AUDIT_CHAIN_ANONYMOUS)) == ([*"fghi"], [*"wxyz"])
    # The share is free again after its entries are deleted.
    replica.apply_ok(append("5", time_ms=9_000, delete_before_ms=9_000))
    assert not replica.state.store.state.audit.share_counts
    replica.apply_ok(append("6", "j", user="eve", time_ms=9_000, share=2))
    assert calls(replica) == ["j"]


def test_old_entries_are_deleted_by_log_time_in_small_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "MAX_DELETES_PER_COMMAND", 2)
    replica = Replica(tmp_path)
    replica.apply_ok(append("1", "a", "b", "c", time_ms=1_000))
    replica.apply_ok(append("2", "d", time_ms=2_000, delete_before_ms=1_000))
    replica.apply_ok(append("3", "e", time_ms=3_000, delete_before_ms=2_000))
    assert calls(replica) == ["c", "d", "e"]
    replica.apply_ok(append("4", time_ms=9_000, delete_before_ms=9_000))
    replica.apply_ok(append("5", time_ms=9_000, delete_before_ms=9_000))
    assert calls(replica) == []
    replica.apply_ok(append("6", "f", time_ms=9_000))
    assert read_chain(replica)[0][0].number == 6


def test_pages_end_before_the_given_number(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(append("1", *"abcdefg", maximum=5))
    pages = []
    before = 0
    while entries := read_chain(replica, before=before, limit=2)[0]:
        pages.append("".join(entry.call for entry in entries))
        before = entries[0].number
    assert pages == ["fg", "de", "c"]


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_removed_or_changed_entry_is_found(tmp_path: Path, number: int) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(append("1", "a", "b", "c"))
    entries, state = read_chain(replica)
    with pytest.raises(AuditLogChanged, match=f"entry {number} is missing"):
        check_chain([entry for entry in entries if entry.number != number], state)
    entries[number - 1].user = "nobody"
    with pytest.raises(AuditLogChanged, match=f"entry {number} was modified"):
        check_chain(entries, state)


def test_a_chain_that_was_written_again_differs_from_the_other_nodes(tmp_path: Path) -> None:
    copies = {}
    for node, user in ((1, "b"), (2, "b"), (3, "x")):
        replica = Replica(tmp_path / str(node))
        replica.apply_ok(append("1", "a", user, "c"))
        # A node may have more entries than the others, and fewer old ones.
        replica.apply_ok(append("2", *"de"[: node - 1], maximum=3))
        copies[node] = read_chain(replica)[0]
        check_chain(*read_chain(replica))
    check_copies({node: copies[node] for node in (1, 2)})
    with pytest.raises(AuditLogChanged, match="differs between nodes"):
        check_copies(copies)


def test_replicas_have_the_same_bytes(tmp_path: Path) -> None:
    one = Replica(tmp_path / "1")
    other = Replica(tmp_path / "2", node_id=2)
    for replica in (one, other):
        replica.apply_ok(append("1", "a", "b", time_ms=5), append("2", "c", maximum=2))
    assert dump_store(one.state.store) == dump_store(other.state.store)
    assert one.state.store.engine.get(META, keys.audit_key(AUDIT_CHAIN_CALLS, 1)) is None
