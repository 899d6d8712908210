"""The deliberate bugs that the tests must find. `Mutant` says how to describe one."""

from __future__ import annotations

from tests.mutants.mutant import Mutant

_SIMULATION = "tests.simulation --first 1 --seeds 200 --failures 1"
_REBUILDS = "pytest tests/unit/nodes/state/test_rebuilds.py -k python_3_14"

MUTANTS = (
    # The Raft log and its recovery.
    Mutant(
        "append-is-not-synced",
        breaks="durability: acknowledged entries are in the page cache only",
        kill=_SIMULATION,
        where="nodes.raft.log:DurableLog._write",
        changes={"self._disk.sync(self._descriptor, active.path)": "pass"},
    ),
    Mutant(
        "hard-state-in-a-record-of-its-own",
        breaks="the log: after a crash between two records, a node commits entries that it does not have",
        kill=_SIMULATION,
        where="nodes.raft.log:DurableLog.append",
        changes={
            "self._write(APPEND, encode_append(hard_state, entries))": """
self._write(APPEND, encode_append(hard_state, ()))
if entries:
    self._write(APPEND, encode_append(hard_state, entries))
"""
        },
    ),
    Mutant(
        "segments-go-before-the-new-base-is-written",
        breaks="the log: after a crash, the first entries of the log are missing",
        kill=_SIMULATION,
        where="nodes.raft.log:DurableLog.compact",
        changes={
            "self._write(STATE, self.state.encode())": "self.drop_covered()",
            "self.drop_covered()": "self._write(STATE, self.state.encode())",
        },
    ),
    Mutant(
        "replaced-tail-takes-its-segment-along",
        breaks="durability: a segment is deleted although only its tail was replaced",
        kill="pytest tests/unit/nodes/raft/test_log.py -k tail_was_replaced",
        where="nodes.raft.log:forget_from",
        changes={"index - 1": "0"},
    ),
    Mutant(
        "torn-tail-is-kept",
        breaks="the log: records after a torn record cannot be read",
        kill=_SIMULATION,
        where="nodes.raft.recovery:recover_log",
        changes={"disk.truncate(path, segment.length)": "pass"},
    ),
    Mutant(
        "recovery-trusts-the-page-cache",
        breaks="durability: a killed process left a record unsynced, and the next process relies on it",
        kill=_SIMULATION,
        where="nodes.raft.recovery:recover_log",
        changes={"log.sync()": "pass"},
    ),
    Mutant(
        "start-drops-what-is-not-known-to-be-committed",
        breaks="leader completeness: acknowledged entries are gone after a restart",
        kill=_SIMULATION,
        where="nodes.raft.recovery:recover_log",
        changes={
            "return RecoveredLog(log, replay.entries)": """
return RecoveredLog(log, [entry for entry in replay.entries if entry.index <= state.hard_state.commit])
"""
        },
    ),
    Mutant(
        "conflicting-suffix-stays",
        breaks="log matching: entries after a replaced one are still there after a restart",
        kill=_SIMULATION,
        where="nodes.raft.recovery:_Replay._append",
        changes={
            "del self.entries[max(0, first - self.entries[0].index) :]": """
at = max(0, first - self.entries[0].index)
self.entries[at : at + len(entries)] = entries
return
"""
        },
    ),
    # The replica: what it writes, sends and answers, and in which order.
    Mutant(
        "acknowledges-before-the-fsync",
        breaks="durability: a node sends an acknowledgement or a vote before it is on the disk",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode._handle",
        changes={
            "ready.commit_first or new_term": """
self._effects.send(ready.persisted_messages) or ready.commit_first or new_term
"""
        },
    ),
    Mutant(
        "vote-is-not-written",
        breaks="election safety: a vote without a following entry is not on the disk, and is given again after a crash",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode._write",
        changes={"ready.must_sync or ready.commit_first": "ready.commit_first"},
    ),
    Mutant(
        "change-committed-in-memory-only",
        breaks="the remaining half of a pair cannot elect itself after a crash",
        kill="pytest tests/unit/nodes/raft/test_membership.py -k half_of_a_pair",
        where="nodes.raft.node:RaftNode._write",
        changes={"ready.must_sync or ready.commit_first": "ready.must_sync"},
    ),
    Mutant(
        "only-voter-appends-before-its-term-is-written",
        breaks="log matching: after a crash, a node leads in the same term again, with other entries",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode._handle",
        changes={"ready.commit_first or new_term": "ready.commit_first"},
    ),
    Mutant(
        "deleted-copies-come-back",
        breaks="copies that retention has deleted are transferred again after each backup",
        kill="pytest tests/unit/coordinator/test_copies.py -k stay_away",
        where="coordinator.copies:missing",
        changes={"known[one] > index": "known[one]"},
    ),
    Mutant(
        "copies-below-a-missing-mount",
        breaks="copies fill the disk below a second site that is not mounted",
        kill="pytest tests/unit/coordinator/test_copies.py -k mounted",
        where="coordinator.copies:Copier._check_sites",
        changes={
            "first and not expected.id": "True",
            "expected = self._known.expected(target)": "expected = Protection()",
        },
    ),
    Mutant(
        "the-storage-switches-encryption-off",
        breaks="write access to the storage is enough to read the next backup, and to forge a snapshot",
        kill="pytest tests/unit/quiesce/repository/test_protection.py -k exemption",
        where="quiesce.repository.protection:check_protection",
        changes={"not actual.encrypted and needs_encryption(place)": "False"},
    ),
    Mutant(
        "publishing-trusts-the-repository",
        breaks="a snapshot is published in a repository that was replaced during the backup",
        kill="pytest tests/unit/coordinator/test_known_repositories.py -k replaced",
        where="coordinator.repositories:Repositories.publish",
        changes={"_open(location, expected)": "_open(location, ANY_PROTECTION)"},
    ),
    Mutant(
        "a-new-address-is-unprotected",
        breaks="a cluster without its key makes plain backups at the new address of an encrypted repository",
        kill="pytest tests/unit/coordinator/test_known_repositories.py -k weaker",
        where="coordinator.known_repositories:KnownRepositories.expected",
        changes={"any(known.encrypted for known in previous)": "False"},
    ),
    Mutant(
        "callers-choose-the-place",
        breaks="a caller makes the coordinator and the nodes write all records to a path of his choice",
        kill="pytest tests/unit/coordinator/schedule/test_policies.py -k names_what_is_there",
        where="coordinator.repositories:locate",
        changes={"name in repositories.values()": "True"},
    ),
    Mutant(
        "missing-mount-becomes-a-repository",
        breaks="a backup creates an empty repository where a file system is not mounted, and all snapshots seem gone",
        kill="pytest tests/unit/coordinator/backup/test_service.py -k repository_that_is_gone",
        where="coordinator.backup.jobs:Jobs._prepare",
        changes={"not used": "True"},
    ),
    Mutant(
        "every-proposal-is-an-entry",
        breaks="group commit: each write costs messages and an fsync of its own",
        kill="pytest tests/unit/nodes/raft/test_node.py -k share_the_next_one",
        where="nodes.raft.node:RaftNode._gathers",
        changes={"self._appended.last_of(self.status.term) > self._committed": "False"},
    ),
    Mutant(
        "single-writes-do-not-wait-for-each-other",
        breaks="group commit: with many clients, an entry holds only three of their writes",
        kill="pytest tests/unit/nodes/raft/test_cluster.py -k wait_for_each_other",
        where="nodes.raft.consensus:Consensus._outcomes",
        changes={"len(self._proposers) > _CROWD": "False"},
    ),
    Mutant(
        "few-writes-wait-for-many",
        breaks="after a moment with many clients, each write of a single one takes 10 ms longer",
        kill="pytest tests/unit/nodes/raft/test_cluster.py -k wait_for_each_other",
        where="nodes.raft.consensus:Consensus._post_gathered",
        changes={"len(gathered) == 1": "False"},
    ),
    Mutant(
        "entries-take-any-number-of-commands",
        breaks="group commit: two sessions of one entry get the same id",
        kill="pytest tests/unit/nodes/raft/test_node.py -k entries_are_filled",
        where="nodes.raft.node:pack",
        changes={"number += proposal.commands": "number += 1"},
    ),
    Mutant(
        "combined-writes-get-the-answers-of-others",
        breaks="combined calls: a client gets the record id of another write",
        kill="pytest tests/unit/nodes/service/test_combined.py -k small_writes",
        where="nodes.service.combined:CombinedCalls._write",
        changes={"zip(checked, outcomes, strict=True)": "zip(checked, reversed(outcomes), strict=True)"},
    ),
    Mutant(
        "combined-reads-have-no-barrier",
        breaks="linearizability: reads that share a call miss acknowledged writes",
        kill="pytest tests/unit/nodes/service/test_combined.py -k small_reads",
        where="nodes.service.combined:CombinedCalls._get",
        changes={"READ_CONSISTENCY_LINEARIZABLE": "READ_CONSISTENCY_STALE"},
    ),
    Mutant(
        "new-records-stamp-their-first-page-only",
        breaks="incremental snapshots: a large batch is missing in the next snapshot",
        kill="pytest tests/unit/nodes/state/test_plain_writes.py",
        where="nodes.state.writes:_Writer.create_all",
        changes={"(following - 1 >> PAGE_SHIFT) + 1": "(position >> PAGE_SHIFT) + 1"},
    ),
    Mutant(
        "proposals-wait-for-replaced-entries",
        breaks="liveness: after a transfer back to a former leader, its writes wait until they time out",
        kill="pytest tests/unit/nodes/raft/test_node.py -k another_leader_has_replaced",
        where="nodes.raft.node:AppendedProposals.last_of",
        changes={"self._entries[-1][1] == term": "True"},
    ),
    Mutant(
        "orphans-are-refused",
        breaks="exactly once: a proposal of a lost leadership is reported as without effect, and is applied later",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode._fail_orphans",
        changes={
            "self._fail(self._appended.clear(), OutcomeUnknown(detail=detail))": """
self._effects.refuse(self._appended.clear())
"""
        },
    ),
    Mutant(
        "second-change-swallowed",
        breaks="a second change of the members becomes an empty entry, and its caller waits in vain",
        kill="pytest tests/unit/nodes/raft/test_membership.py -k two_changes",
        where="nodes.raft.node:RaftNode.change_membership",
        changes={"status.role == NODE_ROLE_LEADER and status.changing": "False"},
    ),
    Mutant(
        "checkpoint-of-before-the-node",
        breaks="a node installs a state from before it was a member, which its Raft core refuses",
        kill="pytest tests/unit/nodes/raft/test_node.py",
        where="nodes.raft.node:RaftNode.install",
        changes={"self._installing or self.node_id not in snapshot_members(message)": "self._installing"},
    ),
    Mutant(
        "install-takes-the-state-back",
        breaks="durability: an old checkpoint replaces a newer state",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode.install",
        changes={"max(self._committed, self._applier.applied)": "0"},
    ),
    Mutant(
        "log-learns-of-a-checkpoint-before-the-store",
        breaks="durability: the log starts after a position that the store has not reached",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode.install",
        changes={
            "self._applier.install(directory, lambda: self._post(installed))": """
self.core.restore(message)
self._applier.install(directory, lambda: self._post(installed))
"""
        },
    ),
    Mutant(
        "read-before-its-index-is-applied",
        breaks="linearizability: a read is answered before its node has applied the leader's index",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode._release",
        changes={"self._barriers.applied(applied)": "self._barriers.applied(1 << 62)"},
    ),
    Mutant(
        "reader-joins-a-round-under-way",
        breaks="linearizability: a read uses the answer to a question that was asked before the read arrived",
        kill="pytest tests/unit/nodes/raft/test_read_barriers.py",
        where="nodes.raft.consensus:Consensus._begin_barrier",
        changes={"(self._next_readers, set())": "(self._next_readers, self._next_readers)"},
    ),
    Mutant(
        "the-watchdog-asks-no-thread",
        breaks="systemd's watchdog: a node whose state machine hangs is never restarted",
        kill="pytest tests/unit/nodes/raft/test_cluster.py -k makes_no_progress",
        where="nodes.raft.consensus:Consensus.progress",
        changes={"await done.wait()": "pass"},
    ),
    # Members of the cluster.
    Mutant(
        "a-dead-voter-counts",
        breaks="a node that died a moment ago counts for the majority, and another one is removed",
        kill="pytest tests/scenarios/test_membership_trouble.py -k lacks",
        where="nodes.service.members:ClusterMembers._patiently",
        changes={"self._serving_control.heard_since(asked)": "self._serving_control.nodes()"},
    ),
    Mutant(
        "a-slow-voter-counts-as-dead",
        breaks="a running node that the cluster needs is removed, because it has not answered yet",
        kill="pytest tests/unit/nodes/service/test_members.py",
        where="nodes.service.members:ClusterMembers._check_removal",
        changes={"last and not (change.remove in seen and seen[change.remove].active)": "change.remove in seen"},
    ),
    Mutant(
        "a-running-node-is-replaced",
        breaks="a node without data takes the place of a running node with the same address",
        kill="pytest tests/unit/nodes/service/test_members.py -k never_replaced",
        where="nodes.service.members:ClusterMembers._check_replacement",
        changes={"old.node_id in seen and seen[old.node_id].active": "False"},
    ),
    Mutant(
        "restarts-with-the-founders",
        breaks="a restarted node counts the initial members, not the current ones",
        kill="pytest tests/unit/nodes/raft/test_membership.py -k learner_does_not",
        where="nodes.raft.recovery:recover",
        changes={"configured = configuration(membership)": "pass"},
    ),
    Mutant(
        "joins-on-any-word",
        breaks="a node that lost its data joins again, because it believes a node that is not the leader",
        kill="pytest tests/unit/nodes/raft/test_joining.py",
        where="nodes.membership.join:admitted",
        changes={'any(member.HasField("match_index") for member in members.values())': "True"},
    ),
    Mutant(
        "removal-not-on-disk",
        breaks="a removed node starts again as if it were a member",
        kill="pytest tests/unit/nodes/raft/test_members_record.py",
        where="nodes.membership.addresses:MembershipKeeper.removed",
        changes={"write_identity(self._directory, self._identity)": "pass"},
    ),
    Mutant(
        "removed-id-used-again",
        breaks="a new node gets the id of a removed one, and the other nodes take it for the old one",
        kill="pytest tests/unit/nodes/state/test_membership.py",
        where="nodes.state.membership:_removed",
        changes={"(*held.removed, node_id)": "held.removed"},
    ),
    Mutant(
        "removed-node-is-heard",
        breaks="messages of a removed node are accepted, and it never learns that it was removed",
        kill="pytest tests/unit/nodes/raft/test_membership.py -k away_when_it_was_removed",
        where="nodes.raft.peers:PeerService._admit",
        changes={"sender in self._peers.removed": "False"},
    ),
    # Connections between nodes.
    Mutant(
        "frames-that-arrive-together-are-lost",
        breaks="the internal port: if two messages arrive at the same time, the second one is dropped",
        kill="pytest tests/unit/nodes/raft/test_transport.py -k how_the_network_splits_them",
        where="nodes.raft.transport:FrameReader.next",
        changes={"del self._arrived[:end]": "self._arrived.clear()"},
    ),
    Mutant(
        "hanging-node-is-waited-for",
        breaks="a leader waits for the answer of a follower that hangs, and sends no state to others",
        kill="pytest tests/unit/nodes/raft/test_transport.py -k node_that_hangs",
        where="nodes.raft.transport:PeerCall._read",
        changes={"asyncio.timeout(PEER_SILENCE_S)": "asyncio.timeout(None)"},
    ),
    Mutant(
        "strangers-push-out-nodes",
        breaks="silent connections to the internal port close those of the other nodes",
        kill="pytest tests/unit/nodes/raft/test_transport.py -k silent_connections",
        where="nodes.raft.transport:PeerServer._accept",
        changes={"min(self._calls, key=lambda one: self._calls[one].heard_at)": "next(iter(self._calls))"},
    ),
    Mutant(
        "vote-without-a-store",
        breaks="a node gets its vote before it has a copy of the store, and commits wait for it",
        kill="pytest tests/unit/nodes/raft/test_membership.py",
        where="nodes.service.serving:check_caught_up",
        changes={"not learner.match_index": "False"},
    ),
    # The store and the state machine.
    Mutant(
        "current-names-a-store-that-is-not-there",
        breaks="durability: after a crash, CURRENT names a store that was not moved into place yet",
        kill=_SIMULATION,
        where="nodes.store.store:Store.replace",
        changes={
            "files.move(directory, moved)": """
files.write_durably(self.directory / FILE_NAME, encode_current(moved.name))
files.move(directory, moved)
"""
        },
    ),
    Mutant(
        "manifest-not-looked-at",
        breaks="one wrong bit in RocksDB's MANIFEST makes a store lose the files of its last flush",
        kill="pytest tests/unit/nodes/store/test_files.py",
        where="nodes.store.engine:Engine.__init__",
        changes={"check_manifest(directory)": "pass"},
    ),
    Mutant(
        "log-is-compacted-before-the-store-is-durable",
        breaks="durability: after a loss of power, neither the log nor the store has the entries",
        kill=_SIMULATION,
        where="nodes.state.replicated_state:ReplicatedState.durable_index",
        changes={"self.store.engine.sync()": "pass"},
    ),
    Mutant(
        "applied-index-in-a-batch-of-its-own",
        breaks="exactly once: entries are applied twice after a crash between two batches",
        kill=_SIMULATION,
        where="nodes.state.working:WorkingState.flush",
        changes={
            "self.store.commit(self.pending.batch(), state)": """
del self.pending.families[META][keys.APPLIED]
self.store.commit(self.pending.batch(), state)
put(META, keys.APPLIED, keys.APPLIED_VALUE.pack(*state.applied, commands_done))
self.store.commit(self.pending.batch(), state)
"""
        },
    ),
    Mutant(
        "index-entries-in-a-batch-of-their-own",
        breaks="indexes: after a crash between two batches, an index entry is missing for ever",
        kill=_SIMULATION,
        where="nodes.state.working:WorkingState.flush",
        changes={
            "self.store.commit(self.pending.batch(), state)": """
from nodes.store.engine import INDEXES
entries, self.pending.families[INDEXES] = self.pending.families[INDEXES], {}
self.store.commit(self.pending.batch(), state)
self.pending.families[INDEXES] = entries
self.store.commit(self.pending.batch(), state)
"""
        },
    ),
    Mutant(
        "outcomes-are-forgotten-at-start",
        breaks="exactly once: after a restart, a write that is sent again is applied again",
        kill=_SIMULATION,
        where="nodes.state.sessions:Sessions._load",
        changes={"found[session_id].kept[sequence] = len(value)": "pass", "self._count += 1": "pass"},
    ),
    Mutant(
        "sessions-of-a-checkpoint-are-forgotten",
        breaks="exactly once: after a state transfer, a write that is sent again is applied again",
        kill=_SIMULATION,
        where="nodes.state.replicated_state:ReplicatedState.install",
        changes={
            "self._working = WorkingState(self.store)": """
sessions, self._working = self._working.sessions, WorkingState(self.store)
self._working.sessions._sessions = sessions._sessions
"""
        },
    ),
    Mutant(
        "session-answers-no-retry",
        breaks="a write that is sent twice is applied twice",
        kill="pytest tests/unit/nodes/state/test_sessions.py",
        where="nodes.state.sessions:Sessions.earlier",
        changes={"request.sequence in session.kept": "False"},
    ),
    Mutant(
        "full-disk-takes-writes",
        breaks="a leader accepts writes until its disk has no free byte",
        kill="pytest tests/unit/nodes/service/test_free_space.py",
        where="nodes.service.free_space:FreeSpaceWatch.refusal",
        changes={"not mark.takes_writes": "mark.free < 0"},
    ),
    # Indexes that are built in steps.
    Mutant(
        "a-write-during-a-build-is-not-in-the-index",
        breaks="a lookup does not find a record that was written while its index was being built",
        kill="pytest tests/unit/nodes/state/test_index_builds.py",
        where="quiesce.indexing:is_updated",
        changes={'index.maintained or (index.HasField("build") and not index.build.failure)': "index.maintained"},
    ),
    Mutant(
        "a-build-does-not-see-the-last-writes",
        breaks="a record that is written just before a step of a build is missing in the index",
        kill=_SIMULATION,
        where="nodes.state.commands:apply_command",
        changes={"kind in _ON_THE_STORE": 'kind in _ON_THE_STORE and kind != "build_index"'},
    ),
    Mutant(
        "a-write-trusts-the-entries-of-another-python",
        breaks="a unique index accepts a key again before it is rebuilt",
        kill=_REBUILDS,
        where="nodes.store.later_letters:corrections",
        changes={"repair.correct(key)": "pass"},
    ),
    Mutant(
        "a-rebuild-keeps-the-entries-of-deleted-records",
        breaks="an index names a record that does not exist",
        kill=_REBUILDS,
        where="nodes.state.rebuilds:_Step.remove_wrong_entries",
        changes={"repair.changes[key] = None": "pass"},
    ),
    Mutant(
        "a-build-overlooks-duplicate-keys",
        breaks="two records have the same key in a unique index",
        kill=_SIMULATION,
        where="nodes.store.index_entries:_missing",
        changes={"(stored[key] or rid) != rid": "False"},
    ),
    Mutant(
        "a-later-duplicate-key-is-the-error",
        breaks="nodes of two versions answer the same schema change with different errors",
        kill="pytest tests/unit/nodes/state/test_index_builds.py -k refuses_a_schema_change",
        where="nodes.store.index_entries:_allowed",
        changes={"stored[key] or rid": "rid"},
    ),
    Mutant(
        "a-build-skips-a-record-after-each-step",
        breaks="a lookup does not find a record that exists",
        kill=_SIMULATION,
        where="nodes.store.index_entries:build_step",
        changes={"RECORD.pack(database, one, position)": "RECORD.pack(database, one, max(0, position - 1))"},
    ),
    Mutant(
        "a-failed-build-leaves-its-entries",
        breaks="an index that could not be built takes space for ever",
        kill="pytest tests/unit/nodes/state/test_index_builds.py",
        where="nodes.state.databases:fail_build",
        changes={"working.pending.dropped.append((INDEXES, *keys.index_range(schema.id, definition.id)))": "pass"},
    ),
    # Imports.
    Mutant(
        "dangling-ids-are-given-again",
        breaks="P10: a dangling link of an import points to a record that is created later",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="nodes.state.databases:_reserve",
        changes={"max(following, position)": "following"},
    ),
    Mutant(
        "merged-cluster-takes-an-old-id",
        breaks="P10: an old dangling link points to a record that a merge brought",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="quiesce.schema_changes:_Changing.create_cluster",
        changes={"given and not used": "given"},
    ),
    Mutant(
        "used-number-takes-another-request",
        breaks="P12: a different request under a used sequence number gets the old answer and is never applied",
        kill="pytest tests/unit/nodes/state/test_sessions.py",
        where="nodes.state.sessions:Sessions.earlier",
        changes={"request.operations": "False"},
    ),
    Mutant(
        "newer-commands-are-ignored",
        breaks="P5: a node ignores what it does not know of a newer node's command, and its replica differs",
        kill="pytest tests/unit/nodes/state/test_commands.py",
        where="nodes.state.commands:commands_of",
        changes={"problem is not None": "False"},
    ),
    Mutant(
        "fill-overwrites",
        breaks="P10: an import overwrites another record that has the same id",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="nodes.state.writes:_Writer._there_already",
        changes={"there != value": "False"},
    ),
    Mutant(
        "fill-takes-doubtful-bodies",
        breaks="P10: an import stores a body that is no document, and every later read of it fails",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="nodes.state.writes:records_of",
        changes={"check_body(bodies[place], keys.rid_text(fill.cluster, positions[place]))": "pass"},
    ),
    Mutant(
        "reserved-keys-unchecked",
        breaks="P12: a node stores a body with its own @rid",
        kill="pytest tests/unit/quiesce/records/test_reserved_keys.py",
        where="quiesce.records.body:strict_class_of",
        changes={"reserved_key_error(body)": "None"},
    ),
    Mutant(
        "export-copies-invalid-keys",
        breaks="P10: one record that an older version stored makes the export of its database unreadable",
        kill="pytest tests/unit/quiesce/records/test_reserved_keys.py",
        where="quiesce.orientdb.export_text:format_record",
        changes={"remove_invalid_keys(body)": "body"},
    ),
    Mutant(
        "merge-ignores-class-of-records",
        breaks="P10: merged records of a file without schema are in no class, and in no index",
        kill="pytest tests/unit/quiesce/orientdb/test_merging.py",
        where="quiesce.orientdb.survey:survey_steps",
        changes={"_assign_unowned_clusters(found, classes)": "pass"},
    ),
    Mutant(
        "links-in-maps-stay",
        breaks="P10: if record ids change, links in maps keep the old ones",
        kill="pytest tests/unit/quiesce/orientdb/test_links.py",
        where="quiesce.orientdb.links:_shape",
        changes={'"m" if {"x"} == set(shapes.values()) - {None} else map_shape(shapes)': '""'},
    ),
    Mutant(
        "an-interrupted-import-forgets-its-outcome",
        breaks="P10: after Ctrl-C during the last step, a complete merge is reported as undone, and then repeated",
        kill="pytest tests/unit/quiesce/cli/test_orientdb.py -k interrupt",
        where="quiesce.orientdb.importer:_Import._publish",
        changes={"await asyncio.wait([publishing])": "await publishing"},
    ),
    Mutant(
        "a-dry-run-always-succeeds",
        breaks="P12: a dry run succeeds, and then the import of the same file fails",
        kill="pytest tests/unit/quiesce/cli/test_orientdb.py",
        where="quiesce.orientdb.import_report:import_report",
        changes={"faults.error(found.path) if options.dry_run and not plan.skips else None": "None"},
    ),
    Mutant(
        "a-pipe-gets-a-second-start",
        breaks="P10: after a lost connection, a pipe gets the beginning of the export twice",
        kill="pytest tests/unit/quiesce/orientdb/test_exporter.py",
        where="quiesce.orientdb.export_file:ExportStream.restart",
        changes={"self.bytes_out": "False"},
    ),
    Mutant(
        "old-clusters-elect-at-once",
        breaks="a node that was restarted starts an election although a leader may exist",
        kill="pytest tests/unit/nodes/raft/test_node.py -k first_election",
        where="nodes.raft.node:RaftNode._begins_cluster",
        changes={"not status.vote and status.last_index < status.first_index": "True"},
    ),
    # Snapshots.
    Mutant(
        "a-tie-is-published",
        breaks="P5: a snapshot is published although no majority of the replicas confirms it",
        kill="pytest tests/unit/coordinator/backup/test_verification.py",
        where="coordinator.backup.replicas:_majority",
        changes={"2 * count > votes.total()": "2 * count >= votes.total()"},
    ),
    Mutant(
        "snapshot-ignores-the-checksums",
        breaks="P1: a snapshot with a wrong base is published",
        kill="pytest tests/unit/nodes/worker/test_checksums.py",
        where="nodes.worker.walk:CheckpointWalk.build_checked_table",
        changes={"difference is None": "True"},
    ),
    Mutant(
        "second-pass-trusts-the-stamps",
        breaks="P1: a backup fails because a page has no stamp",
        kill="pytest tests/unit/nodes/worker/test_checksums.py",
        where="nodes.worker.walk:CheckpointWalk._pages",
        changes={"self.trusts_stamps": "True"},
    ),
    Mutant(
        "stamps-are-trusted-without-checksums",
        breaks="P1: during an upgrade, nothing reveals a wrong base",
        kill="pytest tests/unit/nodes/worker/test_checksums.py",
        where="nodes.worker.walk:CheckpointWalk.begin",
        changes={"self.trusts_stamps = False": "pass"},
    ),
    Mutant(
        "readers-ignore-the-checksums",
        breaks="P8: verify and restore accept records that do not match their checksum",
        kill="pytest tests/unit/nodes/worker/test_checksums.py",
        where="quiesce.repository.reader:SegmentReader._check_checksum",
        changes={"checksum != row.checksum": "False"},
    ),
    Mutant(
        "old-record-stays-in-the-checksum",
        breaks="P5: after an update, no snapshot matches the checksums",
        kill="pytest tests/unit/nodes/state/test_checksums.py",
        where="nodes.state.working:Draft.commit",
        changes={"self._previous": "{}"},
    ),
    Mutant(
        "dropped-cluster-keeps-its-checksum",
        breaks="P5: a record cluster without records has a checksum",
        kill="pytest tests/unit/nodes/state/test_checksums.py",
        where="nodes.state.databases:_bring_data_along",
        changes={"pending.put(META, keys.checksum_key(database, cluster), None)": "pass"},
    ),
    Mutant(
        "a-common-bug-stops-all-replicas",
        breaks="P4: a bug in all workers takes replicas out of service",
        kill="pytest tests/unit/coordinator/backup/test_verification.py",
        where="coordinator.backup.replicas:judge",
        changes={"answer.mismatched and equal": "answer.mismatched"},
    ),
    Mutant(
        "backup-moves-to-a-node-without-checkpoint",
        breaks="a backup wastes an attempt on a node that joined after its log position",
        kill="pytest tests/unit/coordinator/backup/test_verification.py",
        where="coordinator.backup.replicas:_against",
        changes={"epoch not in replica.checkpoints": "False"},
    ),
    Mutant(
        "used-ids-are-guessed",
        breaks="after a restore, an old link leads to a record of a new class",
        kill="pytest tests/unit/nodes/offline/test_restored_state.py -k cluster_ids",
        where="nodes.worker.walk:CheckpointWalk._add_definition",
        changes={"not self.full_state": "True"},
    ),
    Mutant(
        "dictionary-owners-are-guessed",
        breaks="after a restore, a DICTIONARY index finds another record",
        kill="pytest tests/unit/nodes/offline/test_restored_state.py -k keep_their_owners",
        where="nodes.store.index_entries:irregular_owners",
        changes={"(owners[key] or b'') < rid": "False"},
    ),
    Mutant(
        "new-pages-below-their-level",
        breaks="replicas of two versions compute different content ids",
        kill="pytest tests/unit/nodes/offline/test_restored_state.py -k old_form",
        where="nodes.worker.walk:CheckpointWalk.__init__",
        changes={"source.level >= FULL_STATE_LEVEL": "True"},
    ),
    Mutant(
        "cold-pages-are-never-read",
        breaks="P5: a changed byte in a page without writes is never found",
        kill="pytest tests/unit/nodes/worker/test_snapshot.py",
        where="nodes.worker.walk:CheckpointWalk._unchanged",
        changes={"self._sample is not None and self._sample.takes(database.name, cluster, page)": "False"},
    ),
    Mutant(
        "segments-need-no-order",
        breaks="P12: a forged snapshot with records in the wrong order is reported as damage of the new node's store",
        kill="pytest tests/unit/nodes/offline/test_restore.py -k wrong_order",
        where="nodes.offline.restore:SnapshotLoad._records",
        changes={"records[0][0] <= last": "False"},
    ),
    Mutant(
        "segments-have-no-limit",
        breaks="P13: a worker needs gigabytes of memory for a page with large records",
        kill="pytest tests/unit/nodes/store/test_store.py -k large_records",
        where="nodes.store.checkpoint_reader:SnapshotReader.segments",
        changes={"SEGMENT_BYTES": "1 << 40"},
    ),
    Mutant(
        "page-stamp-of-a-deletion-is-forgotten",
        breaks="incremental snapshots: a page counts as unchanged after a record of it was deleted",
        kill=_SIMULATION,
        where="nodes.state.writes:_Writer.delete",
        changes={"self._touch(cluster, position)": "pass"},
    ),
    Mutant(
        "pages-of-a-fill-are-not-stamped",
        breaks="P1, P6: an incremental backup misses imported records",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="nodes.state.writes:_Writer.fill",
        changes={"page << PAGE_SHIFT": "page"},
    ),
    Mutant(
        "a-backup-drains-hard",
        breaks="P2: a backup stops an UPDATE in the middle",
        kill="pytest tests/scenarios/test_backup_unnoticed.py -k update_finishes",
        where="nodes.state.leases:granted",
        changes={"request.soft": "False"},
    ),
    Mutant(
        "a-returning-node-refuses-reads",
        breaks="P2: reads fail while a replica returns to service after a backup",
        kill="pytest tests/unit/nodes/service/test_draining.py",
        where="nodes.service.serving:ServingGate.enter",
        changes={"not self.admits": "not self.admits or self.state is Serving.CATCHING_UP"},
    ),
    Mutant(
        "clients-do-not-watch-drains",
        breaks="P2: the library keeps sending calls to the drained replica",
        kill="pytest tests/scenarios/test_backup_unnoticed.py -k no_new_call",
        where="quiesce.client.calls:Discovery._follow_drains",
        changes={"self.take(members)": "pass"},
    ),
    Mutant(
        "moves-without-a-fence",
        breaks="a coordinator that was taken over still moves the lease",
        kill="pytest tests/unit/nodes/state/test_leases.py",
        where="nodes.state.leases:renewed",
        changes={"check_fence(lease, request.fence)": "request.move_to or check_fence(lease, request.fence)"},
    ),
    Mutant(
        "starved-workers-stay",
        breaks="a backup on a busy machine takes for ever: its worker stays at idle priority",
        kill="pytest tests/unit/nodes/worker/test_priority.py",
        where="nodes.worker.process:WorkerProcess._read_line",
        changes={"await self._replace()": "pass"},
    ),
    Mutant(
        "workers-are-not-idle",
        breaks="P2: the workers of a backup take processor time from clients",
        kill="pytest tests/unit/nodes/worker/test_priority.py",
        where="nodes.worker.process:WorkerProcess.start",
        changes={"worker._start(idle=True)": "worker._start(idle=False)"},
    ),
    Mutant(
        "workers-do-not-yield",
        breaks="P2: clients notice a backup on a busy machine, because its workers use every free moment",
        kill="pytest tests/unit/nodes/worker/test_priority.py",
        where="nodes.worker.priority:YieldingThrottle._pause_s",
        changes={"_PAUSE * waited": "0 * waited"},
    ),
    Mutant(
        "idle-nodes-seem-busy",
        breaks="the workers of a backup pause for each other, although there are no clients",
        kill="pytest tests/unit/nodes/worker/test_priority.py",
        where="nodes.worker.priority:NodeLoad.serves_clients",
        changes={"ran - self._ran > _SERVING_SHARE * seconds * 1e9": "True"},
    ),
    Mutant(
        "threads-measure-a-node-at-the-same-time",
        breaks="P2: the upload of a backup does not pause for clients, because its threads disturb their measurements",
        kill="pytest tests/unit/nodes/worker/test_priority.py -k two_threads",
        where="nodes.worker.priority:NodeLoad.serves_clients",
        changes={"self._lock": "contextlib.nullcontext()"},
    ),
    Mutant(
        "stopped-workers-have-successors",
        breaks="P3: a worker that was stopped while it was replaced goes on under a lease that has ended",
        kill="pytest tests/unit/nodes/worker/test_process.py -k successor",
        where="nodes.worker.process:WorkerProcess._replace",
        changes={"self._killed_for is None": "True", "self._killed_for is not None": "False"},
    ),
    Mutant(
        "hot-pages-leave-the-cache",
        breaks="P2: a backup drops the cached pages that clients need",
        kill="pytest tests/unit/nodes/worker/test_page_cache.py",
        where="nodes.worker.priority:CheckpointCache.__init__",
        changes={"uncached_ranges(path)": "[(0, 0)]"},
    ),
    Mutant(
        "the-store-stops-for-a-checkpoint",
        breaks="P2: clients wait while a backup's checkpoint is flushed and synced",
        kill="pytest tests/unit/nodes/state/test_state.py -k not_synced",
        where="nodes.state.replicated_state:Checkpoints.take",
        changes={"store.checkpoint(final, durable=False)": "store.checkpoint(final)"},
    ),
    Mutant(
        "checkpoint-lacks-a-table",
        breaks="P1: RocksDB deletes a file before the checkpoint has a link to it",
        kill="pytest tests/unit/nodes/store/test_store.py -k rocksdb_deletes",
        where="nodes.store.engine:Engine._link_files",
        changes={"manifest_of(self.directory) == manifest and manifest.stat().st_size == size": "True"},
    ),
    Mutant(
        "checkpoint-of-before-a-power-failure",
        breaks="P1: a backup reads a checkpoint that a power failure may have destroyed",
        kill="pytest tests/unit/nodes/test_config.py -k counts_only",
        where="nodes.data_directory:DataDirectory.read_log_position",
        changes={
            'not content or (found := unseal(content)).pop("boot", "") != _boot_id()': """
not content or (found := unseal(content)).pop("boot", "") is None
"""
        },
    ),
    Mutant(
        "verification-starts-at-once",
        breaks="P2: the workers on all nodes start at the same moment",
        kill="pytest tests/unit/coordinator/backup/test_verification.py",
        where="coordinator.backup.cluster:ReplicaVerification.begin",
        changes={"APART_S if pages > MANY_PAGES else 0.0": "0.0"},
    ),
    Mutant(
        "rate-without-fence",
        breaks="a coordinator that was taken over still sets the rate of the workers",
        kill="pytest tests/unit/nodes/worker/test_process.py",
        where="nodes.service.snapshots:WorkerRate.change",
        changes={"self._lease() != held": "(lease := self._lease()) is None or lease.epoch != held.epoch"},
    ),
    Mutant(
        "verification-workers-keep-their-rate",
        breaks="a backup slows down for clients: the workers on serving nodes keep their rate",
        kill="pytest tests/unit/coordinator/backup/test_pacing.py",
        where="coordinator.backup.runner:BackupRunner._take_snapshot",
        changes={"(effect.node_id, *effect.verifying_nodes)": "(effect.node_id,)"},
    ),
    Mutant(
        "budget-is-ignored",
        breaks="a backup slows down for clients: workers keep their rate however long clients wait",
        kill="pytest tests/unit/coordinator/backup/test_pacing.py",
        where="coordinator.backup.pacing:Pace.observe",
        changes={"fresh and max(fresh) > 1": "fresh and max(fresh) > 1_000"},
    ),
    # The status page.
    Mutant(
        "stopped-schedule-looks-good",
        breaks="the status page: a day on which no backup started is not marked as missed",
        kill="pytest tests/unit/quiesce/web/test_answers.py",
        where="quiesce.web.answers:calendar",
        changes={"day.date in missed": "False"},
    ),
    Mutant(
        "preview-of-retention-forgets-the-next-backup",
        breaks="the status page: it does not show a snapshot that the next backup replaces",
        kill="pytest tests/unit/coordinator/retention/test_retention.py",
        where="coordinator.retention.keeper:_decide",
        changes={"[*snapshots, coming] if coming else snapshots": "snapshots"},
    ),
    Mutant(
        "session-of-a-database-opens-the-status-page",
        breaks="the status page: a stolen cookie of one database shows the whole cluster",
        kill="pytest tests/unit/quiesce/web/test_server.py -k own_session",
        where="quiesce.web.server:WebServer._answer_page",
        changes={"session is not None and session.database": "False"},
    ),
    # Retention.
    Mutant(
        "writer-looks-before-it-announces-itself",
        breaks="retention: objects that a running backup will reuse are deleted",
        kill="pytest tests/unit/quiesce/repository -k 'directory and test_removal'",
        where="quiesce.repository.garbage:Writing.__init__",
        changes={
            "self._seen = newest_list(repository.objects).number": """
self.avoid = going_away(repository)
self._seen = newest_list(repository.objects).number + 1
""",
            "self.avoid = going_away(repository)": "pass",
        },
    ),
    Mutant(
        "publishes-what-is-being-swept",
        breaks="retention: a snapshot is published although one of its packs is about to be deleted",
        kill="pytest tests/unit/quiesce/repository/test_removal.py -k 'directory and stood_still_for_a_day'",
        where="quiesce.repository.repository:first_gone",
        changes={"name in unusable": "False"},
    ),
    Mutant(
        "sweeps-without-a-second-look",
        breaks="retention: garbage collection deletes objects that a new snapshot has started to use",
        kill="pytest tests/unit/quiesce/repository/test_removal.py -k directory",
        where="quiesce.repository.garbage:_sweep",
        changes={"unreferenced(due, _named(repository))": "due"},
    ),
    Mutant(
        "pins-what-is-being-removed",
        breaks="retention: a snapshot is pinned after its removal has checked the pins",
        kill="pytest tests/unit/quiesce/repository/test_removal.py -k 'directory and pinned_while'",
        where="quiesce.repository.removal:pin",
        changes={"notes.removals(repository.objects).all(snapshot_id)": "()"},
    ),
    Mutant(
        "removes-the-last-two-at-once",
        breaks="retention: two removals at the same time leave a policy without a snapshot",
        kill="pytest tests/unit/quiesce/repository/test_removal.py -k 'directory and last_two'",
        where="quiesce.repository.removal:_standing",
        changes={"one.snapshot_id not in going": "one.snapshot_id != snapshot_id"},
    ),
    Mutant(
        "manual-runs-replace-scheduled-snapshots",
        breaks="retention: a manual run after a mistake deletes the good snapshot of the day",
        kill="pytest tests/unit/coordinator/retention/test_retention.py -k manual",
        where="coordinator.retention.planning:_apply_rules",
        changes={"not snapshot.manual": "True"},
    ),
    Mutant(
        "retention-does-not-wait-for-copies",
        breaks="retention: a snapshot is deleted before it is copied to the second site",
        kill="pytest tests/unit/coordinator/retention/test_retention.py -k waits_for_a_copy",
        where="coordinator.retention.planning:_decide",
        changes={"bool(targets)": "False"},
    ),
    Mutant(
        "force-needs-no-purge",
        breaks="rights: an operator deletes the last snapshot",
        kill="pytest tests/unit/coordinator/retention/test_purge.py -k last_snapshot",
        where="coordinator.snapshots:SnapshotsService.Delete",
        changes={"require_right(RIGHT_PURGE)": "pass"},
    ),
    Mutant(
        "packs-stay-for-a-few-pages",
        breaks="repositories: a pack stays for ever because of a few pages, so the repository grows to a multiple",
        kill="pytest tests/unit/nodes/worker/test_snapshot.py -k few_pages",
        where="nodes.worker.reuse:_sparse",
        changes={"share >= SPARSE": "True"},
    ),
    Mutant(
        "new-snapshots-use-damaged-packs",
        breaks="repositories: after a check has found a damaged pack, new snapshots still rely on it",
        kill="pytest tests/unit/quiesce/repository/test_repair.py -k 'directory'",
        where="quiesce.repository.notes:unusable",
        changes={"damaged(objects)": "set()"},
    ),
    Mutant(
        "lost-snapshots-are-not-missed",
        breaks="repositories: a snapshot disappears, and the coordinator says nothing",
        kill="pytest tests/unit/coordinator/test_missing.py",
        where="coordinator.missing:compare",
        changes={"sorted(gone)": "()"},
    ),
    Mutant(
        "new-snapshots-may-disappear-unnoticed",
        breaks="repositories: a snapshot that disappears soon after `quiesce backup` is not reported",
        kill="pytest tests/scenarios/test_retention.py -k rules",
        where="coordinator.daemon:_serve_cluster",
        changes={"jobs.on_ended.append(missing.wake)": "pass"},
    ),
    Mutant(
        "deleted-snapshots-are-missed",
        breaks="repositories: each deletion by hand or by another cluster raises an alert",
        kill="pytest tests/unit/coordinator/test_missing.py",
        where="quiesce.repository.removal:remove_snapshot",
        changes={"notes.deletions(repository.objects).add(snapshot_id, note)": "pass"},
    ),
    Mutant(
        "uploads-wait-in-memory",
        breaks="backups: if the repository is slow, the worker keeps the whole store in memory",
        kill="pytest tests/unit/nodes/worker/test_snapshot.py -k slow_repository",
        where="nodes.worker.snapshot:PackUploader._send",
        changes={"self._digests[-2].result()": "pass"},
    ),
    Mutant(
        "copies-have-no-rate-limit",
        breaks="repositories: a copy to a second site takes the whole line",
        kill="pytest tests/unit/quiesce/repository/test_maintenance.py -k 'directory and transfers_only'",
        where="quiesce.repository.copying:_copy_objects",
        changes={"limit.take(pack.size)": "pass"},
    ),
    Mutant(
        "an-interrupted-rotation-hides-snapshots",
        breaks="encryption: after an interrupted rotation, the old master key is used, and new snapshots seem damaged",
        kill="pytest tests/unit/quiesce/repository/test_encryption.py -k older_objects",
        where="quiesce.repository.keys:unlock",
        changes={"len(one[1].master_keys)": "-len(one[1].master_keys)"},
    ),
    # Locks of objects in buckets.
    Mutant(
        "shared-packs-keep-their-old-locks",
        breaks="immutable backups: the packs that a new snapshot shares with an old one can be deleted too early",
        kill="pytest tests/unit/quiesce/repository/test_locks.py -k extends",
        where="quiesce.repository.versions:_locked_by_base",
        changes={"lock_end(base.ended_ms, locking.days) < until_ms": "False"},
    ),
    Mutant(
        "the-past-shows-the-attack",
        breaks="immutable backups: after an attack, no snapshot can be restored as of an earlier time",
        kill="pytest tests/unit/quiesce/repository/test_locks.py -k attack",
        where="quiesce.repository.versions:BucketVersions.list_past",
        changes={"modified > at": "False"},
    ),
    # Confirmations.
    Mutant(
        "script-stops-halfway-to-ask",
        breaks="a script without --yes executes statements before it is refused",
        kill="pytest tests/unit/quiesce/console/test_confirmation.py",
        where="quiesce.cli.console.interpreter:run_script",
        changes={"output.confirm(lambda: script_loss(pieces))": "pass"},
    ),
    # A client whose write got no answer, and a coordinator that was stopped.
    Mutant(
        "reads-do-not-wait-for-an-open-write",
        breaks="after a lost answer, a read does not show the write, and the write is applied later",
        kill="pytest tests/unit/quiesce/client/test_client.py -k is_proof",
        where="quiesce.client.writes:Writes.settled",
        changes={"self._left": "()"},
    ),
    Mutant(
        "a-lost-change-is-applied-again",
        breaks="after a lost answer, `client.change` applies the function to its own result",
        kill="pytest tests/unit/quiesce/client/test_record_change.py -k may_be_applied",
        where="quiesce.client.record_change:RecordChange.read",
        changes={"found.version != self._read.version": "False"},
    ),
    Mutant(
        "wrong-argument-has-no-name",
        breaks="bad input: a wrong number is refused with protobuf's TypeError, which does not name the argument",
        kill="pytest tests/unit/quiesce/records/test_arguments.py -k names_the_argument",
        where="quiesce.records.arguments:message",
        changes={"_check_field(kind, name, value)": "pass"},
    ),
    # Queries: all reads see one state, and nothing stays open after them.
    Mutant(
        "reads-of-a-query-do-not-name-its-view",
        breaks="one state: a query adds amounts from before and after a transfer",
        kill="pytest tests/unit/quiesce/client/test_one_state.py",
        where="quiesce.client.statements:NodeView._begin",
        changes={"request.view = self._id": "pass"},
    ),
    Mutant(
        "node-reads-the-newest-state-for-lookups",
        breaks="one state: the records behind an index are newer than the other rows",
        kill="pytest tests/unit/quiesce/client/test_one_state.py",
        where="nodes.service.views:OpenViews.view",
        changes={"not request.view": "not request.view or isinstance(request, record_pb2.LookupRequest)"},
    ),
    Mutant(
        "query-starts-again-after-its-first-rows",
        breaks="one state: after a failure, rows are delivered twice, the second time from a later state",
        kill="pytest tests/unit/quiesce/client/test_statements.py -k with_rows",
        where="quiesce.sql.execution:_rows",
        changes={"delivered = True": "pass"},
    ),
    Mutant(
        "view-stays-open-after-its-call",
        breaks="a node keeps the state of every query that has ended, and its disk fills",
        kill="pytest tests/unit/nodes/service/test_views.py -k with_the_call",
        where="nodes.service.views:OpenViews.hold",
        changes={"held.end()": "pass"},
    ),
    Mutant(
        "deadlines-run-while-the-coordinator-is-stopped",
        breaks="a coordinator that was stopped for longer than the lease fails its job",
        kill="pytest tests/unit/coordinator/backup/test_job.py -k stood_still",
        where="coordinator.backup.machine:_ticked",
        changes={"STOOD_STILL_MS": "now + 1"},
    ),
    Mutant(
        "drill-ignores-the-content-id",
        breaks="P8: a restore drill verifies a snapshot whose restored records differ",
        kill="pytest tests/unit/coordinator/drills/test_steps.py -k difference",
        where="coordinator.drills.drill:compare_check",
        changes={"found.content_id != content_id": "False"},
    ),
    Mutant(
        "drill-leaves-its-node",
        breaks="the temporary node of a restore drill runs on after the drill has ended",
        kill="pytest tests/unit/coordinator/drills/test_steps.py -k cleans_up",
        where="coordinator.drills.drill:RunningDrill.run",
        changes={"self._clean()": "asyncio.sleep(0)"},
    ),
    Mutant(
        "interrupted-drill-is-a-failure",
        breaks="a coordinator that is restarted during a restore drill raises an alarm for the policy",
        kill="pytest tests/unit/coordinator/drills/test_drills.py -k dies",
        where="coordinator.schedule.scheduler:Scheduler._drill_ended",
        changes={"drill.outcome is Outcome.INTERRUPTED": "False"},
    ),
    # Clients in other languages.
    Mutant(
        "responses-are-unlimited",
        breaks="a client with gRPC's default settings gets messages that it cannot receive",
        kill="pytest tests/unit/quiesce/rpc/test_contract.py -k no_handler",
        where="quiesce.rpc.intake:_checked_size",
        changes={"size > limit": "False"},
    ),
    # The audit log.
    Mutant(
        "entries-are-not-chained",
        breaks="the audit log: nobody finds out that an entry was changed",
        kill="pytest tests/unit/nodes/state/test_audit.py -k changed_entry",
        where="quiesce.audit:check_chain",
        changes={"expected and entry.previous_hash != expected": "False"},
    ),
    Mutant(
        "a-repeated-request-is-recorded-twice",
        breaks="the audit log: after a change of the leader, a call is there twice",
        kill="pytest tests/unit/nodes/state/test_audit.py -k repeated",
        where="nodes.state.audit:append",
        changes={"request.id in working.state.audit.requests": "False"},
    ),
    # Users.
    Mutant(
        "an-old-password-gets-a-new-token",
        breaks="an intruder who logs in while the password is changed has a token for a week",
        kill="pytest tests/unit/nodes/service/test_users.py -k old_password",
        where="nodes.service.users:_check_password_is",
        changes={"checked is not None": "False"},
    ),
    Mutant(
        "sessions-have-no-owner",
        breaks="a user of one database reads the outcomes of all writes, and makes writes of others fail",
        kill="pytest tests/unit/nodes/service/test_users.py -k belongs_to",
        where="nodes.service.requests:Reads.check_session",
        changes={"caller is None": "True"},
    ),
    Mutant(
        "every-certificate-of-the-authority-is-a-daemon",
        breaks="each server of a company whose authority issues the certificates may read and delete everything",
        kill="pytest tests/unit/quiesce/rpc/test_access.py -k another_purpose",
        where="quiesce.rpc.signed_tokens:verified",
        changes={"DNS_NAME not in dns_names(certificate)": "False"},
    ),
    Mutant(
        "streams-outlive-their-tokens",
        breaks="an export with a leaked token continues after the token is revoked",
        kill="pytest tests/unit/quiesce/rpc/test_intake.py -k loses_the_right",
        where="quiesce.rpc.access:UserStream.check_again",
        changes={"self._end(error)": "pass"},
    ),
    Mutant(
        "a-refused-settling-request-is-the-outcome",
        breaks="a write is applied, and the client says that nothing was changed, because its token has expired since",
        kill="pytest tests/unit/quiesce/client/test_not_applied.py -k combined",
        where="quiesce.client.writes:Writes._settle",
        changes={"_is_stored_outcome(error)": "not error.retryable"},
    ),
    Mutant(
        "a-server-forgets-its-context",
        breaks="no user can log in to `quiesce web` after its context was removed",
        kill="pytest tests/unit/quiesce/cli/test_contexts.py -k from_its_start",
        where="quiesce.rpc.tls:keep_credentials",
        changes={"_own = credentials_for(addresses)": "pass"},
    ),
    # Names, ids and histories.
    Mutant(
        "initial-members-do-not-compare-ids",
        breaks="the members of a new cluster get different ids",
        kill="pytest tests/unit/nodes/raft/test_meeting.py",
        where="nodes.membership.new_cluster:Meeting.missing",
        changes={"self._named.get(node) != self._cluster_id": "node not in self._named"},
    ),
    Mutant(
        "an-earlier-installation-gets-the-new-id",
        breaks="a directory of an earlier installation takes part in the new cluster",
        kill="pytest tests/unit/nodes/raft/test_meeting.py -k earlier_installation",
        where="nodes.membership.new_cluster:Meeting.hear",
        changes={"member in self._record.answered and was_named": "member in self._record.answered"},
    ),
    Mutant(
        "backups-ignore-other-histories",
        breaks="an empty cluster backs up in the place of the lost one",
        kill="pytest tests/unit/coordinator/backup/test_histories.py -k refused_job",
        where="coordinator.backup.runner:BackupRunner._carry_out",
        changes={"await self._histories.check(repository)": "pass"},
    ),
    Mutant(
        "a-log-that-was-set-back-is-trusted-later",
        breaks="retention deletes the snapshots with the writes that a cluster has lost",
        kill="pytest tests/unit/coordinator/backup/test_histories.py -k stop_a_backup",
        where="coordinator.backup.histories:OwnLog.lacks",
        changes={"job_id not in self.job_ids": "False"},
    ),
    Mutant(
        "latest-crosses-a-fork",
        breaks="`latest` restores a copy although the original cluster has continued",
        kill="pytest tests/unit/quiesce/snapshot/test_history.py",
        where="quiesce.snapshot.history:Lineage.includes",
        changes={"manifest.log_position.index <= ancestor.index": "True"},
    ),
    # The command.
    Mutant(
        "a-context-accepts-any-cluster",
        breaks="a command changes another cluster than the user means, for example a restored one",
        kill="pytest tests/unit/quiesce/cli/test_contexts.py -k is_not_changed",
        where="quiesce.cli.options:check_cluster",
        changes={"found != context.cluster_id": "False"},
    ),
    Mutant(
        "the-environment-overrides-the-named-context",
        breaks="`--context test` changes the cluster of QUIESCE_CLUSTER",
        kill="pytest tests/unit/quiesce/cli/test_contexts.py -k then_environment",
        where="quiesce.cli.options:used_address",
        changes={"not chosen": "True"},
    ),
    Mutant(
        "a-restore-stands-at-100-percent",
        breaks="a restore does not say that it builds and checks indexes, which takes longer than reading the pages",
        kill="pytest tests/unit/quiesce/cli/test_texts.py -k builds",
        where="quiesce.cli.texts:show_restore",
        changes={"progress.step": "None"},
    ),
    Mutant(
        "foreign-pages-may-send-requests",
        breaks="a page of any web site can drop a class through the browser of a user",
        kill="pytest tests/unit/quiesce/web/test_server.py -k foreign_pages",
        where="quiesce.web.server:_check_origin",
        changes={'origin.partition("://")[2] == host': "True"},
    ),
    Mutant(
        "clients-keep-a-replaced-authority",
        breaks="after the certificate authority was replaced, running clients cannot connect to a node again",
        kill="pytest tests/unit/quiesce/rpc/test_certificates.py -k belong_together",
        where="quiesce.client.connections:Connections.to",
        changes={"self._open = {}": "pass"},
    ),
    # Rolling upgrades.
    Mutant(
        "level-rises-without-a-member",
        breaks="upgrades: the level rises while a node is down, which then cannot return to its version",
        kill="pytest tests/unit/nodes/test_levels.py",
        where="nodes.levels:next_level",
        changes={
            "not supported.keys() >= set(members)": "False",
            "min(supported[node] for node in members)": "min(supported.get(node, 9) for node in members)",
        },
    ),
    Mutant(
        "older-node-starts-in-a-newer-cluster",
        breaks="upgrades: a node takes part although it cannot apply what the log may contain",
        kill="pytest tests/unit/nodes/test_levels.py",
        where="nodes.levels:check_supported",
        changes={"present.level > LEVEL": "False"},
    ),
    Mutant(
        "commands-above-the-level-are-proposed",
        breaks="upgrades: a new leader stops the older nodes",
        kill="pytest tests/unit/nodes/test_levels.py",
        where="nodes.service.requests:Proposals.propose",
        changes={"check_level(proposed, self._level())": "pass"},
    ),
    Mutant(
        "a-node-does-not-notice-an-upgrade",
        breaks="upgrades: backups of a node that was not restarted fail, and no message says why",
        kill="pytest tests/unit/nodes/service/test_service.py -k last_words",
        where="nodes.worker.process:WorkerProcess.progress",
        changes={"installed != __version__": "False"},
    ),
    Mutant(
        "tokens-of-the-web-are-never-revoked",
        breaks="the token of a log-in works for a week after the user has logged out",
        kill="pytest tests/unit/quiesce/web/test_server.py -k token_is_revoked",
        where="quiesce.web.sessions:WebSessions._release",
        changes={"_log_out(client) if revoke else client.close()": "client.close()"},
    ),
    Mutant(
        "sql-over-grpc-needs-no-token",
        breaks="a stranger queries all databases with the token of `quiesce web`",
        kill="pytest tests/unit/quiesce/web/test_query.py -k without_a_token",
        where="quiesce.web.query:QueryService._client",
        changes={"not token": "False"},
    ),
    Mutant(
        "a-slow-answer-is-a-wrong-clock",
        breaks="the doctor reports healthy clocks if the network is slow",
        kill="pytest tests/unit/quiesce/cli/test_doctor.py -k slow_answer",
        where="quiesce.cli.doctor.cluster:check_clocks",
        changes={"abs(ahead_ms) - clock.error_ms": "abs(ahead_ms)"},
    ),
    Mutant(
        "a-support-bundle-has-what-the-logs-have",
        breaks="a user sends tokens and keys to strangers",
        kill="pytest tests/scenarios/test_security.py -k support_bundle",
        where="quiesce.cli.commands.support_bundle:without_secrets",
        changes={"pattern.sub(replacement, text)": "text"},
    ),
    Mutant(
        "errors-in-combined-calls-are-not-counted",
        breaks="the metrics show no errors of small requests, which are most of them",
        kill="pytest tests/unit/nodes/service/test_combined.py -k as_soon_as",
        where="nodes.service.combined:CombinedCalls._count",
        changes={'part.HasField("error")': "False"},
    ),
    Mutant(
        "a-log-in-page-accepts-reports",
        breaks="reports of failed backups go to a page that answers every request, and nobody learns of them",
        kill="pytest tests/unit/coordinator/test_webhook.py -k accepted",
        where="quiesce.daemon.http_post:post",
        changes={"urllib.request.build_opener(_NoRedirect)": "urllib.request.build_opener()"},
    ),
    Mutant(
        "an-interval-needs-no-time-zone",
        breaks="a policy with a mistyped time zone is accepted, and never makes a backup",
        kill="pytest tests/unit/coordinator/schedule/test_policies.py -k cannot_be",
        where="coordinator.schedule.policies:ScheduleSpec.__post_init__",
        changes={"check_zone(self.zone)": "pass"},
    ),
    Mutant(
        "only-the-first-failure-is-reported",
        breaks="the webhook is silent about the second night without a backup",
        kill="pytest tests/unit/coordinator/test_webhook.py -k each_failed",
        where="coordinator.webhook:due_notice",
        changes={"max(told.failures, policy.schedule(kind).retry.attempts)": "1 if not troubled else 99"},
    ),
)
