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
        where="nodes.raft.log:DurableLog._write_record",
        changes={"self._disk.sync(self._descriptor, active.path)": "pass"},
    ),
    Mutant(
        "hard-state-in-a-record-of-its-own",
        breaks="the log: after a crash between two records, a node commits entries that it does not have",
        kill=_SIMULATION,
        where="nodes.raft.log:DurableLog.append",
        changes={
            "self._write_record(APPEND_RECORD, encode_append(hard_state, entries))": """
self._write_record(APPEND_RECORD, encode_append(hard_state, ()))
if entries:
    self._write_record(APPEND_RECORD, encode_append(hard_state, entries))
"""
        },
    ),
    Mutant(
        "segments-go-before-the-new-base-is-written",
        breaks="the log: after a crash, the first entries of the log are missing",
        kill=_SIMULATION,
        where="nodes.raft.log:DurableLog.compact",
        changes={
            "self._write_record(STATE_RECORD, self.state.encode())": "self.remove_compacted_segments()",
            "self.remove_compacted_segments()": "self._write_record(STATE_RECORD, self.state.encode())",
        },
    ),
    Mutant(
        "replaced-tail-takes-its-segment-along",
        breaks="durability: a segment is deleted although only its tail was replaced",
        kill="pytest tests/unit/nodes/raft/test_log.py -k tail_was_replaced",
        where="nodes.raft.log:invalidate_entries_from",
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
        where="nodes.raft.recovery:_LogReplay._append_entries",
        changes={
            "del self.entries[max(0, first_index - self.entries[0].index) :]": """
offset = max(0, first_index - self.entries[0].index)
self.entries[offset : offset + len(entries)] = entries
return
"""
        },
    ),
    # The replica: what it writes, sends and answers, and in which order.
    Mutant(
        "acknowledges-before-the-fsync",
        breaks="durability: a node sends an acknowledgement or a vote before it is on the disk",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode._handle_ready",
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
        where="nodes.raft.node:RaftNode._persist_ready",
        changes={"ready.must_sync or ready.commit_first": "ready.commit_first"},
    ),
    Mutant(
        "change-committed-in-memory-only",
        breaks="the remaining half of a pair cannot elect itself after a crash",
        kill="pytest tests/unit/nodes/raft/test_membership.py -k remaining_node_of",
        where="nodes.raft.node:RaftNode._persist_ready",
        changes={"ready.must_sync or ready.commit_first": "ready.must_sync"},
    ),
    Mutant(
        "only-voter-appends-before-its-term-is-written",
        breaks="log matching: after a crash, a node leads in the same term again, with other entries",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode._handle_ready",
        changes={"ready.commit_first or new_term": "ready.commit_first"},
    ),
    Mutant(
        "deleted-copies-come-back",
        breaks="copies that retention has deleted are transferred again after each backup",
        kill="pytest tests/unit/coordinator/snapshots/test_copier.py -k snapshots_are_copied",
        where="coordinator.snapshots.copier:find_uncopied_snapshots",
        changes={"log_indexes[absent_id] > copied_index": "log_indexes[absent_id]"},
    ),
    Mutant(
        "copies-below-a-missing-mount",
        breaks="copies fill the disk below a second site that is not mounted",
        kill="pytest tests/unit/coordinator/snapshots/test_copier.py -k mounted",
        where="coordinator.snapshots.copier:Copier._check_source_and_target",
        changes={
            "is_first_copy and not expected.id": "True",
            "expected = self._known_repositories.get_expected_protection(target)": "expected = Protection()",
        },
    ),
    Mutant(
        "the-storage-switches-encryption-off",
        breaks="write access to the storage is enough to read the next backup, and to forge a snapshot",
        kill="pytest tests/unit/quiesce_core/repository/test_protection.py -k exemption",
        where="quiesce_core.repository.protection:check_protection",
        changes={"not actual.encrypted and not allow_plain and needs_encryption(location)": "False"},
    ),
    Mutant(
        "a-kit-accepts-any-repository",
        breaks="a restore with the recovery kit reads another repository that was put at its address",
        kill="pytest tests/unit/quiesce_core/repository/test_recovery_kit.py -k another_repository",
        where="quiesce_core.repository.repository:open_repository",
        changes={"pinned and protection not in pinned": "False"},
    ),
    Mutant(
        "an-old-kit-revives-its-keys",
        breaks="a repair with an old recovery kit makes a leaked key valid again",
        kill="pytest tests/unit/quiesce_core/repository/test_recovery_kit.py -k revives",
        where="quiesce_core.repository.recovery_kit:_restore_slots",
        changes={"_find_newer_object(EncryptedStore(objects, keyring))": "None"},
    ),
    Mutant(
        "an-old-kit-revives-its-authority",
        breaks="after a recovery with an old kit, a certificate authority whose key has leaked is valid again",
        kill="pytest tests/unit/quiesce_tools/cli/test_init.py -k replaced_authority",
        where="quiesce_tools.cli.commands.init:_recover_authority",
        changes={"has_replaced_authority(kit, manifest)": "False"},
    ),
    Mutant(
        "init-creates-a-plain-repository",
        breaks="a changed recovery kit makes the recovered cluster store its snapshots without encryption",
        kill="pytest tests/unit/quiesce_tools/cli/test_init.py -k no_plain_repository",
        where="quiesce_tools.cli.commands.init:_recover_repositories",
        changes={"name in addresses and entry.encrypted": "name in addresses"},
    ),
    Mutant(
        "init-takes-a-missing-mount-for-a-lost-repository",
        breaks="a recovered cluster writes its snapshots below an empty mount point",
        kill="pytest tests/unit/quiesce_tools/cli/test_init.py -k no_unnamed_repository",
        where="quiesce_tools.cli.commands.init:_recover_repositories",
        changes={"name in addresses and entry.encrypted": "entry.encrypted"},
    ),
    Mutant(
        "a-kit-trusts-replayed-slots",
        breaks="key objects from before a rotation hide the newer master keys of the recovery kit",
        kill="pytest tests/unit/quiesce_core/repository/test_recovery_kit.py -k before_its_rotation",
        where="quiesce_core.repository.keys:unlock_keyring",
        changes={"keyring.master_keys[: len(master_keys)] != master_keys": "False"},
    ),
    Mutant(
        "hanging-repository-has-no-deadline",
        breaks="P19: a copy to a repository that hangs never fails",
        kill="pytest tests/unit/coordinator/repositories/test_stalls.py -k stalled_copy",
        where="coordinator.repositories.access:RepositoryThreads.run",
        changes={"stalled and stalled == suspects": "False"},
    ),
    Mutant(
        "repositories-share-their-threads",
        breaks="a repository that hangs takes the threads of all others",
        kill="pytest tests/unit/coordinator/repositories/test_stalls.py -k only_its_own_threads",
        where="coordinator.repositories.access:RepositoryThreads.run",
        changes={"self._threads[location]": 'self._threads[""]'},
    ),
    Mutant(
        "one-policy-starves-the-others",
        breaks="a policy whose repository hangs runs again and again, and the others never start",
        kill="pytest tests/unit/coordinator/schedule/test_policies.py -k take_turns",
        where="coordinator.schedule.scheduler:Scheduler._start_backup",
        changes={"time.monotonic()": "-math.inf"},
    ),
    Mutant(
        "any-node-accepts-a-call",
        breaks="after two nodes have exchanged addresses, messages reach the wrong one for ever",
        kill="pytest tests/unit/nodes/raft/test_peers.py -k another_node_answers",
        where="nodes.raft.transport:IncomingCall.check_receiver",
        changes={"self.caller.to_node_id not in (0, node_id)": "False"},
    ),
    Mutant(
        "publishing-trusts-the-repository",
        breaks="a snapshot is published in a repository that was replaced during the backup",
        kill="pytest tests/unit/coordinator/repositories/test_known_repositories.py -k replaced",
        where="coordinator.repositories.access:Repositories.publish_snapshot",
        changes={"self._open_repository(location, expected)": "self._open_repository(location, ANY_PROTECTION)"},
    ),
    Mutant(
        "archived-packs-are-shared",
        breaks="a new snapshot needs packs that cannot be read",
        kill="pytest tests/unit/quiesce_core/repository/test_bucket.py -k not_reused",
        where="quiesce_core.repository.garbage:find_unreusable_objects",
        changes={"repository.list_archived_objects()": "()"},
    ),
    Mutant(
        "refused-credentials-stay",
        breaks="a backup fails although its credentials were renewed",
        kill="pytest tests/unit/quiesce_core/repository/test_bucket_settings.py -k renewed",
        where="quiesce_core.repository.s3_connection:S3Connection._send",
        changes={"self._settings_cache.renew(settings)": "settings"},
    ),
    Mutant(
        "old-node-ignores-full",
        breaks="an incremental snapshot is reported as a full one",
        kill="pytest tests/unit/coordinator/backup/test_service.py -k old_nodes",
        where="coordinator.backup.runner:BackupRunner._upload_pages",
        changes={"request.full and not progress.full": "False"},
    ),
    Mutant(
        "a-new-address-is-unprotected",
        breaks="a cluster without its key makes plain backups at the new address of an encrypted repository",
        kill="pytest tests/unit/coordinator/repositories/test_known_repositories.py -k weaker",
        where="coordinator.repositories.known_repositories:KnownRepositories.get_expected_protection",
        changes={"any(repository.encrypted for repository in previous)": "False"},
    ),
    Mutant(
        "callers-choose-the-place",
        breaks="a caller makes the coordinator and the nodes write all records to a path of his choice",
        kill="pytest tests/unit/coordinator/schedule/test_policies.py -k policy_must_name",
        where="coordinator.repositories.access:resolve_repository",
        changes={"address in repositories.values()": "True"},
    ),
    Mutant(
        "missing-mount-becomes-a-repository",
        breaks="a backup creates an empty repository where a file system is not mounted, and all snapshots seem gone",
        kill="pytest tests/unit/coordinator/backup/test_service.py -k repository_that_is_gone",
        where="coordinator.backup.jobs:BackupJobManager._create_job",
        changes={"not was_used": "True"},
    ),
    Mutant(
        "every-proposal-is-an-entry",
        breaks="group commit: each write costs messages and an fsync of its own",
        kill="pytest tests/unit/nodes/raft/test_node.py -k proposals_are_batched",
        where="nodes.raft.node:RaftNode._should_batch_proposals",
        changes={"self._appended.get_last_index_in_term(self.status.term) > self._committed": "False"},
    ),
    Mutant(
        "single-writes-do-not-wait-for-each-other",
        breaks="group commit: with many clients, an entry holds only three of their writes",
        kill="pytest tests/unit/nodes/raft/test_cluster.py -k small_proposals_are",
        where="nodes.raft.consensus:Consensus._submit_and_await_outcomes",
        changes={"len(self._outcome_futures) > _BATCHING_THRESHOLD": "False"},
    ),
    Mutant(
        "few-writes-wait-for-many",
        breaks="after a moment with many clients, each write of a single one takes 10 ms longer",
        kill="pytest tests/unit/nodes/raft/test_cluster.py -k small_proposals_are",
        where="nodes.raft.consensus:Consensus._post_batched_proposals",
        changes={"len(proposals) == 1": "False"},
    ),
    Mutant(
        "entries-take-any-number-of-commands",
        breaks="group commit: two sessions of one entry get the same id",
        kill="pytest tests/unit/nodes/raft/test_node.py -k entries_are_limited",
        where="nodes.raft.node:pack_proposals",
        changes={"command_count += proposal.commands": "command_count += 1"},
    ),
    Mutant(
        "combined-writes-get-the-answers-of-others",
        breaks="combined calls: a client gets the record id of another write",
        kill="pytest tests/unit/nodes/service/test_batching.py -k small_writes",
        where="nodes.service.batching:BatchExecutor._execute_writes",
        changes={"zip(encoded_writes, outcomes, strict=True)": "zip(encoded_writes, reversed(outcomes), strict=True)"},
    ),
    Mutant(
        "cursors-outlive-their-engine",
        breaks="a failed restore removes a store that RocksDB still has open",
        kill="pytest tests/unit/nodes/offline/test_restored_state.py -k cannot_be_built",
        where="nodes.store.engine:Engine.close",
        changes={"cursor.close()": "pass"},
    ),
    Mutant(
        "combined-reads-have-no-barrier",
        breaks="linearizability: reads that share a call miss acknowledged writes",
        kill="pytest tests/unit/nodes/service/test_batching.py -k small_reads",
        where="nodes.service.batching:BatchExecutor._execute_gets",
        changes={"READ_CONSISTENCY_LINEARIZABLE": "READ_CONSISTENCY_STALE"},
    ),
    Mutant(
        "new-records-stamp-their-first-page-only",
        breaks="incremental snapshots: a large batch is missing in the next snapshot",
        kill="pytest tests/unit/nodes/state/test_plain_writes.py",
        where="nodes.state.writes:_WriteApplier.try_native_creates",
        changes={"(next_position - 1 >> PAGE_SHIFT) + 1": "(position >> PAGE_SHIFT) + 1"},
    ),
    Mutant(
        "proposals-wait-for-replaced-entries",
        breaks="liveness: after a transfer back to a former leader, its writes wait until they time out",
        kill="pytest tests/unit/nodes/raft/test_node.py -k another_leader_has_replaced",
        where="nodes.raft.node:AppendedProposals.get_last_index_in_term",
        changes={"self._entries[-1][1] == term": "True"},
    ),
    Mutant(
        "orphans-are-refused",
        breaks="exactly once: a proposal of a lost leadership is reported as without effect, and is applied later",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode._fail_orphaned_proposals",
        changes={
            "self._fail_proposals(self._appended.clear(), OutcomeUnknown(detail=detail))": """
self._effects.refuse_proposals(self._appended.clear())
"""
        },
    ),
    Mutant(
        "second-change-swallowed",
        breaks="a second change of the members becomes an empty entry, and its caller waits in vain",
        kill="pytest tests/unit/nodes/raft/test_membership.py -k one_of_two",
        where="nodes.raft.node:RaftNode.change_membership",
        changes={"status.role == NODE_ROLE_LEADER and status.changing": "False"},
    ),
    Mutant(
        "checkpoint-of-before-the-node",
        breaks="a node installs a state from before it was a member, which its Raft core refuses",
        kill="pytest tests/unit/nodes/raft/test_node.py",
        where="nodes.raft.node:RaftNode.install_checkpoint",
        changes={"self._installing or self.node_id not in snapshot_members(message)": "self._installing"},
    ),
    Mutant(
        "install-takes-the-state-back",
        breaks="durability: an old checkpoint replaces a newer state",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode.install_checkpoint",
        changes={"max(self._committed, self._applier.applied)": "0"},
    ),
    Mutant(
        "log-learns-of-a-checkpoint-before-the-store",
        breaks="durability: the log starts after a position that the store has not reached",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode.install_checkpoint",
        changes={
            "self._applier.install_checkpoint(directory, lambda: self._post(finish_installation))": """
self.core.restore(message)
self._applier.install_checkpoint(directory, lambda: self._post(finish_installation))
"""
        },
    ),
    Mutant(
        "read-before-its-index-is-applied",
        breaks="linearizability: a read is answered before its node has applied the leader's index",
        kill=_SIMULATION,
        where="nodes.raft.node:RaftNode._release_readers",
        changes={"self._barriers.pop_ready_readers(applied)": "self._barriers.pop_ready_readers(1 << 62)"},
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
        where="nodes.raft.consensus:Consensus.await_progress",
        changes={"await done.wait()": "pass"},
    ),
    # Members of the cluster.
    Mutant(
        "a-dead-voter-counts",
        breaks="a node that died a moment ago counts for the majority, and another one is removed",
        kill="pytest tests/scenarios/test_membership_failures.py -k degraded_cluster_and",
        where="nodes.service.members:ClusterMembers._retry_check",
        changes={
            "self._serving_control.get_member_progress_since(start_tick)": "self._serving_control.get_member_progress()"
        },
    ),
    Mutant(
        "a-slow-voter-counts-as-dead",
        breaks="a running node that the cluster needs is removed, because it has not answered yet",
        kill="pytest tests/unit/nodes/service/test_members.py",
        where="nodes.service.members:ClusterMembers._check_removal",
        changes={
            "is_last_attempt and not (change.remove in progress and progress[change.remove].active)": (
                "change.remove in progress"
            )
        },
    ),
    Mutant(
        "a-running-node-is-replaced",
        breaks="a node without data takes the place of a running node with the same address",
        kill="pytest tests/unit/nodes/service/test_members.py -k never_replaced",
        where="nodes.service.members:ClusterMembers._check_replacement",
        changes={"old_node.node_id in progress and progress[old_node.node_id].active": "False"},
    ),
    Mutant(
        "restarts-with-the-founders",
        breaks="a restarted node counts the initial members, not the current ones",
        kill="pytest tests/unit/nodes/raft/test_membership.py -k learner_does_not",
        where="nodes.raft.recovery:recover_raft_state",
        changes={"configured = to_raft_configuration(membership)": "pass"},
    ),
    Mutant(
        "joins-on-any-word",
        breaks="a node that lost its data joins again, because it believes a node that is not the leader",
        kill="pytest tests/unit/nodes/membership/test_join.py",
        where="nodes.membership.join:build_identity_if_added",
        changes={'any(member.HasField("match_index") for member in members.values())': "True"},
    ),
    Mutant(
        "removal-not-on-disk",
        breaks="a removed node starts again as if it were a member",
        kill="pytest tests/unit/nodes/membership/test_addresses.py",
        where="nodes.membership.addresses:AddressReconciler.record_removal",
        changes={"write_identity(self._directory, self._identity)": "pass"},
    ),
    Mutant(
        "removed-id-used-again",
        breaks="a new node gets the id of a removed one, and the other nodes take it for the old one",
        kill="pytest tests/unit/nodes/state/test_membership.py",
        where="nodes.state.membership:_remove_member",
        changes={"(*membership.removed, node_id)": "membership.removed"},
    ),
    Mutant(
        "removed-node-is-heard",
        breaks="messages of a removed node are accepted, and it never learns that it was removed",
        kill="pytest tests/unit/nodes/raft/test_membership.py -k node_removed_while",
        where="nodes.raft.peers:PeerService._check_caller",
        changes={"sender in self._peers.removed": "False"},
    ),
    # Connections between nodes.
    Mutant(
        "frames-that-arrive-together-are-lost",
        breaks="the internal port: if two messages arrive at the same time, the second one is dropped",
        kill="pytest tests/unit/nodes/raft/test_transport.py -k how_the_network_splits_them",
        where="nodes.raft.transport:FrameReader.read_frame",
        changes={"del self._buffer[:end]": "self._buffer.clear()"},
    ),
    Mutant(
        "hanging-node-is-waited-for",
        breaks="a leader waits for the answer of a follower that hangs, and sends no state to others",
        kill="pytest tests/unit/nodes/raft/test_transport.py -k call_to_hanging",
        where="nodes.raft.transport:PeerCall._read_response",
        changes={"asyncio.timeout(PEER_SILENCE_S)": "asyncio.timeout(None)"},
    ),
    Mutant(
        "strangers-push-out-nodes",
        breaks="silent connections to the internal port close those of the other nodes",
        kill="pytest tests/unit/nodes/raft/test_transport.py -k idle_connections_are",
        where="nodes.raft.transport:PeerServer._handle_connection",
        changes={
            "min(self._calls, key=lambda call_task: self._calls[call_task].last_frame_at)": "next(iter(self._calls))"
        },
    ),
    Mutant(
        "vote-without-a-store",
        breaks="a node gets its vote before it has a copy of the store, and commits wait for it",
        kill="pytest tests/unit/nodes/raft/test_membership.py",
        where="nodes.service.serving:check_learner_caught_up",
        changes={"not learner.match_index": "False"},
    ),
    # The store and the state machine.
    Mutant(
        "current-names-a-store-that-is-not-there",
        breaks="durability: after a crash, CURRENT names a store that was not moved into place yet",
        kill=_SIMULATION,
        where="nodes.store.store:Store.replace_with_checkpoint",
        changes={
            "files.move(directory, new_directory)": """
files.write_durably(self.directory / CURRENT_FILE, encode_current_file(new_directory.name))
files.move(directory, new_directory)
"""
        },
    ),
    Mutant(
        "manifest-not-looked-at",
        breaks="one wrong bit in RocksDB's MANIFEST makes a store lose the files of its last flush",
        kill="pytest tests/unit/nodes/store/test_rocksdb_files.py",
        where="nodes.store.engine:Engine.__init__",
        changes={"check_manifest(directory)": "pass"},
    ),
    Mutant(
        "log-is-compacted-before-the-store-is-durable",
        breaks="durability: after a loss of power, neither the log nor the store has the entries",
        kill=_SIMULATION,
        where="nodes.state.replicated_state:ReplicatedState.sync_applied_entries",
        changes={"self.store.engine.sync()": "pass"},
    ),
    Mutant(
        "applied-index-in-a-batch-of-its-own",
        breaks="exactly once: entries are applied twice after a crash between two batches",
        kill=_SIMULATION,
        where="nodes.state.working:WorkingState.flush",
        changes={
            "self.store.commit(self.pending.drain_to_batch(), state)": """
del self.pending.families[META][keys.APPLIED]
self.store.commit(self.pending.drain_to_batch(), state)
self.pending.families[META][keys.APPLIED] = keys.APPLIED_VALUE.pack(*state.applied, commands_done)
self.store.commit(self.pending.drain_to_batch(), state)
"""
        },
    ),
    Mutant(
        "index-entries-in-a-batch-of-their-own",
        breaks="indexes: after a crash between two batches, an index entry is missing for ever",
        kill=_SIMULATION,
        where="nodes.state.working:WorkingState.flush",
        changes={
            "self.store.commit(self.pending.drain_to_batch(), state)": """
from nodes.store.engine import INDEXES
entries, self.pending.families[INDEXES] = self.pending.families[INDEXES], {}
self.store.commit(self.pending.drain_to_batch(), state)
self.pending.families[INDEXES] = entries
self.store.commit(self.pending.drain_to_batch(), state)
"""
        },
    ),
    Mutant(
        "outcomes-are-forgotten-at-start",
        breaks="exactly once: after a restart, a write that is sent again is applied again",
        kill=_SIMULATION,
        where="nodes.state.sessions:Sessions._load_sessions",
        changes={
            "sessions[session_id].outcome_sizes[sequence] = len(value)": "pass",
            "self._outcome_count += 1": "pass",
        },
    ),
    Mutant(
        "sessions-of-a-checkpoint-are-forgotten",
        breaks="exactly once: after a state transfer, a write that is sent again is applied again",
        kill=_SIMULATION,
        where="nodes.state.replicated_state:ReplicatedState.install_checkpoint",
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
        where="nodes.state.sessions:Sessions.find_earlier_outcome",
        changes={"request.sequence in session.outcome_sizes": "False"},
    ),
    Mutant(
        "full-disk-takes-writes",
        breaks="a leader accepts writes until its disk has no free byte",
        kill="pytest tests/unit/nodes/service/test_free_space.py",
        where="nodes.service.free_space:FreeSpaceMonitor.admit_command",
        changes={"not watermark.accepts_write(size_bytes, may_use_reserve=may_use_reserve)": "watermark.free < 0"},
    ),
    Mutant(
        "drop-frees-nothing",
        breaks="the space of a dropped database stays in use",
        kill="pytest tests/unit/nodes/service/test_compactor.py",
        where="nodes.service.compactor:Compactor.reclaim_space",
        changes={"self._compact_dropped_ranges(engine)": "engine.flush()"},
    ),
    Mutant(
        "start-removes-live-tables",
        breaks="a node with a full disk removes tables that its store uses",
        kill="pytest tests/unit/nodes/service/test_compactor.py",
        where="nodes.service.ballast:_remove_unfinished_tables",
        changes={"path.name not in live_names": "path.stem not in live_names"},
    ),
    # Indexes that are built in steps.
    Mutant(
        "a-write-during-a-build-is-not-in-the-index",
        breaks="a lookup does not find a record that was written while its index was being built",
        kill="pytest tests/unit/nodes/state/test_index_builds.py",
        where="quiesce.indexing:is_updated_by_writes",
        changes={'index.maintained or (index.HasField("build") and not index.build.failure)': "index.maintained"},
    ),
    Mutant(
        "a-build-does-not-see-the-last-writes",
        breaks="a record that is written just before a step of a build is missing in the index",
        kill=_SIMULATION,
        where="nodes.state.commands:apply_command",
        changes={"kind in _DIRECT_STORE_COMMANDS": 'kind in _DIRECT_STORE_COMMANDS and kind != "build_index"'},
    ),
    Mutant(
        "a-write-trusts-the-entries-of-another-python",
        breaks="a unique index accepts a key again before it is rebuilt",
        kill=_REBUILDS,
        where="nodes.store.case_folding_repair:compute_index_corrections",
        changes={"repair.correct_key(key)": "pass"},
    ),
    Mutant(
        "a-rebuild-keeps-the-entries-of-deleted-records",
        breaks="an index names a record that does not exist",
        kill=_REBUILDS,
        where="nodes.state.rebuilds:_RebuildStep.remove_wrong_entries",
        changes={"repair.changes[key] = None": "pass"},
    ),
    Mutant(
        "a-build-overlooks-duplicate-keys",
        breaks="two records have the same key in a unique index",
        kill=_SIMULATION,
        where="nodes.store.index_entries:_select_missing_entries",
        changes={"(stored[key] or rid) != rid": "False"},
    ),
    Mutant(
        "a-later-duplicate-key-is-the-error",
        breaks="nodes of two versions answer the same schema change with different errors",
        kill="pytest tests/unit/nodes/state/test_index_builds.py -k refuses_a_schema_change",
        where="nodes.store.index_entries:_select_entries_to_write",
        changes={"stored[key] or rid": "rid"},
    ),
    Mutant(
        "a-build-skips-a-record-after-each-step",
        breaks="a lookup does not find a record that exists",
        kill=_SIMULATION,
        where="nodes.store.index_entries:compute_build_step",
        changes={
            "RECORD.pack(database, cluster_id, position)": "RECORD.pack(database, cluster_id, max(0, position - 1))"
        },
    ),
    Mutant(
        "a-failed-build-leaves-its-entries",
        breaks="an index that could not be built takes space for ever",
        kill="pytest tests/unit/nodes/state/test_index_builds.py",
        where="nodes.state.databases:fail_index_build",
        changes={
            "working.pending.deleted_ranges.append((INDEXES, *keys.get_index_range(schema.id, definition.id)))": "pass"
        },
    ),
    # Imports.
    Mutant(
        "dangling-ids-are-given-again",
        breaks="P10: a dangling link of an import points to a record that is created later",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="nodes.state.databases:_reserve_positions",
        changes={"max(next_position, position)": "next_position"},
    ),
    Mutant(
        "merged-cluster-takes-an-old-id",
        breaks="P10: an old dangling link points to a record that a merge brought",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="quiesce_core.schema.changes:_SchemaEditor.create_cluster",
        changes={"has_id and not is_id_used": "has_id"},
    ),
    Mutant(
        "used-number-takes-another-request",
        breaks="P12: a different request under a used sequence number gets the old answer and is never applied",
        kill="pytest tests/unit/nodes/state/test_sessions.py",
        where="nodes.state.sessions:Sessions.find_earlier_outcome",
        changes={"request.operations": "False"},
    ),
    Mutant(
        "newer-commands-are-ignored",
        breaks="P5: a node ignores what it does not know of a newer node's command, and its replica differs",
        kill="pytest tests/unit/nodes/state/test_commands.py",
        where="nodes.state.commands:decode_commands",
        changes={"problem is not None": "False"},
    ),
    Mutant(
        "fill-overwrites",
        breaks="P10: an import overwrites another record that has the same id",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="nodes.state.writes:_WriteApplier._find_existing_keys",
        changes={"stored_value != value": "False"},
    ),
    Mutant(
        "fill-takes-doubtful-bodies",
        breaks="P10: an import stores a body that is no document, and every later read of it fails",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="nodes.state.writes:parse_bulk_load",
        changes={"check_body(bodies[body_index], keys.format_rid(bulk_load.cluster, positions[body_index]))": "pass"},
    ),
    Mutant(
        "reserved-keys-unchecked",
        breaks="P12: a node stores a body with its own @rid",
        kill="pytest tests/unit/quiesce_core/schema/test_reserved_keys.py",
        where="quiesce_core.schema.bodies:validate_strictly_and_read_class",
        changes={"reserved_key_error(body)": "None"},
    ),
    Mutant(
        "dictionary-index-answers-queries",
        breaks="P18: an index hides records",
        kill="pytest tests/unit/quiesce/sql/test_values.py",
        where="quiesce.sql.planner:_plan_index_lookup",
        changes={'"DICTIONARY"': '"NOTHING"'},
    ),
    Mutant(
        "number-literal-loses-digits",
        breaks="P18: 1234567.89 is stored as 1234567.9",
        kill="pytest tests/unit/quiesce/sql/test_values.py",
        where="quiesce.sql.syntax_builder:_parse_float",
        changes={"float(single.format_shortest()) == double": "True"},
    ),
    Mutant(
        "boolean-is-a-list-position",
        breaks="P18: REMOVE deletes the wrong item",
        kill="pytest tests/unit/quiesce/sql/test_documents.py",
        where="quiesce.sql.documents:_is_list_position",
        changes={"get_type(key) in INTEGER_TYPES": "isinstance(key, int)"},
    ),
    Mutant(
        "text-default-is-computed",
        breaks="P18: the default en-US is not stored as written",
        kill="pytest tests/unit/quiesce/sql/test_documents.py",
        where="quiesce.sql.properties:PropertyConverter.compute_default",
        changes={"_parse_default": "lambda text, _: _parse_default_expression(text)"},
    ),
    Mutant(
        "failed-statement-stays-in-transaction",
        breaks="P1: a transaction commits the first batches of a statement that has failed",
        kill="pytest tests/unit/quiesce/sql/test_transactions.py",
        where="quiesce.sql.scripts:ScriptSession._stage_step",
        changes={"transaction.staged.savepoint()": "contextlib.nullcontext()"},
    ),
    Mutant(
        "transaction-commits-to-replaced-database",
        breaks="P1: a transaction overwrites the records of another database that has got the same name",
        kill="pytest tests/unit/quiesce/client/test_statements.py -k replaced",
        where="quiesce.client.statements:ClientDatabase.write_records",
        changes={"self._catalog.database.id": "0"},
    ),
    Mutant(
        "node-ignores-database-id",
        breaks="P1: a write is applied to a database that has replaced the one that the client has read",
        kill="pytest tests/unit/nodes/state/test_writes.py -k another_database",
        where="nodes.state.writes:apply_write_request",
        changes={"check_database_id(request, schema)": "None"},
    ),
    Mutant(
        "changed-record-is-not-matched-again",
        breaks="P18: DELETE VERTEX deletes a vertex that no longer matches",
        kill="pytest tests/unit/quiesce/sql/test_changes.py",
        where="quiesce.sql.changes:WriteExecutor._recheck_batch",
        changes={"record.rid not in matching_rids": "False"},
    ),
    Mutant(
        "temporary-id-below-its-level",
        breaks="P5: a write that an older node cannot apply gets into the log",
        kill="pytest tests/unit/nodes/test_levels.py",
        where="nodes.service.writes:WriteHandler.validate_and_encode",
        changes={"Command(level=TEMPORARY_IDS_LEVEL)": "Command()"},
    ),
    Mutant(
        "like-wildcard-matches-line-end",
        breaks="P18: LIKE finds records that OrientDB does not find",
        kill="pytest tests/unit/quiesce/sql/test_patterns.py",
        where="quiesce.sql.patterns:LikePattern.__init__",
        changes={"_LINE_TERMINATORS": '""'},
    ),
    Mutant(
        "export-copies-invalid-keys",
        breaks="P10: one record that an older version stored makes the export of its database unreadable",
        kill="pytest tests/unit/quiesce_core/schema/test_reserved_keys.py",
        where="quiesce_core.orientdb.export_text:format_record",
        changes={"remove_invalid_keys(body)": "body"},
    ),
    Mutant(
        "merge-ignores-class-of-records",
        breaks="P10: merged records of a file without schema are in no class, and in no index",
        kill="pytest tests/unit/quiesce_core/orientdb/test_merging.py",
        where="quiesce_core.orientdb.survey:survey_export_incrementally",
        changes={"_assign_unowned_clusters(survey, class_by_cluster)": "pass"},
    ),
    Mutant(
        "links-in-maps-stay",
        breaks="P10: if record ids change, links in maps keep the old ones",
        kill="pytest tests/unit/quiesce_core/orientdb/test_links.py",
        where="quiesce_core.orientdb.links:_infer_shape",
        changes={'"m" if {"x"} == set(shapes.values()) - {None} else format_map_shape(shapes)': '""'},
    ),
    Mutant(
        "an-interrupted-import-forgets-its-outcome",
        breaks="P10: after Ctrl-C during the last step, a complete merge is reported as undone, and then repeated",
        kill="pytest tests/unit/quiesce_tools/cli/test_orientdb.py -k interrupt",
        where="quiesce_core.orientdb.importer:_Importer._publish",
        changes={"await asyncio.wait([publishing])": "await publishing"},
    ),
    Mutant(
        "a-dry-run-always-succeeds",
        breaks="P12: a dry run succeeds, and then the import of the same file fails",
        kill="pytest tests/unit/quiesce_tools/cli/test_orientdb.py",
        where="quiesce_core.orientdb.import_report:build_import_report",
        changes={
            "faults.build_error(survey.path) if options.dry_run and not plan.skips_invalid_records else None": "None"
        },
    ),
    Mutant(
        "a-pipe-gets-a-second-start",
        breaks="P10: after a lost connection, a pipe gets the beginning of the export twice",
        kill="pytest tests/unit/quiesce_core/orientdb/test_exporter.py",
        where="quiesce_core.orientdb.export_file:ExportStream.restart",
        changes={"self.bytes_out": "False"},
    ),
    Mutant(
        "old-clusters-elect-at-once",
        breaks="a node that was restarted starts an election although a leader may exist",
        kill="pytest tests/unit/nodes/raft/test_node.py -k first_election",
        where="nodes.raft.node:RaftNode._should_start_first_election",
        changes={"not status.vote and status.last_index < status.first_index": "True"},
    ),
    # Snapshots.
    Mutant(
        "a-tie-is-published",
        breaks="P5: a snapshot is published although no majority of the replicas confirms it",
        kill="pytest tests/unit/coordinator/backup/test_verification.py",
        where="coordinator.backup.replicas:_find_majority_digest",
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
        where="nodes.worker.walk:CheckpointWalk._iter_pages",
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
        where="quiesce_core.repository.recovery_point:RecoveryPoint._check_segment",
        changes={"checksum != row.checksum": "False"},
    ),
    Mutant(
        "reads-are-not-planned",
        breaks="P7: the restore of an incremental snapshot needs a request for each page",
        kill="pytest tests/unit/quiesce_core/repository/test_recovery_point.py -k follow_the_packs",
        where="quiesce_core.repository.pack_reads:plan_reads",
        changes={"row.offset - reads[-1].end <= MAX_GAP_BYTES": "False"},
    ),
    Mutant(
        "snapshot-file-brings-policies",
        breaks="P14: a forged snapshot file creates policies in the restored cluster",
        kill="pytest tests/unit/quiesce_core/repository/test_snapshot_file.py -k forged",
        where="quiesce_core.repository.snapshot_file:_read_single_manifest",
        changes={"manifest.policies is not None": "False"},
    ),
    Mutant(
        "old-record-stays-in-the-checksum",
        breaks="P5: after an update, no snapshot matches the checksums",
        kill="pytest tests/unit/nodes/state/test_checksums.py",
        where="nodes.state.working:WriteSet.commit",
        changes={"self._previous": "{}"},
    ),
    Mutant(
        "dropped-cluster-keeps-its-checksum",
        breaks="P5: a record cluster without records has a checksum",
        kill="pytest tests/unit/nodes/state/test_checksums.py",
        where="nodes.state.databases:_migrate_data_to_schema",
        changes={"pending.put(META, keys.checksum_key(database_id, cluster), None)": "pass"},
    ),
    Mutant(
        "a-common-bug-stops-all-replicas",
        breaks="P4: a bug in all workers takes replicas out of service",
        kill="pytest tests/unit/coordinator/backup/test_verification.py",
        where="coordinator.backup.replicas:compare_replicas",
        changes={"result.mismatched and agreeing": "result.mismatched"},
    ),
    Mutant(
        "backup-moves-to-a-node-without-checkpoint",
        breaks="a backup wastes an attempt on a node that joined after its log position",
        kill="pytest tests/unit/coordinator/backup/test_verification.py",
        where="coordinator.backup.replicas:_find_exclusion_reason",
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
        where="nodes.store.index_entries:find_irregular_key_owners",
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
        where="nodes.worker.walk:CheckpointWalk._find_unchanged_segments",
        changes={"self._sample is not None and self._sample.is_page_selected(database.name, cluster, page)": "False"},
    ),
    Mutant(
        "segments-need-no-order",
        breaks="P12: a forged snapshot with records in the wrong order is reported as damage of the new node's store",
        kill="pytest tests/unit/nodes/offline/test_restore.py -k wrong_order",
        where="nodes.offline.restore:SnapshotLoad._decode_records",
        changes={"records[0][0] <= last_key": "False"},
    ),
    Mutant(
        "segments-have-no-limit",
        breaks="P13: a worker needs gigabytes of memory for a page with large records",
        kill="pytest tests/unit/nodes/store/test_store.py -k large_records",
        where="nodes.store.checkpoint_reader:SnapshotReader.iter_page_segments",
        changes={"SEGMENT_BYTES": "1 << 40"},
    ),
    Mutant(
        "page-stamp-of-a-deletion-is-forgotten",
        breaks="incremental snapshots: a page counts as unchanged after a record of it was deleted",
        kill=_SIMULATION,
        where="nodes.state.writes:_WriteApplier.delete_record",
        changes={"self._mark_page_changed(cluster, position)": "pass"},
    ),
    Mutant(
        "put-gives-an-old-version-again",
        breaks="a client that read a record before its class was dropped overwrites the recovered record",
        kill="pytest tests/unit/nodes/state/test_puts.py",
        where="nodes.state.writes:_WriteApplier.update_record",
        changes={"self._note_version(cluster, version + 1)": "pass"},
    ),
    Mutant(
        "combined-put-needs-no-right",
        breaks="a writer puts records back without the right to recover, in a combined call",
        kill="pytest tests/unit/nodes/service/test_batching.py",
        where="nodes.service.batching:BatchExecutor._is_small_write",
        changes={"has_put(request)": "False"},
    ),
    Mutant(
        "pages-of-a-fill-are-not-stamped",
        breaks="P1, P6: an incremental backup misses imported records",
        kill="pytest tests/unit/nodes/state/test_imports.py",
        where="nodes.state.writes:_WriteApplier.bulk_load_records",
        changes={"page << PAGE_SHIFT": "page"},
    ),
    Mutant(
        "a-backup-drains-hard",
        breaks="P2: a backup stops an UPDATE in the middle",
        kill="pytest tests/scenarios/test_backup_availability.py -k update_finishes",
        where="nodes.state.leases:grant_lease",
        changes={"request.soft": "False"},
    ),
    Mutant(
        "a-returning-node-refuses-reads",
        breaks="P2: reads fail while a replica returns to service after a backup",
        kill="pytest tests/unit/nodes/service/test_draining.py",
        where="nodes.service.serving:ServingGate.try_begin_read",
        changes={"not self.admits_reads": "not self.admits_reads or self.state is GateState.CATCHING_UP"},
    ),
    Mutant(
        "clients-do-not-watch-drains",
        breaks="P2: the library keeps sending calls to the drained replica",
        kill="pytest tests/scenarios/test_backup_availability.py -k no_new_call",
        where="quiesce.client.calls:Discovery._watch_drains",
        changes={"self.update_members(members)": "pass"},
    ),
    Mutant(
        "moves-without-a-fence",
        breaks="a coordinator that was taken over still moves the lease",
        kill="pytest tests/unit/nodes/state/test_leases.py",
        where="nodes.state.leases:renew_lease",
        changes={"check_fence(lease, request.fence)": "request.move_to or check_fence(lease, request.fence)"},
    ),
    Mutant(
        "starved-workers-stay",
        breaks="a backup on a busy machine takes for ever: its worker stays at idle priority",
        kill="pytest tests/unit/nodes/worker/test_priority.py",
        where="nodes.worker.process:WorkerProcess._read_line",
        changes={"await self._restart_at_higher_priority()": "pass"},
    ),
    Mutant(
        "workers-are-not-idle",
        breaks="P2: the workers of a backup take processor time from clients",
        kill="pytest tests/unit/nodes/worker/test_priority.py",
        where="nodes.worker.process:WorkerProcess.start",
        changes={"worker._spawn_process(idle=True)": "worker._spawn_process(idle=False)"},
    ),
    Mutant(
        "workers-do-not-yield",
        breaks="P2: clients notice a backup on a busy machine, because its workers use every free moment",
        kill="pytest tests/unit/nodes/worker/test_priority.py",
        where="nodes.worker.priority:YieldingThrottle._compute_pause_s",
        changes={"_PAUSE_FACTOR * wait_ns": "0 * wait_ns"},
    ),
    Mutant(
        "idle-nodes-seem-busy",
        breaks="the workers of a backup pause for each other, although there are no clients",
        kill="pytest tests/unit/nodes/worker/test_priority.py",
        where="nodes.worker.priority:NodeLoad.is_serving_clients",
        changes={"run_ns - self._run_ns > _SERVING_SHARE * elapsed_s * 1e9": "True"},
    ),
    Mutant(
        "threads-measure-a-node-at-the-same-time",
        breaks="P2: the upload of a backup does not pause for clients, because its threads disturb their measurements",
        kill="pytest tests/unit/nodes/worker/test_priority.py -k node_load_is",
        where="nodes.worker.priority:NodeLoad.is_serving_clients",
        changes={"self._lock": "contextlib.nullcontext()"},
    ),
    Mutant(
        "stopped-workers-have-successors",
        breaks="P3: a worker that was stopped while it was replaced goes on under a lease that has ended",
        kill="pytest tests/unit/nodes/worker/test_process.py -k worker_killed_during",
        where="nodes.worker.process:WorkerProcess._restart_at_higher_priority",
        changes={"self._kill_reason is None": "True", "self._kill_reason is not None": "False"},
    ),
    Mutant(
        "hot-pages-leave-the-cache",
        breaks="P2: a backup drops the cached pages that clients need",
        kill="pytest tests/unit/nodes/worker/test_page_cache.py",
        where="nodes.worker.priority:CheckpointCache.__init__",
        changes={"find_uncached_ranges(path)": "[(0, 0)]"},
    ),
    Mutant(
        "the-store-stops-for-a-checkpoint",
        breaks="P2: clients wait while a backup's checkpoint is flushed and synced",
        kill="pytest tests/unit/nodes/state/test_state.py -k not_synced",
        where="nodes.state.replicated_state:Checkpoints.create",
        changes={"store.create_checkpoint(directory, durable=False)": "store.create_checkpoint(directory)"},
    ),
    Mutant(
        "checkpoint-lacks-a-table",
        breaks="P1: RocksDB deletes a file before the checkpoint has a link to it",
        kill="pytest tests/unit/nodes/store/test_store.py -k rocksdb_deletes",
        where="nodes.store.engine:Engine._link_files",
        changes={"find_manifest(self.directory) == manifest and manifest.stat().st_size == manifest_bytes": "True"},
    ),
    Mutant(
        "checkpoint-of-before-a-power-failure",
        breaks="P1: a backup reads a checkpoint that a power failure may have destroyed",
        kill="pytest tests/unit/nodes/test_config.py -k checkpoint_requires_its",
        where="nodes.data_directory:DataDirectory.read_log_position",
        changes={
            'not content or (document := unseal_json(content)).pop("boot", "") != _read_boot_id()': """
not content or (document := unseal_json(content)).pop("boot", "") is None
"""
        },
    ),
    Mutant(
        "verification-starts-at-once",
        breaks="P2: the workers on all nodes start at the same moment",
        kill="pytest tests/unit/coordinator/backup/test_verification.py",
        where="coordinator.backup.cluster:ReplicaVerification.start_requests",
        changes={"STAGGER_S if pages > MANY_PAGES else 0.0": "0.0"},
    ),
    Mutant(
        "rate-without-fence",
        breaks="a coordinator that was taken over still sets the rate of the workers",
        kill="pytest tests/unit/nodes/worker/test_process.py",
        where="nodes.service.snapshots:WorkerRateControl.set_rate",
        changes={"self._lease() != lease_id": "(lease := self._lease()) is None or lease.epoch != lease_id.epoch"},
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
        where="coordinator.backup.pacing:RateController.observe",
        changes={"fresh_ratios and max(fresh_ratios) > 1": "fresh_ratios and max(fresh_ratios) > 1_000"},
    ),
    # The status page.
    Mutant(
        "page-offers-snapshots-of-another-history",
        breaks="the status page: it offers to restore a snapshot of another cluster",
        kill="pytest tests/unit/quiesce_tools/web/test_backups.py",
        where="quiesce_tools.web.backups:SnapshotInventory.select_by_history",
        changes={"lineage.includes(copy)": "True"},
    ),
    Mutant(
        "stopped-schedule-looks-good",
        breaks="the status page: a day on which no backup started is not marked as missed",
        kill="pytest tests/unit/quiesce_tools/web/test_headlines.py",
        where="quiesce_tools.web.headlines:build_calendar",
        changes={"day.date in missed": "False"},
    ),
    Mutant(
        "preview-of-retention-forgets-the-next-backup",
        breaks="the status page: it does not show a snapshot that the next backup replaces",
        kill="pytest tests/unit/coordinator/retention/test_retention.py",
        where="coordinator.retention.pruner:_plan_from_manifests",
        changes={"[*snapshots, upcoming] if upcoming else snapshots": "snapshots"},
    ),
    Mutant(
        "session-of-a-database-opens-the-status-page",
        breaks="the status page: a stolen cookie of one database shows the whole cluster",
        kill="pytest tests/unit/quiesce_tools/web/test_server.py -k own_session",
        where="quiesce_tools.web.server:WebServer._serve_status_request",
        changes={"session is not None and session.database": "False"},
    ),
    # Retention.
    Mutant(
        "writer-looks-before-it-announces-itself",
        breaks="retention: objects that a running backup will reuse are deleted",
        kill="pytest tests/unit/quiesce_core/repository -k 'directory and test_removal'",
        where="quiesce_core.repository.garbage:WriterLease.__init__",
        changes={
            "self._seen_list_number = read_newest_garbage_list(repository.objects).number": """
self.excluded_names = find_unreusable_objects(repository)
self._seen_list_number = read_newest_garbage_list(repository.objects).number + 1
""",
            "self.excluded_names = find_unreusable_objects(repository)": "pass",
        },
    ),
    Mutant(
        "publishes-what-is-being-swept",
        breaks="retention: a snapshot is published although one of its packs is about to be deleted",
        kill="pytest tests/unit/quiesce_core/repository/test_removal.py -k 'directory and race_of_long'",
        where="quiesce_core.repository.repository:find_unusable_object",
        changes={"name in unusable_names": "False"},
    ),
    Mutant(
        "sweeps-without-a-second-look",
        breaks="retention: garbage collection deletes objects that a new snapshot has started to use",
        kill="pytest tests/unit/quiesce_core/repository/test_removal.py -k directory",
        where="quiesce_core.repository.garbage:_sweep_objects",
        changes={"find_unreferenced(due_names, _list_referenced_objects(repository))": "due_names"},
    ),
    Mutant(
        "pins-what-is-being-removed",
        breaks="retention: a snapshot is pinned after its removal has checked the pins",
        kill="pytest tests/unit/quiesce_core/repository/test_removal.py -k 'directory and race_of_pin'",
        where="quiesce_core.repository.removal:pin_snapshot",
        changes={"markers.open_delete_intents(repository.objects).read_all(snapshot_id)": "()"},
    ),
    Mutant(
        "removes-the-last-two-at-once",
        breaks="retention: two removals at the same time leave a policy without a snapshot",
        kill="pytest tests/unit/quiesce_core/repository/test_removal.py -k 'directory and last_two'",
        where="quiesce_core.repository.removal:_read_removal_context",
        changes={"manifest.snapshot_id not in deleting_ids": "manifest.snapshot_id != snapshot_id"},
    ),
    Mutant(
        "manual-runs-replace-scheduled-snapshots",
        breaks="retention: a manual run after a mistake deletes the good snapshot of the day",
        kill="pytest tests/unit/coordinator/retention/test_retention.py -k 'a_manual_run or manual_runs_stay or "
        "manual_runs_change'",
        where="coordinator.retention.planning:_apply_rules",
        changes={"not snapshot.manual": "True"},
    ),
    Mutant(
        "retention-does-not-wait-for-copies",
        breaks="retention: a snapshot is deleted before it is copied to the second site",
        kill="pytest tests/unit/coordinator/retention/test_retention.py -k waits_for_a_copy",
        where="coordinator.retention.planning:_decide_snapshot",
        changes={"bool(targets)": "False"},
    ),
    Mutant(
        "force-needs-no-purge",
        breaks="rights: an operator deletes the last snapshot",
        kill="pytest tests/unit/coordinator/retention/test_purge.py -k last_snapshot",
        where="coordinator.snapshots.service:SnapshotsService.Delete",
        changes={"require_right(RIGHT_PURGE)": "pass"},
    ),
    Mutant(
        "packs-stay-for-a-few-pages",
        breaks="repositories: a pack stays for ever because of a few pages, so the repository grows to a multiple",
        kill="pytest tests/unit/nodes/worker/test_snapshot.py -k sparse_packs_are",
        where="nodes.worker.reuse:_find_sparse_packs",
        changes={"used_fraction >= SPARSE_FRACTION": "True"},
    ),
    Mutant(
        "new-snapshots-use-damaged-packs",
        breaks="repositories: after a check has found a damaged pack, new snapshots still rely on it",
        kill="pytest tests/unit/quiesce_core/repository/test_repair.py -k 'directory'",
        where="quiesce_core.repository.markers:find_unusable_objects",
        changes={"read_damaged_objects(objects)": "set()"},
    ),
    Mutant(
        "lost-snapshots-are-not-missed",
        breaks="repositories: a snapshot disappears, and the coordinator says nothing",
        kill="pytest tests/unit/coordinator/monitoring/test_missing_snapshots.py",
        where="coordinator.monitoring.missing_snapshots:update_inventory",
        changes={"sorted(missing_ids)": "()"},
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
        kill="pytest tests/unit/coordinator/monitoring/test_missing_snapshots.py",
        where="quiesce_core.repository.removal:remove_snapshot",
        changes={"markers.open_tombstones(repository.objects).add(snapshot_id, marker)": "pass"},
    ),
    Mutant(
        "uploads-wait-in-memory",
        breaks="backups: if the repository is slow, the worker keeps the whole store in memory",
        kill="pytest tests/unit/nodes/worker/test_snapshot.py -k slow_repository",
        where="nodes.worker.snapshot:PackUploader._submit_pack",
        changes={"self._digests[-2].result()": "pass"},
    ),
    Mutant(
        "plain-repositories-get-users",
        breaks="security: hashes of passwords are stored without encryption",
        kill="pytest tests/unit/nodes/offline/test_restored_users.py -k plain_repository",
        where="quiesce_core.repository.users:put_user_table",
        changes={"not repository.encrypted": "False"},
    ),
    Mutant(
        "plain-copies-get-users",
        breaks="security: a plain copy has the hashes of passwords",
        kill="pytest tests/unit/nodes/offline/test_restored_users.py -k encrypted_copy",
        where="quiesce_core.repository.copying:copy_snapshot",
        changes={"target.adapt_manifest(manifest)": "manifest"},
    ),
    Mutant(
        "drills-load-users",
        breaks="security: the temporary cluster of a drill accepts production's tokens",
        kill="pytest tests/unit/nodes/offline/test_restored_users.py -k only_on_request",
        where="nodes.offline.restore:load_store",
        changes={"snapshot_accounts if with_users else []": "snapshot_accounts"},
    ),
    Mutant(
        "staging-nodes-need-the-option-again",
        breaks="security: a staging cluster trusts production's certificates",
        kill="pytest tests/unit/nodes/offline/test_restored_users.py -k must_not_trust",
        where="coordinator.restore:plan_restore",
        changes={"any(status.staging for status in statuses)": "False"},
    ),
    Mutant(
        "copies-have-no-rate-limit",
        breaks="repositories: a copy to a second site takes the whole line",
        kill="pytest tests/unit/quiesce_core/repository/test_maintenance.py -k 'directory and transfers_only'",
        where="quiesce_core.repository.copying:_copy_objects",
        changes={"throttle.consume(pack.size)": "pass"},
    ),
    Mutant(
        "an-interrupted-rotation-hides-snapshots",
        breaks="encryption: after an interrupted rotation, the old master key is used, and new snapshots seem damaged",
        kill="pytest tests/unit/quiesce_core/repository/test_encryption.py -k replayed_key_slots",
        where="quiesce_core.repository.keys:open_key_slots",
        changes={"len(slots[name].master_keys)": "-len(slots[name].master_keys)"},
    ),
    # Locks of objects in buckets.
    Mutant(
        "shared-packs-keep-their-old-locks",
        breaks="immutable backups: the packs that a new snapshot shares with an old one can be deleted too early",
        kill="pytest tests/unit/quiesce_core/repository/test_locks.py -k extends",
        where="quiesce_core.repository.repository:_find_packs_locked_by_base",
        changes={"compute_lock_end_ms(base.ended_ms, locking.days) < until_ms": "False"},
    ),
    Mutant(
        "the-past-shows-the-attack",
        breaks="immutable backups: after an attack, no snapshot can be restored as of an earlier time",
        kill="pytest tests/unit/quiesce_core/repository/test_locks.py -k attack",
        where="quiesce_core.repository.versions:BucketVersions.list_objects_as_of",
        changes={"modified > as_of": "False"},
    ),
    # Confirmations.
    Mutant(
        "script-stops-halfway-to-ask",
        breaks="a script without --yes executes statements before it is refused",
        kill="pytest tests/unit/quiesce_tools/cli/console/test_confirmation.py",
        where="quiesce_tools.cli.console.interpreter:run_script",
        changes={"output.confirm_loss(lambda: describe_script_loss(pieces))": "pass"},
    ),
    # A client whose write got no answer, and a coordinator that was stopped.
    Mutant(
        "reads-do-not-wait-for-an-open-write",
        breaks="after a lost answer, a read does not show the write, and the write is applied later",
        kill="pytest tests/unit/quiesce/client/test_client.py -k read_after_unknown",
        where="quiesce.client.writes:SessionWriter.wait_until_settled",
        changes={"self._abandoned_writes": "()"},
    ),
    Mutant(
        "a-lost-change-is-applied-again",
        breaks="after a lost answer, `client.change` applies the function to its own result",
        kill="pytest tests/unit/quiesce/client/test_record_change.py -k may_be_applied",
        where="quiesce.client.record_change:RecordChange.read_document",
        changes={"record.version != self._base_record.version": "False"},
    ),
    Mutant(
        "wrong-argument-has-no-name",
        breaks="bad input: a wrong number is refused with protobuf's TypeError, which does not name the argument",
        kill="pytest tests/unit/quiesce/records/test_arguments.py -k names_the_argument",
        where="quiesce.records.arguments:build_message",
        changes={"_check_field(message_class, name, value)": "pass"},
    ),
    # Queries: all reads see one state, and nothing stays open after them.
    Mutant(
        "reads-of-a-query-do-not-name-its-view",
        breaks="one state: a query adds amounts from before and after a transfer",
        kill="pytest tests/unit/quiesce/client/test_query_isolation.py",
        where="quiesce.client.statements:NodeView._prepare_read",
        changes={"request.view = self._id": "pass"},
    ),
    Mutant(
        "node-reads-the-newest-state-for-lookups",
        breaks="one state: the records behind an index are newer than the other rows",
        kill="pytest tests/unit/quiesce/client/test_query_isolation.py",
        where="nodes.service.views:OpenViews.acquire_view",
        changes={"not request.view": "not request.view or isinstance(request, record_pb2.LookupRequest)"},
    ),
    Mutant(
        "query-starts-again-after-its-first-rows",
        breaks="one state: after a failure, rows are delivered twice, the second time from a later state",
        kill="pytest tests/unit/quiesce/client/test_statements.py -k query_raises_node",
        where="quiesce.sql.execution:_run_select_with_retries",
        changes={"delivered = True": "pass"},
    ),
    Mutant(
        "view-stays-open-after-its-call",
        breaks="a node keeps the state of every query that has ended, and its disk fills",
        kill="pytest tests/unit/nodes/service/test_views.py -k with_the_call",
        where="nodes.service.views:OpenViews.keep_view_open",
        changes={"shared_view.close()": "pass"},
    ),
    Mutant(
        "deadlines-run-while-the-coordinator-is-stopped",
        breaks="a coordinator that was stopped for longer than the lease fails its job",
        kill="pytest tests/unit/coordinator/backup/test_job.py -k suspended_coordinator_checks",
        where="coordinator.backup.machine:_handle_tick",
        changes={"SUSPENSION_THRESHOLD_MS": "now + 1"},
    ),
    Mutant(
        "drill-ignores-the-content-id",
        breaks="P8: a restore drill verifies a snapshot whose restored records differ",
        kill="pytest tests/unit/coordinator/drills/test_steps.py -k mismatch_is_recorded",
        where="coordinator.drills.drill:find_check_mismatch",
        changes={"check_result.content_id != content_id": "False"},
    ),
    Mutant(
        "drill-leaves-its-node",
        breaks="the temporary node of a restore drill runs on after the drill has ended",
        kill="pytest tests/unit/coordinator/drills/test_steps.py -k cleans_up",
        where="coordinator.drills.drill:RunningDrill.run",
        changes={"self._remove_temporary_cluster()": "asyncio.sleep(0)"},
    ),
    Mutant(
        "interrupted-drill-is-a-failure",
        breaks="a coordinator that is restarted during a restore drill raises an alarm for the policy",
        kill="pytest tests/unit/coordinator/drills/test_drills.py -k drill_of_crashed",
        where="coordinator.schedule.scheduler:Scheduler._record_drill_end",
        changes={"drill.outcome is DrillOutcome.INTERRUPTED": "False"},
    ),
    # Clients in other languages.
    Mutant(
        "responses-are-unlimited",
        breaks="a client with gRPC's default settings gets messages that it cannot receive",
        kill="pytest tests/unit/test_contract.py -k no_handler",
        where="quiesce_core.server.admission:_check_response_size",
        changes={"size > max_bytes": "False"},
    ),
    # The audit log.
    Mutant(
        "entries-are-not-chained",
        breaks="the audit log: nobody finds out that an entry was changed",
        kill="pytest tests/unit/nodes/state/test_audit.py -k changed_entry",
        where="quiesce.audit:check_chain",
        changes={"expected_hash and entry.previous_hash != expected_hash": "False"},
    ),
    Mutant(
        "a-repeated-request-is-recorded-twice",
        breaks="the audit log: after a change of the leader, a call is there twice",
        kill="pytest tests/unit/nodes/state/test_audit.py -k repeated",
        where="nodes.state.audit:append_entries",
        changes={"request.id in working.state.audit.requests": "False"},
    ),
    # Users.
    Mutant(
        "an-old-password-gets-a-new-token",
        breaks="an intruder who logs in while the password is changed has a token for a week",
        kill="pytest tests/unit/nodes/service/test_users.py -k old_password",
        where="nodes.service.users:_check_password_unchanged",
        changes={"verified_account is not None": "False"},
    ),
    Mutant(
        "sessions-have-no-owner",
        breaks="a user of one database reads the outcomes of all writes, and makes writes of others fail",
        kill="pytest tests/unit/nodes/service/test_users.py -k belongs_to",
        where="nodes.service.requests:ViewProvider.check_session_owner",
        changes={"caller is None": "True"},
    ),
    Mutant(
        "every-certificate-of-the-authority-is-a-daemon",
        breaks="each server of a company whose authority issues the certificates may read and delete everything",
        kill="pytest tests/unit/quiesce_core/server/test_access.py -k certificate_without_daemon",
        where="quiesce_core.server.signed_tokens:verify_token",
        changes={"DNS_NAME not in get_dns_names(certificate)": "False"},
    ),
    Mutant(
        "streams-outlive-their-tokens",
        breaks="an export with a leaked token continues after the token is revoked",
        kill="pytest tests/unit/quiesce_core/server/test_admission.py -k loses_the_right",
        where="quiesce_core.server.access:UserStream.reauthorize",
        changes={"self._abort_stream(error)": "pass"},
    ),
    Mutant(
        "a-refused-settling-request-is-the-outcome",
        breaks="a write is applied, and the client says that nothing was changed, because its token has expired since",
        kill="pytest tests/unit/quiesce/client/test_not_applied.py -k batched_writes_with",
        where="quiesce.client.writes:SessionWriter._settle_write",
        changes={"_is_stored_outcome(error)": "not error.retryable"},
    ),
    Mutant(
        "a-token-is-sent-in-plain-text",
        breaks="anyone who can read the traffic gets the token or the password",
        kill="pytest tests/unit/quiesce/client/test_credentials.py -k secret",
        where="quiesce.rpc.credentials:require_tls",
        changes={'not credentials["ca"]': "False"},
    ),
    Mutant(
        "a-reported-address-is-not-checked",
        breaks="a client of this machine follows its node to another machine, in plain text",
        kill="pytest tests/unit/quiesce/client/test_credentials.py -k reported",
        where="quiesce.rpc.channel:open_channel",
        changes={"check_connection_allowed(address, credentials)": "pass"},
    ),
    Mutant(
        "a-default-token-goes-to-any-cluster",
        breaks="one cluster gets the token for another cluster",
        kill="pytest tests/unit/quiesce/client/test_credentials.py -k another_authority",
        where="quiesce.rpc.credentials:resolve_credentials",
        changes={'read_file(Path(defaults["ca"])) == read_file(Path(ca))': "True"},
    ),
    # Names, ids and histories.
    Mutant(
        "initial-members-do-not-compare-ids",
        breaks="the members of a new cluster get different ids",
        kill="pytest tests/unit/nodes/membership/test_bootstrap.py",
        where="nodes.membership.bootstrap:Bootstrap.missing_members",
        changes={"self._reported_ids.get(node) != self._cluster_id": "node not in self._reported_ids"},
    ),
    Mutant(
        "an-earlier-installation-gets-the-new-id",
        breaks="a directory of an earlier installation takes part in the new cluster",
        kill="pytest tests/unit/nodes/membership/test_bootstrap.py -k earlier_installation",
        where="nodes.membership.bootstrap:Bootstrap.process_response",
        changes={"member in self._record.answered and was_reported": "member in self._record.answered"},
    ),
    Mutant(
        "backups-ignore-other-histories",
        breaks="an empty cluster backs up in the place of the lost one",
        kill="pytest tests/unit/coordinator/backup/test_lineage.py -k refused_job",
        where="coordinator.backup.runner:BackupRunner._execute_effect",
        changes={"await self._histories.check_history_conflicts(repository)": "pass"},
    ),
    Mutant(
        "a-log-that-was-set-back-is-trusted-later",
        breaks="retention deletes the snapshots with the writes that a cluster has lost",
        kill="pytest tests/unit/coordinator/backup/test_lineage.py -k conflicting_snapshots_block",
        where="coordinator.backup.lineage:OwnLog.lacks_snapshot",
        changes={"job_id not in self.job_ids": "False"},
    ),
    Mutant(
        "latest-crosses-a-fork",
        breaks="`latest` restores a copy although the original cluster has continued",
        kill="pytest tests/unit/quiesce_core/snapshot/test_history.py",
        where="quiesce_core.snapshot.history:Lineage.includes",
        changes={"manifest.log_position.index <= ancestor.index": "True"},
    ),
    # The command.
    Mutant(
        "a-context-accepts-any-cluster",
        breaks="a command changes another cluster than the user means, for example a restored one",
        kill="pytest tests/unit/quiesce_tools/cli/test_contexts.py -k is_not_changed",
        where="quiesce_tools.cli.options:check_context_cluster_id",
        changes={"actual_id != context.cluster_id": "False"},
    ),
    Mutant(
        "the-environment-overrides-the-named-context",
        breaks="`--context test` changes the cluster of QUIESCE_CLUSTER",
        kill="pytest tests/unit/quiesce_tools/cli/test_contexts.py -k address_precedence_is",
        where="quiesce_tools.cli.options:resolve_addresses",
        changes={"not context_name": "True"},
    ),
    Mutant(
        "a-restore-stands-at-100-percent",
        breaks="a restore does not say that it builds and checks indexes, which takes longer than reading the pages",
        kill="pytest tests/unit/quiesce_tools/cli/test_formatting.py -k restore_progress_shows",
        where="quiesce_tools.cli.formatting:show_restore_progress",
        changes={"progress.step": "None"},
    ),
    Mutant(
        "foreign-pages-may-send-requests",
        breaks="a page of any web site can drop a class through the browser of a user",
        kill="pytest tests/unit/quiesce_tools/web/test_server.py -k cross_origin_requests",
        where="quiesce_tools.web.server:_check_origin",
        changes={'origin.partition("://")[2] == host': "True"},
    ),
    Mutant(
        "clients-keep-a-replaced-authority",
        breaks="after the certificate authority was replaced, running clients cannot connect to a node again",
        kill="pytest tests/unit/quiesce_core/server/test_certificates.py -k changed_certificate_files",
        where="quiesce.client.connections:ConnectionPool.get_connection",
        changes={"self._by_address = {}": "pass"},
    ),
    # Rolling upgrades.
    Mutant(
        "level-rises-without-a-member",
        breaks="upgrades: the level rises while a node is down, which then cannot return to its version",
        kill="pytest tests/unit/nodes/test_levels.py",
        where="nodes.levels:compute_next_level",
        changes={
            "not supported_levels.keys() >= set(member_ids)": "False",
            "min(supported_levels[node] for node in member_ids)": (
                "min(supported_levels.get(node, 9) for node in member_ids)"
            ),
        },
    ),
    Mutant(
        "older-node-starts-in-a-newer-cluster",
        breaks="upgrades: a node takes part although it cannot apply what the log may contain",
        kill="pytest tests/unit/nodes/test_levels.py",
        where="nodes.levels:check_level_supported",
        changes={"cluster_level.level > LEVEL": "False"},
    ),
    Mutant(
        "commands-above-the-level-are-proposed",
        breaks="upgrades: a new leader stops the older nodes",
        kill="pytest tests/unit/nodes/test_levels.py",
        where="nodes.service.requests:Proposer.propose",
        changes={"self.check_level(proposed)": "pass"},
    ),
    Mutant(
        "a-node-does-not-notice-an-upgrade",
        breaks="upgrades: backups of a node that was not restarted fail, and no message says why",
        kill="pytest tests/unit/nodes/service/test_service.py -k failed_worker_error",
        where="nodes.worker.process:WorkerProcess.iter_reports",
        changes={"installed_version != __version__": "False"},
    ),
    Mutant(
        "tokens-of-the-web-are-never-revoked",
        breaks="the token of a log-in works for a week after the user has logged out",
        kill="pytest tests/unit/quiesce_tools/web/test_server.py -k token_is_revoked",
        where="quiesce_tools.web.sessions:WebSessions._release_client",
        changes={"_log_out(client) if revoke else client.close()": "client.close()"},
    ),
    Mutant(
        "sql-over-grpc-needs-no-token",
        breaks="a stranger queries all databases with the token of `quiesce web`",
        kill="pytest tests/unit/quiesce_tools/web/test_query.py -k without_a_token",
        where="quiesce_tools.web.query:QueryService._admit_call",
        changes={"not token": "False"},
    ),
    Mutant(
        "a-resumed-policy-looks-healthy",
        breaks="a pause or a new schedule hides that the newest snapshot is too old",
        kill="pytest tests/unit/coordinator/health/test_rules.py -k only_a_snapshot",
        where="coordinator.health.rules:_check_backups",
        changes={"backups.last_success_ms or backups.since_ms": "max(backups.last_success_ms, backups.since_ms)"},
    ),
    Mutant(
        "an-unknown-state-is-healthy",
        breaks="a coordinator that cannot read the policies reports no condition",
        kill="pytest tests/unit/coordinator/health/test_rules.py -k unread_state",
        where="coordinator.health.rules:_check_coordinators",
        changes={"state.read_error is not None and state.has_leader": "False"},
    ),
    Mutant(
        "a-certificate-outlasts-its-authority",
        breaks="a renewed certificate stops working long before its printed end",
        kill="pytest tests/unit/quiesce_core/server/test_certificates.py -k never_outlasts",
        where="quiesce_core.server.certificates:issue_certificate",
        changes={"min(timedelta(days=days), issuer.not_valid_after_utc - now)": "timedelta(days=days)"},
    ),
    Mutant(
        "a-slow-answer-is-a-wrong-clock",
        breaks="healthy clocks are reported as wrong if the network is slow",
        kill="pytest tests/unit/coordinator/health/test_rules.py -k slow_response_is",
        where="coordinator.health.rules:_check_clocks",
        changes={"abs(ahead_ms) - error_ms": "abs(ahead_ms)"},
    ),
    Mutant(
        "a-support-bundle-has-what-the-logs-have",
        breaks="a user sends tokens and keys to strangers",
        kill="pytest tests/scenarios/test_security.py -k support_bundle",
        where="quiesce_tools.cli.commands.support_bundle:redact_secrets",
        changes={"pattern.sub(replacement, text)": "text"},
    ),
    Mutant(
        "errors-in-combined-calls-are-not-counted",
        breaks="the metrics show no errors of small requests, which are most of them",
        kill="pytest tests/unit/nodes/service/test_batching.py -k as_soon_as",
        where="nodes.service.batching:BatchExecutor._record_metrics",
        changes={'part.HasField("error")': "False"},
    ),
    Mutant(
        "a-log-in-page-accepts-reports",
        breaks="reports of failed backups go to a page that answers every request, and nobody learns of them",
        kill="pytest tests/unit/coordinator/monitoring/test_webhook.py -k accepted",
        where="quiesce_core.daemon.http_client:_send_request",
        changes={"urllib.request.build_opener(_NoRedirect)": "urllib.request.build_opener()"},
    ),
    Mutant(
        "an-old-snapshot-repeats-its-heartbeat",
        breaks="the heartbeat continues while a cluster that accepts no writes makes no backups",
        kill="pytest tests/unit/coordinator/monitoring/test_heartbeats.py -k one_heartbeat",
        where="coordinator.monitoring.heartbeats:Heartbeats.report_snapshot",
        changes={"self._last_snapshot_ids[policy_name] = snapshot_id": "pass"},
    ),
    Mutant(
        "an-interval-needs-no-time-zone",
        breaks="a policy with a mistyped time zone is accepted, and never makes a backup",
        kill="pytest tests/unit/coordinator/schedule/test_policies.py -k 'invalid_policies_are or a_run_that'",
        where="coordinator.schedule.policies:ScheduleSpec.__post_init__",
        changes={"check_zone(self.zone)": "pass"},
    ),
    Mutant(
        "only-the-first-failure-is-reported",
        breaks="the webhook is silent about the second night without a backup",
        kill="pytest tests/unit/coordinator/monitoring/test_webhook.py -k daily",
        where="coordinator.monitoring.alerts:AlertTracker.find_due_alerts",
        changes={"abs(now.unix_ms - alert.sent_ms) >= REPEAT_MS": "False"},
    ),
    Mutant(
        "staging-reads-production-snapshots",
        breaks="a reader of a staging cluster can read the snapshots of production",
        kill="pytest tests/unit/coordinator/snapshots/test_records.py -k another_cluster",
        where="coordinator.snapshots.records:is_own_snapshot",
        changes={"has_own_name and lineage.includes(manifest)": "lineage.includes(manifest)"},
    ),
    Mutant(
        "diff-counts-rewritten-records",
        breaks="a record with the same fields in another order counts as changed",
        kill="pytest tests/unit/quiesce_core/recovery/test_diff.py",
        where="quiesce_core.recovery.diff:_has_other_content",
        changes={"any(_diff_fields(before, after))": "True"},
    ),
    Mutant(
        "unknown-counts-as-resolved",
        breaks="a coordinator that loses its cluster reports the end of all alerts",
        kill="pytest tests/unit/coordinator/monitoring/test_webhook.py -k is_not_resolved",
        where="coordinator.monitoring.alerts:AlertTracker._find_resolved_alerts",
        changes={"kind in BLINDING_KINDS": "False"},
    ),
    Mutant(
        "an-ended-alert-stays-in-the-log",
        breaks="after a restart at the wrong moment, the webhook is silent when a condition returns",
        kill="pytest tests/unit/coordinator/monitoring/test_webhook.py -k death_after",
        where="coordinator.monitoring.webhook:Webhook._sync_logs",
        changes={"alert.condition.key not in ended_keys": "True"},
    ),
    Mutant(
        "coordinators-ignore-each-other",
        breaks="each coordinator reports each condition",
        kill="pytest tests/unit/coordinator/monitoring/test_webhook.py -k reported_once",
        where="coordinator.monitoring.webhook:Webhook.report_conditions",
        changes={"self._peer_alerts": "()"},
    ),
)
