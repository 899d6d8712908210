"""Deliberate bugs against durability and the promises. `Mutant` says how to describe one."""

from tests.robustness.mutants.mutant import Mutant

_SIMULATION = "tests.robustness simulation --seed 1 --count 200 --max-failures 1"
_POWER_CUTS = "pytest tests/robustness/power_cuts"
_SYNC_AUDIT = f"{_POWER_CUTS}/test_commands.py::test_everything_is_synced"
_STALE_CACHE = "pytest tests/integration/coordinator/test_system_cache.py"
_TABLE_READER = "pytest tests/integration/nodes/worker/test_table_reader.py"

MUTANTS = (
    # Durability: an acknowledged write survives, is applied once, and is seen by later reads.
    Mutant(
        "append-is-not-synced",
        breaks="acknowledged entries are in the page cache only",
        kill=_SIMULATION,
        where="quiesce_node.raft.log:DurableLog._write_record",
        changes={"self._disk.sync(self._descriptor, active.path)": "pass"},
    ),
    Mutant(
        "deleted-log-is-acknowledged",
        breaks="a node acknowledges entries that a restart would not find",
        kill="pytest tests/unit/nodes/raft/test_log.py -k restart_would_not_find",
        where="quiesce_node.raft.log:DurableLog._write_record",
        changes={"self.is_deleted()": "False"},
    ),
    Mutant(
        "segments-go-without-a-new-base",
        breaks="after a crash, the first entries of the log are missing",
        kill=_SIMULATION,
        where="quiesce_node.raft.log:DurableLog.compact",
        changes={"self._write_state()": "pass"},
    ),
    Mutant(
        "restart-skips-uncommitted-segments",
        breaks="a node votes although entries that it has acknowledged are damaged",
        kill="pytest tests/unit/nodes/raft/test_log.py",
        where="quiesce_node.raft.startup:_read_last_segments",
        changes={"summary.last_index <= committed_index": "True"},
    ),
    Mutant(
        "replaced-entries-stay-readable",
        breaks="an entry that a later leader has replaced is read from an old segment",
        kill="pytest tests/unit/nodes/raft/test_log.py",
        where="quiesce_node.raft.log:DurableLog._start_new_segment",
        changes={"earlier.last_index = kept_index": "pass"},
    ),
    Mutant(
        "repair-store-with-a-gap-opens",
        breaks="a store that has lost one of its WALs serves wrong records",
        kill="pytest tests/unit/nodes/store/test_write_stamps.py",
        where="quiesce_node.store.write_stamps:find_last_write_number",
        changes={"len(rows) != 2": "False", "rows[1]": "rows[-1]"},
    ),
    Mutant(
        "repair-store-with-mixed-families-opens",
        breaks="a store with a shortened MANIFEST serves wrong records",
        kill="pytest tests/unit/nodes/store/test_write_stamps.py",
        where="quiesce_node.store.write_stamps:find_last_write_number",
        changes={"len(set(write_numbers.values())) > 1": "False"},
    ),
    Mutant(
        "repair-from-unverified-peers",
        breaks="a repair copies the hidden damage of the leader",
        kill="pytest tests/unit/nodes/test_repair.py",
        where="quiesce_node.repair.comparison:ReplicaReports.find_repair_sources",
        changes={"self._list_voters(ReplicaReport.HEALTH_VERIFIED)": "self._list_voters(*_HEALTHY)"},
    ),
    Mutant(
        "copy-is-a-witness",
        breaks="a wrong store and its copy overwrite the only correct replica",
        kill="pytest tests/unit/nodes/test_witnesses.py -k descendants",
        where="quiesce_core.snapshot.witnesses:count_witnesses",
        changes={"not group & origins": "True"},
    ),
    Mutant(
        "repairing-node-campaigns",
        breaks="a node without a store becomes the leader",
        kill=_SIMULATION,
        where="quiesce_node.raft.node:RaftNode.__init__",
        changes={"core.forbid_campaigns()": "pass"},
    ),
    Mutant(
        "repaired-log-drops-unapplied-entries",
        breaks="the rewrite of a damaged log loses acknowledged entries",
        kill=_SIMULATION,
        where="quiesce_node.raft.startup:rewrite_log",
        changes={"min(durable_index, status.applied)": "status.last_index"},
    ),
    Mutant(
        "cut-log-votes-at-once",
        breaks="a node that has lost the end of its log elects a leader without an acknowledged write",
        kill="pytest tests/e2e/cluster/test_self_repair.py -k cut_log",
        where="quiesce_node.raft.lost_entries:LostEntryGuard.__init__",
        changes={"log.is_tail_lost()": "False"},
    ),
    Mutant(
        "barrier-ignores-the-term",
        breaks="an old leader answers a linearizable read from a history that the cluster has lost",
        kill="pytest tests/integration/nodes/raft/test_read_barriers.py -k term",
        where="quiesce_node.raft.read_barriers:ReadBarriers.pop_ready_readers",
        changes={"self.ready[0][1] <= applied_term": "True"},
    ),
    Mutant(
        "read-index-context-is-reused",
        breaks="late heartbeat responses let a deposed leader answer a linearizable read with old data",
        kill=_SIMULATION,
        where="quiesce_node.raft.read_barriers:ReadBarriers._add_stamp",
        changes={"next(self._stamps)": "0"},
    ),
    Mutant(
        "state-transfer-overwrites-lost-writes",
        breaks="a state transfer replaces the last copy of acknowledged writes, and nobody learns of their loss",
        kill="pytest tests/e2e/cluster/test_cut_log.py -k overwrite",
        where="quiesce_node.raft.checkpoint_receiver:CheckpointReceiver.accept_offer",
        changes={"not await self._check_history(offer.history)": "False"},
    ),
    Mutant(
        "torn-tail-is-kept",
        breaks="records after a torn record cannot be read",
        kill=_SIMULATION,
        where="quiesce_node.raft.startup:recover_log",
        changes={"disk.truncate(path, length)": "pass"},
    ),
    Mutant(
        "recovery-trusts-the-page-cache",
        breaks="a killed process left a record unsynced, and the next process relies on it",
        kill=_SIMULATION,
        where="quiesce_node.raft.startup:recover_log",
        changes={"log.sync()": "pass"},
    ),
    Mutant(
        "acknowledges-before-the-fsync",
        breaks="a node sends an acknowledgement or a vote before it is on the disk",
        kill=_SIMULATION,
        where="quiesce_node.raft.node:RaftNode._handle_ready",
        changes={
            "ready.commit_first or new_term": """
self._effects.send(ready.persisted_messages) or ready.commit_first or new_term
"""
        },
    ),
    Mutant(
        "vote-is-not-written",
        breaks="a vote without a following entry is not on the disk, and is given again after a crash",
        kill=_SIMULATION,
        where="quiesce_node.raft.node:RaftNode._persist_ready",
        changes={"ready.must_sync or ready.commit_first": "ready.commit_first"},
    ),
    Mutant(
        "change-committed-in-memory-only",
        breaks="the remaining half of a pair cannot elect itself after a crash",
        kill="pytest tests/integration/nodes/raft/test_membership.py -k remaining_node_of",
        where="quiesce_node.raft.node:RaftNode._persist_ready",
        changes={"ready.must_sync or ready.commit_first": "ready.must_sync"},
    ),
    Mutant(
        "log-learns-of-a-checkpoint-before-the-store",
        breaks="the log starts after a position that the store has not reached",
        kill=_SIMULATION,
        where="quiesce_node.raft.node:RaftNode.install_checkpoint",
        changes={
            "self._submit_checkpoint(directory, finish_installation)": """
self.core.restore(message)
self._submit_checkpoint(directory, finish_installation)
"""
        },
    ),
    Mutant(
        "read-before-its-index-is-applied",
        breaks="a read is answered before its node has applied the leader's index",
        kill=_SIMULATION,
        where="quiesce_node.raft.node:RaftNode._release_readers",
        changes={
            "self._barriers.pop_ready_readers(applied, self.core.term_at(applied) or 0)": (
                "self._barriers.pop_ready_readers(1 << 62, self.core.term_at(applied) or 0)"
            )
        },
    ),
    Mutant(
        "current-names-a-store-that-is-not-there",
        breaks="after a crash, CURRENT names a store that was not moved into place yet",
        kill=_SIMULATION,
        where="quiesce_node.store.store:Store.replace_with_checkpoint",
        changes={
            "_move_checkpoint(directory, new_directory, files)": """
files.write_durably(self.directory / CURRENT_FILE, encode_current_file(new_directory.name))
_move_checkpoint(directory, new_directory, files)
"""
        },
    ),
    Mutant(
        "log-is-compacted-before-the-store-is-durable",
        breaks="after a loss of power, neither the log nor the store has the entries",
        kill=_SIMULATION,
        where="quiesce_node.state.replicated_state:ReplicatedState.sync_applied_entries",
        changes={"self.store.engine.sync()": "pass"},
    ),
    Mutant(
        "entries-applied-during-a-sync-count-as-durable",
        breaks="the log drops entries that the sync of the store has missed",
        kill="pytest tests/integration/nodes/state/test_state.py -k during_a_sync",
        where="quiesce_node.state.replicated_state:ReplicatedState.sync_applied_entries",
        changes={"return index": "return self.applied[0]"},
    ),
    Mutant(
        "applied-index-in-a-batch-of-its-own",
        breaks="entries are applied twice after a crash between two batches",
        kill=_SIMULATION,
        where="quiesce_node.state.working:WorkingState.flush",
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
        "session-answers-no-retry",
        breaks="a write that is sent twice is applied twice",
        kill="pytest tests/unit/nodes/state/test_sessions.py -k retry_gets_the_first",
        where="quiesce_node.state.sessions:Sessions.find_earlier_outcome",
        changes={"sequence in session.outcome_sizes": "False"},
    ),
    # Power cuts. The simulation replaces these functions. Only the tests of `_SYNC_AUDIT` run without root.
    Mutant(
        "log-is-never-synced",
        breaks="a power cut loses acknowledged writes",
        kill=f"{_POWER_CUTS}/test_cluster.py",
        where="quiesce_node.raft.disk:Disk.sync",
        changes={"os.fdatasync(descriptor)": "pass"},
    ),
    Mutant(
        "log-truncation-is-never-synced",
        breaks="a torn tail returns after a power cut",
        kill=f"{_POWER_CUTS}/test_files.py",
        where="quiesce_node.raft.disk:Disk.truncate",
        changes={"call_with_disk_errors('fsync', path, os.fsync, descriptor)": "pass"},
    ),
    Mutant(
        "node-directory-is-never-synced",
        breaks="a power cut loses a new segment of the log",
        kill=f"{_POWER_CUTS}/test_files.py",
        where="quiesce_core.base.durable_files:sync_directory",
        changes={"sync_path(directory)": "pass"},
    ),
    Mutant(
        "store-wal-is-never-synced",
        breaks="a power cut loses writes that the compacted log no longer contains",
        kill=f"{_POWER_CUTS}/test_files.py",
        where="quiesce_node.store.engine:Engine.sync",
        changes={"self._db.flush_wal(True)": "self._db.flush_wal(False)"},
    ),
    Mutant(
        "restored-copy-is-never-synced",
        breaks="a power cut empties the stores of all restored nodes but the first",
        kill=f"{_SYNC_AUDIT}[restore]",
        where="quiesce_node.offline.restore:copy_directory_durably",
        changes={"sync_path(target_directory / name)": "pass"},
    ),
    Mutant(
        "salvaged-copy-is-never-synced",
        breaks="a power cut empties the copied files of a salvaged store",
        kill=f"{_SYNC_AUDIT}[salvage]",
        where="quiesce_node.offline.salvage:clone_store_directory",
        changes={"durable_files.sync_tree(target)": "pass"},
    ),
    Mutant(
        "new-directory-is-never-synced",
        breaks="a power cut loses a new repository or data directory with all its files",
        kill=f"{_SYNC_AUDIT}[copy]",
        where="quiesce_core.base.durable_files:make_directories",
        changes={"fsync(directory.parent)": "pass"},
    ),
    Mutant(
        "repository-folder-is-never-synced",
        breaks="a power cut loses a folder with the packs of a reported snapshot",
        kill=f"{_SYNC_AUDIT}[copy]",
        where="quiesce_core.repository.storage.storage:DirectoryStore._make_directory",
        changes={"fsync(directory.parent)": "pass"},
    ),
    Mutant(
        "deletion-is-never-synced",
        breaks="a deleted snapshot returns after a power cut, perhaps without its packs",
        kill=f"{_SYNC_AUDIT}[delete]",
        where="quiesce_core.repository.storage.storage:DirectoryStore.delete",
        changes={"os.fsync(descriptor)": "pass"},
    ),
    Mutant(
        "parquet-part-is-never-synced",
        breaks="after a power cut, an export has its manifest and empty parts",
        kill=f"{_SYNC_AUDIT}[parquet]",
        where="quiesce_cli.parquet.destination:_Directory.replace",
        changes={"fsync(synced)": "pass"},
    ),
    Mutant(
        "file-content-is-never-synced",
        breaks="a power cut empties contexts, keys and the files of hosts",
        kill=f"{_POWER_CUTS}/test_commands.py::test_command_can_be_rerun_after_power_cut[ext4-init]",
        where="quiesce_core.base.durable_files:AtomicFile.publish",
        changes={"os.fsync(self.file.fileno())": "pass"},
    ),
    Mutant(
        "file-name-is-never-synced",
        breaks="a power cut loses a new context, key or export",
        kill=f"{_SYNC_AUDIT}[context]",
        where="quiesce_core.base.durable_files:AtomicFile.publish",
        changes={"fsync(self.path.parent)": "pass"},
    ),
    Mutant(
        "half-created-authority-is-refused",
        breaks="after a power cut in its first start, `quiesce up` never starts again",
        kill=f"{_POWER_CUTS}/test_up.py",
        where="quiesce_core.server.certificates:_read_or_create_key",
        changes={"not os.path.lexists(path)": "True"},
    ),
    # P1: Consistent.
    Mutant(
        "snapshot-ignores-the-checksums",
        breaks="a snapshot with a wrong base is published",
        kill="pytest tests/unit/nodes/worker/test_checksums.py -k corrupted_on_disk",
        where="quiesce_node.worker.walk:CheckpointWalk.build_checked_table",
        changes={"difference is None": "True"},
    ),
    Mutant(
        "checkpoint-lacks-a-table",
        breaks="RocksDB deletes a file before the checkpoint has a link to it",
        kill="pytest tests/integration/nodes/store/test_store.py -k rocksdb_deletes",
        where="quiesce_node.store.checkpoint:PendingCheckpoint._try_to_complete",
        changes={"not self._is_unchanged(manifest, len(content))": "False"},
    ),
    Mutant(
        "new-records-stamp-their-first-page-only",
        breaks="a large batch is missing in the next snapshot",
        kill="pytest tests/unit/nodes/state/test_plain_writes.py -k native_code_matches",
        where="quiesce_node.state.writes.applier:_try_native_creates",
        changes={"last_page + 1": "first_page + 1"},
    ),
    Mutant(
        "new-link-stamps-no-page",
        breaks="the next snapshot has an edge that its vertices do not list",
        kill="pytest tests/unit/nodes/state/test_graph_writes.py -k stamps_the_page",
        where="quiesce_node.state.writes.graph:GraphWriter._edit_chunk",
        changes={"draft.mark_page_changed(cluster, position)": "pass"},
    ),
    Mutant(
        "failed-statement-stays-in-transaction",
        breaks="a transaction commits the first batches of a statement that has failed",
        kill="pytest tests/integration/client/sql/test_transactions.py -k failed_statement_has_no_effect",
        where="quiesce.sql.scripts:ScriptSession._stage_step",
        changes={"transaction.staged.savepoint()": "contextlib.nullcontext()"},
    ),
    # P2: Unnoticed.
    Mutant(
        "a-returning-node-refuses-reads",
        breaks="reads fail while a replica returns to service after a backup",
        kill="pytest tests/unit/nodes/serving/test_draining.py -k soft_drain_neither",
        where="quiesce_node.serving.gate:ServingGate.try_begin_read",
        changes={"not self.admits_reads": "not self.admits_reads or self.state is GateState.CATCHING_UP"},
    ),
    Mutant(
        "the-store-stops-for-a-checkpoint",
        breaks="clients wait while a backup's checkpoint is flushed and synced",
        kill="pytest tests/integration/nodes/state/test_state.py -k not_synced",
        where="quiesce_node.state.checkpoints:Checkpoints.create",
        changes={"pending.complete()": "store.engine.flush()\npending.complete()"},
    ),
    # P3: Never stuck.
    Mutant(
        "lease-never-expires",
        breaks="the replica of a dead coordinator stays drained",
        kill="pytest tests/unit/nodes/state/test_leases.py -k expires_in_log_time",
        where="quiesce_node.state.leases:is_expired",
        changes={"now_ms >= lease.expires_ms": "False"},
    ),
    Mutant(
        "old-lease-is-accepted",
        breaks="a late coordinator renews or releases the lease of another backup",
        kill="pytest tests/unit/nodes/state/test_leases.py -k one_lease_at_a_time",
        where="quiesce_node.state.leases:require_lease_epoch",
        changes={"lease.epoch != epoch": "False"},
    ),
    Mutant(
        "deadlines-run-while-the-coordinator-is-stopped",
        breaks="a coordinator that was stopped for longer than the lease fails its job",
        kill="pytest tests/unit/coordinator/backup/test_job_simulation.py",
        where="quiesce_coordinator.jobs.runner:JobRunner._read_clock_s",
        changes={"pause_s >= 2 * _TICK_S": "False"},
    ),
    Mutant(
        "a-publication-is-not-settled",
        breaks="after a takeover, a job ignores that its snapshot is published",
        kill="pytest tests/unit/coordinator/backup/test_job_simulation.py",
        where="quiesce_coordinator.jobs.backup.attempt:BackupAttempt.clean_up_after_takeover",
        changes={"await self._settle_publication()": "self._backup.ClearField('publication')"},
    ),
    # P4: Never weaker.
    Mutant(
        "maintenance-leaves-the-drain-of-a-backup",
        breaks="two nodes are drained if an operator drains a node during a backup",
        kill="pytest tests/unit/nodes/state/test_leases.py -k never_drain_two_nodes",
        where="quiesce_node.state.leases:grant_maintenance_lease",
        changes={"_copy_without_drain(leases.backup)": "leases.backup"},
    ),
    Mutant(
        "second-lease-is-granted",
        breaks="a second replica is drained during a backup",
        kill="pytest tests/unit/nodes/state/test_leases.py -k one_lease_at_a_time",
        where="quiesce_node.state.leases:_grant",
        changes={"current_lease is not None": "False"},
    ),
    Mutant(
        "a-common-bug-stops-all-replicas",
        breaks="a bug in all workers takes replicas out of service",
        kill="pytest tests/unit/coordinator/backup/test_verification.py -k mismatch_names_a_node",
        where="quiesce_coordinator.jobs.backup.replicas:_list_diverged_nodes",
        changes={"result.mismatched and agreeing": "result.mismatched"},
    ),
    # P5: Verified by replicas.
    Mutant(
        "a-learner-votes",
        breaks="a learner confirms its own snapshot, and can cause or break a tie between voters",
        kill="pytest tests/unit/coordinator/backup/test_verification.py -k learner",
        where="quiesce_coordinator.jobs.backup.replicas:_may_vote",
        changes={"result.is_learner": "False"},
    ),
    Mutant(
        "a-tie-is-published",
        breaks="a snapshot is published although no majority of the replicas confirms it",
        kill="pytest tests/unit/coordinator/backup/test_verification.py -k refused_without_majority",
        where="quiesce_core.snapshot.witnesses:can_overrule",
        changes={"voter_count": "voter_count - 1"},
    ),
    Mutant(
        "old-record-stays-in-the-checksum",
        breaks="after an update, no snapshot matches the checksums",
        kill="pytest tests/unit/nodes/state/test_checksums.py -k follow_batches",
        where="quiesce_node.state.working:WriteSet.finish",
        changes={"self.previous": "{}"},
    ),
    Mutant(
        "scrub-skips-the-records",
        breaks="a changed byte in a page without writes is never found",
        kill="pytest tests/integration/nodes/scrub/test_scrub.py -k finds_what_the_check_finds",
        where="quiesce_node.offline.check_content:ContentCheck.check_record_clusters",
        changes={"self._check_records(begin, end, sums_entries=False)": "pass"},
    ),
    # P6: Reproducible.
    Mutant(
        "delta-is-indexed-as-a-segment",
        breaks="a worker takes the delta of a dead worker for a full segment",
        kill="pytest tests/unit/nodes/worker/test_deltas.py -k dead_worker",
        where="quiesce_node.worker.snapshot:SegmentPipeline._store_frame",
        changes={"compute_delta_id(full.digest, digest)": "digest"},
    ),
    # P7: Incremental.
    Mutant(
        "reads-are-not-planned",
        breaks="the restore of an incremental snapshot needs a request for each page",
        kill="pytest tests/unit/core/repository/test_recovery_point.py -k scales_with_packs",
        where="quiesce_core.repository.snapshots.pack_reads:plan_reads",
        changes={"frame.offset - reads[-1].end <= MAX_GAP_BYTES": "False"},
    ),
    Mutant(
        "deltas-grow-for-ever",
        breaks="a page never gets a new base, so each backup uploads more",
        kill="pytest tests/unit/nodes/worker/test_deltas.py -k new_bases",
        where="quiesce_node.worker.deltas:SignatureFetcher._can_be_base",
        changes={"_is_base_exhausted(row.full_frame)": "False"},
    ),
    Mutant(
        "deltas-trust-foreign-versions",
        breaks="a backup compares its versions with those of another cluster",
        kill="pytest tests/unit/nodes/worker/test_deltas.py -k another_cluster",
        where="quiesce_node.worker.reuse:BaseSnapshot.find_outdated_rows",
        changes={"not self.same_timeline": "False"},
    ),
    Mutant(
        "deltas-are-not-read-back",
        breaks="a backup publishes a delta that gives another segment",
        kill="pytest tests/unit/nodes/worker/test_deltas.py -k wrongly_encoded",
        where="quiesce_node.worker.deltas:encode_segment",
        changes={"decompress(frame, len(raw), raw) != raw": "False"},
    ),
    # P8: Proven.
    Mutant(
        "readers-ignore-the-checksums",
        breaks="verify and restore accept records that do not match their checksum",
        kill="pytest tests/unit/nodes/worker/test_checksums.py -k compute_the_checksums_again",
        where="quiesce_core.repository.snapshots.pack_reads:PackFetcher._check_records",
        changes={"checksum != row.checksum": "False"},
    ),
    Mutant(
        "drill-ignores-the-content-id",
        breaks="a restore drill verifies a snapshot whose restored records differ",
        kill="pytest tests/unit/coordinator/drills/test_steps.py -k mismatch_is_recorded",
        where="quiesce_coordinator.jobs.drill.drill:find_check_mismatch",
        changes={"check_result.content_id != content_id": "False"},
    ),
    # P9: Safe retention.
    Mutant(
        "publishes-what-is-being-swept",
        breaks="a snapshot is published although one of its packs is about to be deleted",
        kill="pytest tests/integration/core/repository/test_removal.py -k 'directory and race_of_long'",
        where="quiesce_core.repository.repository:find_unusable_object",
        changes={"ObjectListing(repository, unusable_names)": "ObjectListing(repository, ())"},
    ),
    Mutant(
        "pruner-looks-before-it-announces",
        breaks="retention deletes change files under a running restore",
        kill="pytest tests/unit/core/repository/test_archive_upkeep.py -k while_pruning_starts",
        where="quiesce_core.repository.maintenance.archive_upkeep:prune_archive",
        changes={"_find_first_pinned_group(archive, now_ms, first_group) < first_group": "False"},
    ),
    # Index builds.
    Mutant(
        "index-build-misses-deletions",
        breaks="a new index has the entry of a record that was deleted during its build",
        kill="pytest tests/unit/nodes/state/test_index_builds.py -k key_may_move",
        where="quiesce_node.state.index_changes:IndexChanges.apply_to",
        changes={"index.is_building": "False"},
    ),
    Mutant(
        "index-build-keeps-a-dropped-class",
        breaks="a new index has the entries of a class that was dropped during its build",
        kill="pytest tests/unit/nodes/state/test_index_builds.py -k class_that_leaves",
        where="quiesce_node.store.index_entries:remove_clusters_from_index",
        changes={"index.is_building": "False"},
    ),
    Mutant(
        "index-build-accepts-a-duplicate",
        breaks="a unique index is built although a write has taken the key of another record",
        kill="pytest tests/unit/nodes/state/test_index_builds.py -k duplicate_key_ends",
        where="quiesce_node.store.index_entries:reconcile_with_writes",
        changes={"rid != holder": "False"},
    ),
    Mutant(
        "index-build-skips-a-lost-step",
        breaks="a new index lacks the entries of a proposal that was lost",
        kill="pytest tests/integration/nodes/index_build/test_builder.py -k lost_step",
        where="quiesce_node.index_build.builder:IndexBuilder._propose_step",
        changes={"propose": "lambda: asyncio.gather(propose(), return_exceptions=True)"},
    ),
    Mutant(
        "index-build-spreads-damage",
        breaks="the damaged record of a leader gets into the index of all replicas",
        kill="pytest tests/integration/nodes/index_build/test_builder.py -k damaged_leader",
        where="quiesce_node.store.checkpoint_reader:SnapshotReader.iter_verified_segments",
        changes={"raise DamagedStore(path='records', detail=detail)": "pass"},
    ),
    # P10: OrientDB both ways.
    Mutant(
        "dangling-ids-are-given-again",
        breaks="a dangling link of an import points to a record that is created later",
        kill="pytest tests/unit/nodes/state/test_imports.py -k reserved_ids",
        where="quiesce_node.state.databases:_reserve_positions",
        changes={"max(next_position, position)": "next_position"},
    ),
    Mutant(
        "fill-overwrites",
        breaks="an import overwrites another record that has the same id",
        kill="pytest tests/unit/nodes/state/test_imports.py -k refused_bulk_load",
        where="quiesce_node.state.writes.applier:_WriteApplier._verify_existing_records",
        changes={"stored_value != value": "False"},
    ),
    # P11: A restore is a new cluster.
    Mutant(
        "salvage-keeps-the-change-log",
        breaks="a salvaged cluster serves the changes of another history",
        kill="pytest tests/unit/nodes/state/test_change_log.py -k salvage_deletes",
        where="quiesce_node.state.replicated_state:ReplicatedState.start_new_cluster",
        changes={"change_log.delete_change_log(self._working)": "None"},
    ),
    # P12: Bad input gets an answer.
    Mutant(
        "used-number-takes-another-request",
        breaks="a different request under a used sequence number gets the old answer and is never applied",
        kill="pytest tests/unit/nodes/state/test_sessions.py -k under_a_used_number",
        where="quiesce_node.state.sessions:check_same_request",
        changes={"request.operations": "False"},
    ),
    Mutant(
        "reserved-keys-unchecked",
        breaks="a node stores a body with its own @rid",
        kill="pytest tests/unit/core/schema/test_reserved_keys.py -k every_kind_of_write",
        where="quiesce_core.schema.bodies:validate_strictly_and_read_class",
        changes={"reserved_key_error(body)": "None"},
    ),
    # P13: One request never harms the cluster.
    Mutant(
        "stored-bytes-are-free",
        breaks="expectations on a large record stop all nodes",
        kill="pytest tests/unit/nodes/state/test_write_budget.py -k counts",
        where="quiesce_node.state.writes.draft:WriteDraft.read_existing_record",
        changes={"self.budget.pay_for_stored_record(len(value))": "pass"},
    ),
    Mutant(
        "segments-have-no-limit",
        breaks="a worker needs gigabytes of memory for a page with large records",
        kill="pytest tests/integration/nodes/store/test_store.py -k large_records",
        where="quiesce_node.store.checkpoint_reader:SnapshotReader.iter_page_segments",
        changes={"SEGMENT_BYTES": "1 << 40"},
    ),
    # P30: Protection never gets weaker in silence.
    Mutant(
        "a-dropped-copy-is-not-weaker",
        breaks="a policy file that lacks one line stops the offsite copies in silence",
        kill="pytest tests/integration/coordinator/schedule/test_weakening.py -k reaches_less",
        where="quiesce_coordinator.scheduling.weakening:_compare_repositories",
        changes={"name not in new_names": "False"},
    ),
    Mutant(
        "a-lost-snapshot-is-always-explained",
        breaks="an intruder on a node deletes the monthly snapshot in silence",
        kill="pytest tests/integration/coordinator/repositories/test_lock_renewal.py -k unless_retention_explains",
        where="quiesce_coordinator.upkeep.tamper_watch:TamperWatch._select_kept_snapshots",
        changes={"not decision.keep": "True"},
    ),
    Mutant(
        "a-forged-alert-ends-an-incident",
        breaks="an intruder on a node marks the alert about a weaker policy as resolved",
        kill="pytest tests/integration/coordinator/monitoring/test_webhook.py -k forged",
        where="quiesce_coordinator.health.alerts:AlertTracker.adopt_alerts",
        changes={"not is_incident": "True"},
    ),
    # P14: Closed by default.
    Mutant(
        "the-storage-switches-encryption-off",
        breaks="write access to the storage is enough to read the next backup, and to forge a snapshot",
        kill="pytest tests/integration/core/repository/test_protection.py -k exemption",
        where="quiesce_core.repository.storage.protection:check_protection",
        changes={"not actual.encrypted and not allow_plain and needs_encryption(location)": "False"},
    ),
    Mutant(
        "readiness-returns-at-once",
        breaks="a node on a marginal link flaps in and out of the rotation",
        kill="pytest tests/unit/nodes/serving/test_readiness.py -k stayed_on_time",
        where="quiesce_node.serving.readiness:ReadinessMonitor._judge_barriers",
        changes={"now_s - self._last_late_s >= READY_AFTER_S": "True"},
    ),
    Mutant(
        "probe-ignores-the-read-delay",
        breaks="a client returns to a lagging node after every delayed read",
        kill="pytest tests/integration/client/client/test_client.py -k reads_are_late",
        where="quiesce.client.discovery:Discovery.is_usable",
        changes={"is_prompt": "True"},
    ),
    Mutant(
        "a-late-request-keeps-its-rights",
        breaks="a deleted user sends the request of a call that is already open",
        kill="pytest tests/e2e/security/test_revocation.py -k every_method",
        where="quiesce_core.server.admission:Intake._read_request",
        changes={"await confirm_caller(context)": "None"},
    ),
    Mutant(
        "a-queued-write-keeps-its-rights",
        breaks="a write that was waiting for its turn is applied after its token was revoked",
        kill="pytest tests/integration/nodes/api/test_revoked_calls.py -k writes",
        where="quiesce_node.serving.proposals:Proposer._check_caller",
        changes={"check_not_revoked()": "None"},
    ),
    Mutant(
        "tokens-are-trusted-for-ever",
        breaks="a node that is cut off accepts a revoked token",
        kill="pytest tests/unit/nodes/api/test_users.py -k cut_off",
        where="quiesce_node.api.users:UserTokens.find_cached_caller",
        changes={"time.monotonic() - self._barriers.confirmed_at_s > TOKEN_TRUST_S": "False"},
    ),
    Mutant(
        "every-certificate-of-the-authority-is-a-daemon",
        breaks="each server of a company whose authority issues the certificates may read and delete everything",
        kill="pytest tests/unit/core/server/test_access.py -k certificate_without_daemon",
        where="quiesce_core.server.certificate_chains:verify_chain",
        changes={"DNS_NAME not in map(str.lower, get_dns_names(certificate))": "False"},
    ),
    Mutant(
        "a-server-certificate-signs-tokens",
        breaks="a certificate that mutual TLS rejects, such as a proxy's, grants all rights",
        kill="pytest tests/integration/core/server/test_certificate_chains.py -k names_its_cause",
        where="quiesce_core.server.certificate_chains:verify_chain",
        changes={"_check_purposes(link)": "pass"},
    ),
    # P15: The bucket and the recovery kit are enough.
    Mutant(
        "a-kit-accepts-any-repository",
        breaks="a restore with the recovery kit reads another repository that was put at its address",
        kill="pytest tests/integration/core/repository/test_recovery_kit.py -k another_repository",
        where="quiesce_core.repository.repository:open_repository",
        changes={"kit_protections and not matches_kit": "False"},
    ),
    Mutant(
        "a-kit-trusts-replayed-slots",
        breaks="key objects from before a rotation hide the newer master keys of the recovery kit",
        kill="pytest tests/integration/core/repository/test_recovery_kit.py -k before_its_rotation",
        where="quiesce_core.repository.keys.keys:unlock_keyring",
        changes={"keyring.master_keys[: len(master_keys)] != master_keys": "False"},
    ),
    # P16: Any record.
    Mutant(
        "recovered-vertex-loses-newer-edges",
        breaks="the recovery of a vertex removes the edges that it got after the snapshot",
        kill="pytest tests/integration/core/recovery/test_part.py",
        where="quiesce_core.recovery.vertices:MutableVertex.replace_bags",
        changes={"self.bags.update(other.bags)": "pass"},
    ),
    Mutant(
        "a-recovered-database-is-not-checked",
        breaks="a recovered database is published although its records differ from the snapshot",
        kill="pytest tests/integration/core/recovery/test_database.py -k differs",
        where="quiesce_node.state.recovery:publish_recovered",
        changes={"_check_records(working, schema, request)": "pass"},
    ),
    # P17: Any second.
    Mutant(
        "older-change-wins",
        breaks="a record that changed twice is restored with its first change",
        kill="pytest tests/integration/core/repository/test_replay.py -k each_position",
        where="quiesce_core.repository.snapshots.changed_pages:ChangedPage.read",
        changes={"older.update(changes)": "older = changes | older"},
    ),
    Mutant(
        "readers-cross-gaps",
        breaks="a restore after a gap silently lacks its changes",
        kill="pytest tests/integration/core/repository/test_archive.py -k gap",
        where="quiesce_core.repository.archive.archive:Archive.read_changes",
        changes={"self.refuse_gap(file.header.span)": "pass"},
    ),
    Mutant(
        "watch-skips-trimmed-changes",
        breaks="a watch, and so the archive, lacks changes without a word",
        kill="pytest tests/integration/nodes/api/test_changes.py -k trimmed_position",
        where="quiesce_node.store.change_log:ChangeLogView.read_changes",
        changes={"after < state.complete_after": "False"},
    ),
    Mutant(
        "archiver-mixes-two-histories",
        breaks="a cluster that was rolled back continues the archive of its lost writes",
        kill="pytest tests/unit/coordinator/archive/test_archiver.py -k rolled_back_cluster",
        where="quiesce_coordinator.cluster_state.change_log:has_diverged",
        changes={"archived.digest != committed.digest": "False"},
    ),
    Mutant(
        "archiver-trusts-one-replica",
        breaks="the changes of a diverged replica get into the archive",
        kill="pytest tests/unit/coordinator/archive/test_archiver.py -k diverged_replica",
        where="quiesce_core.server.majority:MajorityReader._confirm_changes",
        changes={"not witnesses": "True"},
    ),
    Mutant(
        "overwriting-server-is-accepted",
        breaks="two archivers overwrite the change files of each other",
        kill="pytest tests/integration/core/repository/test_store_contract.py -k without_conditional_writes",
        where="quiesce_core.repository.storage.bucket:BucketStore.check_initializable",
        changes={'is_overwritten = self.put_if_absent(probe_name, b"")': "is_overwritten = False"},
    ),
    # P18: Right or refused.
    Mutant(
        "number-literal-loses-digits",
        breaks="1234567.89 is stored as 1234567.9",
        kill="pytest tests/unit/client/sql/test_values.py -k stored_exactly",
        where="quiesce.sql.parsing.syntax_builder:_parse_float",
        changes={"float(single.format_shortest()) == double": "True"},
    ),
    Mutant(
        "upsert-trusts-any-index",
        breaks="two clients both create the record of an UPSERT, because its index is not unique",
        kill="pytest tests/unit/client/sql/test_upsert_and_return.py -k refused_statement",
        where="quiesce.sql.writes.upserts:plan_upsert",
        changes={"index.type.upper().startswith('UNIQUE')": "True"},
    ),
    # P19: Green means safe.
    Mutant(
        "lost-snapshots-are-not-missed",
        breaks="a snapshot disappears, and the coordinator says nothing",
        kill="pytest tests/unit/coordinator/archive/test_repository_monitor.py -k missing_snapshot_is_reported",
        where="quiesce_coordinator.upkeep.repository_monitor:update_inventory",
        changes={"sorted(missing_ids)": "()"},
    ),
    Mutant(
        "a-resumed-policy-looks-healthy",
        breaks="a pause or a new schedule hides that the newest snapshot is too old",
        kill="pytest tests/unit/coordinator/health/test_rules.py -k does_not_clear_snapshot_too_old",
        where="quiesce_coordinator.health.rules:_check_backups",
        changes={"backups.last_success_ms or backups.since_ms": "max(backups.last_success_ms, backups.since_ms)"},
    ),
    Mutant(
        "every-bucket-counts-as-locked",
        breaks="the status shows locks that the provider does not have",
        kill="pytest tests/integration/core/repository/test_azure_and_google.py -k never_claimed",
        where="quiesce_core.repository.repository:open_repository",
        changes={"supports_versions(location)": "isinstance(location, Bucket)"},
    ),
    # P20: Undo keeps later work.
    Mutant(
        "undo-by-time-reverts-itself",
        breaks="a repeated undo with a relative time brings the mistake back",
        kill="pytest tests/integration/core/recovery/test_undo_selection.py -k by_time",
        where="quiesce_core.recovery.undo_selection:_select_period",
        changes={
            "statements.keys - statements.undos.keys()": "statements.keys",
            "_check_undos_are_inside(history, statements.undos, statements.keys, period)": "pass",
        },
    ),
    Mutant(
        "undo-reverts-whole-records",
        breaks="an undo loses a later write to another field",
        kill="pytest tests/integration/core/recovery/test_undo.py -k other_fields",
        where="quiesce_core.recovery.planning:_WritePlanner._revert_fields",
        changes={"copy_fields(current, target, reverted_names)": "target"},
    ),
    Mutant(
        "undo-trusts-the-archive-alone",
        breaks="an undo loses a write of the last seconds",
        kill="pytest tests/integration/core/recovery/test_undo.py -k unarchived_writes",
        where="quiesce_core.recovery.planning:_WritePlanner._revert_fields",
        changes={"list_different_fields(current, reversal.latest, names)": "[]"},
    ),
    # P21: A standby is exact.
    Mutant(
        "standby-trusts-the-archive",
        breaks="a standby stores other records than its primary",
        kill="pytest tests/integration/nodes/state/test_standby.py -k wrong_checksum",
        where="quiesce_node.state.standby:_apply_records",
        changes={"(count, checksum) != (columns.records, columns.checksum)": "False"},
    ),
    Mutant(
        "standby-rolls-back-only-its-cursor",
        breaks="after a refused change, the cursor is behind the records",
        kill="pytest tests/integration/nodes/state/test_standby.py -k wrong_checksum",
        where="quiesce_node.state.standby:_apply_commands",
        changes={"working.set_savepoint()": "pass"},
    ),
    Mutant(
        "standby-guesses-key-owners",
        breaks="a DICTIONARY key has another owner on the standby",
        kill="pytest tests/integration/nodes/state/test_standby.py -k last_writer",
        where="quiesce_node.state.standby:_apply_records",
        changes={"_decode_key_owners(schema, change)": "{}"},
    ),
    Mutant(
        "standby-passes-a-gap",
        breaks="a standby silently lacks writes",
        kill="pytest tests/integration/nodes/state/test_standby.py -k gap_stops",
        where="quiesce_coordinator.standby.follower:read_next_file",
        changes={"file.header.span": "msgspec.structs.replace(file.header.span, gap='')"},
    ),
    Mutant(
        "demoted-cluster-accepts-writes",
        breaks="a switchover has two writers",
        kill="pytest tests/integration/nodes/state/test_standby.py -k demoted_cluster",
        where="quiesce_node.state.commands:_apply_write_command",
        changes={"roles.check_role_allows(working.state.replication, command)": "pass"},
    ),
    Mutant(
        "history-ignores-the-takeover",
        breaks="a time after a promotion restores the old primary",
        kill="pytest tests/integration/test_histories.py",
        where="quiesce_core.repository.archive.window:RecoveryBase.end_at",
        changes={"min(self.end_ms, takeover.time_ms - 1)": "self.end_ms"},
    ),
    Mutant(
        "failover-reuses-record-ids",
        breaks="the id of a lost record names another record",
        kill="pytest tests/integration/nodes/state/test_standby.py -k forced_promotion",
        where="quiesce_node.state.roles:_promote",
        changes={"used_ids.skip_lost_ids(working, schema)": "pass"},
    ),
    Mutant(
        "primary-obeys-any-marker",
        breaks="whoever can write to a repository can stop the cluster",
        kill="pytest tests/e2e/standby/test_switchover.py -k obeys_only",
        where="quiesce_coordinator.standby.fencing:_is_trusted",
        changes={"is_statement_signed(marker.signature, read_file(certificate.authorities.path), statement)": "True"},
    ),
    # P22: Fair shares.
    Mutant(
        "one-user-takes-a-whole-pool",
        breaks="an application that leaks views stops the queries of all others",
        kill="pytest tests/unit/core/server/test_shares.py -k lone_user",
        where="quiesce_core.server.shares:Pool.has_share",
        changes={"_HELD_PER_FREE * (free - amount)": "1_000 * (free - amount + 1) and amount <= free"},
    ),
    Mutant(
        "apply-time-is-free",
        breaks="one user keeps the apply busy all the time",
        kill="pytest tests/unit/nodes/serving/test_pacing.py -k flooding_users",
        where="quiesce_node.serving.pacing:ProposalPacer._compute_delay_s",
        changes={"account.paid_at_s - _BURST_S - now_s": "0.0"},
    ),
    Mutant(
        "large-retry-is-replicated",
        breaks="each retry of a large write makes a busy cluster slower",
        kill="pytest tests/integration/nodes/test_busy_apply.py -k large_write",
        where="quiesce_node.serving.proposals:Proposer.wait_for_write",
        changes={"await wait_for_proposal(proposal, timeout_s)": "pass"},
    ),
    # P23: Long work finishes.
    Mutant(
        "upload-deadline-ignores-size",
        breaks="no pack arrives over a slow link",
        kill="pytest tests/integration/core/repository/test_slow_links.py -k deadline_grows",
        where="quiesce_core.repository.storage.gateway:Retrier.begin_upload",
        changes={"deadline.choose_timeout_s()": "self._timeouts.silence_s"},
    ),
    Mutant(
        "collector-lists-running-uploads",
        breaks="the next attempt of a backup uploads everything again",
        kill="pytest tests/integration/nodes/worker/test_interrupted_uploads.py -k never_listed",
        where="quiesce_core.repository.maintenance.garbage:collect_garbage",
        changes={"uploaded_names.difference(previous_list.objects)": "set()"},
    ),
    Mutant(
        "own-pack-in-directory-is-trusted",
        breaks="a snapshot reuses a damaged pack",
        kill="pytest tests/integration/nodes/worker/test_interrupted_uploads.py -k damaged_pack",
        where="quiesce_node.worker.reuse:OrphanPacks.__init__",
        changes={"is_bucket_address(repository.location)": "True"},
    ),
    Mutant(
        "failed-copy-releases-all-leases",
        breaks="a collector deletes the packs of a concurrent copy",
        kill="pytest tests/integration/core/repository/test_copying.py -k concurrent_copy",
        where="quiesce_core.repository.maintenance.copying:copy_snapshot",
        changes={"registration.abandon()": "registration.release()"},
    ),
    Mutant(
        "follower-keeps-no-log-for-absent-node",
        breaks="a short absence costs a state transfer after a change of leader",
        kill="pytest tests/integration/nodes/raft/test_state_transfer.py -k absent_node",
        where="quiesce_node.raft.node:RaftNode._find_compaction_index",
        changes={"max(0, self._first_log_indexes.get(status.leader, 0) - 1)": "durable_index"},
    ),
    Mutant(
        "slow-leader-chooses-slow-successor",
        breaks="leadership moves between slow disks",
        kill="pytest tests/unit/nodes/disk/test_latency.py -k gives_way",
        where="quiesce_node.serving.leadership:NodeLeadership._get_handicap",
        changes={"disk.disk_slow or is_equally_slow": "disk.disk_slow"},
    ),
    Mutant(
        "failover-reads-one-repository",
        breaks="a failover loses writes that a readable repository contains",
        kill="pytest tests/e2e/standby/test_failover.py -k all_repositories",
        where="quiesce_coordinator.standby.failover:Failover.catch_up",
        changes={
            "max((end.position for end in self.archive_ends.values()), default=None)": (
                "min(end.position for end in self.archive_ends.values())"
            )
        },
    ),
    Mutant(
        "failover-ignores-versions-of-the-seed",
        breaks="the version of a lost write matches after a failover",
        kill="pytest tests/integration/nodes/state/test_standby.py -k versions_of_lost",
        where="quiesce_node.store.loader:StoreLoader._add_cluster_metadata",
        changes={"version > 1": "False"},
    ),
    Mutant(
        "copy-ignores-slow-source",
        breaks="an interrupted copy loses six downloads on a slow link",
        kill="pytest tests/integration/core/repository/test_copying.py -k slow_link",
        where="quiesce_core.repository.maintenance.copying:_ObjectCopier.__init__",
        changes={"Channel(min_window_bytes=0)": "Channel(min_window_bytes=1 << 40)"},
    ),
    Mutant(
        "restore-ignores-its-downloads",
        breaks="an interrupted restore starts from zero",
        kill="pytest tests/e2e/recovery/test_interrupted_restore.py -k only_the_rest",
        where="quiesce_node.offline.download_cache:DownloadCache.list_pieces",
        changes={"not self._objects.get(key)": "True"},
    ),
    Mutant(
        "refused-deletion-stops-collection",
        breaks="one immutable pack keeps all garbage",
        kill="pytest tests/integration/core/repository/test_undeletable.py -k past_a_pack",
        where="quiesce_core.repository.storage.deletion:Deleter.defer_failure",
        changes={"not is_reachable(self._objects)": "True"},
    ),
    Mutant(
        "update-drops-edges",
        breaks="replacing the fields of a vertex leaves its edges with one end",
        kill="pytest tests/e2e/promises/test_graphs.py -k despite_kills",
        where="quiesce_node.state.writes.graph:GraphWriter.prepare_update",
        changes={"keep_edge_fields(body, old_body, self._names_edge_class)": "body"},
    ),
    Mutant(
        "moved-edge-stays-listed",
        breaks="a vertex lists an edge that has moved to another vertex",
        kill="pytest tests/e2e/promises/test_graphs.py -k despite_kills",
        where="quiesce_node.state.writes.graph:GraphWriter.prepare_update",
        changes={"self._detach_edge(plan, rid, side, old_end)": "pass"},
    ),
    Mutant(
        "link-change-hides-an-update",
        breaks="the change log lacks the fields of a vertex that is written and linked in one write",
        kill="pytest tests/e2e/promises/test_graphs.py -k despite_kills",
        where="quiesce_node.state.writes.graph:GraphWriter._edit_chunk",
        changes={"records[key] = new_value": "records[key], draft.write_set.link_changes[key] = edited"},
    ),
    # The shortcuts that make backups fast and quiet.
    Mutant(
        "shortcut-publication-trusts-the-cache",
        breaks="a snapshot is published although another coordinator has changed the protection or the lineage",
        kill=f"{_STALE_CACHE} -k publication",
        where="quiesce_coordinator.jobs.backup.attempt:BackupAttempt.run",
        changes={"share_validation()": "share_validation(max_age_s=60)"},
    ),
    Mutant(
        "shortcut-deletion-trusts-the-cache",
        breaks="a snapshot is deleted although another coordinator has changed the protection or the lineage",
        kill=f"{_STALE_CACHE} -k deletion",
        where="quiesce_coordinator.upkeep.pruner:Pruner._fence_deletion",
        changes={"share_validation()": "share_validation(max_age_s=60)"},
    ),
    Mutant(
        "shortcut-replaced-coordinator-deletes",
        breaks="a former leader continues its retention",
        kill=f"{_STALE_CACHE} -k deletion",
        where="quiesce_coordinator.upkeep.pruner:Pruner._fence_deletion",
        changes={"self._check_is_leader()": "pass"},
    ),
    Mutant(
        "shortcut-validation-is-never-shared",
        breaks="a backup floods the nodes with calls",
        kill=f"{_STALE_CACHE} -k thirty",
        where="quiesce_core.server.system_cache:SystemCache.read_state",
        changes={"self._validated_s > since_s": "False"},
    ),
    Mutant(
        "shortcut-older-table-wins",
        breaks="the table reader returns overwritten records",
        kill=f"{_TABLE_READER} -k pages_equal",
        where="quiesce_node.store.table_reader:TableReader._find_tables",
        changes={"self._runs": "reversed(self._runs)"},
    ),
    Mutant(
        "shortcut-second-pass-reads-tables",
        breaks="a mistake of the table reader fails every backup",
        kill=f"{_TABLE_READER} -k spoils_no_backup",
        where="quiesce_node.worker.walk:CheckpointWalk.build_checked_table",
        changes={"self._tables = None": "pass"},
    ),
    Mutant(
        "shortcut-checkpoint-outlives-its-lease",
        breaks="a lagging replica keeps the checkpoints of finished backups",
        kill="pytest tests/integration/nodes/state/test_state.py -k within_one_batch",
        where="quiesce_node.state.replicated_state:ReplicatedState._handle_metadata_changes",
        changes={"leases is not self._previous_leases or self._has_new_checkpoint": "leases != self._previous_leases"},
    ),
    Mutant(
        "shortcut-fork-hook-stalls-a-server",
        breaks="a server collects its whole heap whenever it starts a process",
        kill="pytest tests/integration/client/client/test_lifecycle.py",
        where="quiesce.client.lifecycle:ProcessState._stop_grpc_if_idle",
        changes={"self._has_used_client": "True"},
    ),
)
