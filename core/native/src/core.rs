//! The Raft core: a Python binding for one raft-rs `RawNode`. It performs no I/O.
//!
//! The caller feeds in ticks, messages and proposals, then fetches a `Ready`: a batch of entries to
//! persist and messages to send. Once the batch is on disk, the caller calls `advance`. "Snapshot" in
//! raft-rs's names means a state transfer, not a backup. Only one thread may use a core at a time.

use std::collections::BTreeMap;

use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType};
use raft::{Config, RawNode, ReadOnlyOption, StateRole};

use crate::admission::{
    Admission, add_acknowledged_terms, admit, is_plausible_term, probe_at_mismatch,
};
use crate::configuration;
use crate::convert;
use crate::elections::{self, MissingEntries, VoteDelay};
use crate::flow_control::{FlowControl, RAFT_WINDOW, StallDetector, step_without_resending};
use crate::ready::{LightReady, Ready};
use crate::status::Status;
use crate::view::{LogView, OlderEntries};

#[pyclass(module = "quiesce_core._native")]
pub struct RaftCore {
    node: RawNode<LogView>,
    /// The last `Ready` that was returned, until `advance` completes it.
    pending: Option<raft::Ready>,
    /// The index of the last membership change that `commit_first` has reported.
    announced_conf_index: u64,
    /// What `claim` returns.
    claim: Option<(u64, u64, u64)>,
    may_campaign: bool,
    vote_delay: Option<VoteDelay>,
    /// On a node that must not campaign: the next entry that each candidate lacks.
    candidate_next_indexes: BTreeMap<u64, u64>,
    flow_control: FlowControl,
    stall_detector: StallDetector,
}

fn to_py_error(error: raft::Error) -> PyErr {
    PyRuntimeError::new_err(error.to_string())
}

#[pymethods]
impl RaftCore {
    /// Creates the core from the Raft state that the caller loaded from disk.
    ///
    /// `hard_state` is (term, vote, commit). `base` is (index, term) of the last compacted entry, and
    /// `entries` are the encoded entries at the end of the log. If they do not follow the base, `older`
    /// is (last index, [(index, term) at which a term begins]) of the entries in between, which must
    /// be committed. See `raft::Config` for the tuning arguments.
    #[new]
    #[pyo3(signature = (*, node_id, applied, hard_state, voters, learners, base, entries, election_tick, heartbeat_tick,
        max_size_per_msg, max_inflight_msgs, max_inflight_bytes=usize::MAX, pre_vote=true, check_quorum=true, priority=0,
        older=None))]
    #[allow(clippy::too_many_arguments)]
    fn new(
        node_id: u64,
        applied: u64,
        hard_state: (u64, u64, u64),
        voters: Vec<u64>,
        learners: Vec<u64>,
        base: (u64, u64),
        entries: Vec<Bound<'_, PyBytes>>,
        election_tick: usize,
        heartbeat_tick: usize,
        max_size_per_msg: u64,
        max_inflight_msgs: usize,
        max_inflight_bytes: usize,
        pre_vote: bool,
        check_quorum: bool,
        priority: i64,
        older: Option<(u64, Vec<(u64, u64)>)>,
    ) -> PyResult<Self> {
        let config = Config {
            id: node_id,
            election_tick,
            heartbeat_tick,
            applied,
            max_size_per_msg,
            max_inflight_msgs: RAFT_WINDOW,
            check_quorum,
            pre_vote,
            read_only_option: ReadOnlyOption::Safe,
            // Merged appends have no size limit, but each message must fit the transport.
            batch_append: false,
            priority,
            // `LogView::entries` recognizes the reads for a `Ready` by this value.
            max_committed_size_per_ready: raft::NO_LIMIT,
            ..Config::default()
        };
        let mut state = HardState::default();
        (state.term, state.vote, state.commit) = hard_state;
        let conf: ConfState = (voters, learners).into();
        let (last_index, term_starts) = older.unwrap_or((base.0, Vec::new()));
        let older = OlderEntries {
            last_index,
            term_starts,
        };
        let view = LogView::new(state, conf, base, older, convert::decode_all(&entries)?);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, view, &logger).map_err(to_py_error)?;
        Ok(RaftCore {
            node,
            pending: None,
            announced_conf_index: 0,
            claim: None,
            may_campaign: true,
            vote_delay: None,
            candidate_next_indexes: BTreeMap::new(),
            flow_control: FlowControl::new(max_inflight_msgs, max_inflight_bytes),
            stall_detector: StallDetector::default(),
        })
    }

    /// Advances the core's clock by one tick. Returns whether `ready` probably has something to
    /// return.
    fn tick(&mut self) -> bool {
        self.stall_detector.tick();
        if self.node.raft.state == StateRole::Leader {
            self.vote_delay = None;
        }
        if let Some(delay) = &mut self.vote_delay {
            delay.tick(&self.node.raft);
        }
        if !self.may_campaign {
            elections::tick_without_campaign(&mut self.node.raft);
            return true;
        }
        let has_timed_out = self.node.tick();
        let raft = &mut self.node.raft;
        if has_timed_out && raft.state == StateRole::Follower {
            // raft-rs does not campaign while a committed membership change is not applied yet.
            elections::report_log_end(raft);
        }
        has_timed_out
    }

    /// Permanently stops this node from starting elections. It still stores entries and votes.
    fn forbid_campaigns(&mut self) {
        self.may_campaign = false;
    }

    /// Makes this node vote only for the most up-to-date log, until a leader has sent it all
    /// committed entries. It waits `timeout_ticks` for unreachable voters. See `VoteDelay`.
    fn delay_vote(&mut self, timeout_ticks: usize) {
        self.vote_delay = Some(VoteDelay::new(timeout_ticks));
    }

    /// Processes encoded messages from a peer. Returns how many were rejected.
    fn step(&mut self, sender: u64, messages: Vec<Bound<'_, PyBytes>>) -> usize {
        let mut refused = 0;
        for bytes in messages {
            let Ok(mut message) = convert::decode::<Message>(bytes.as_bytes()) else {
                refused += 1;
                continue;
            };
            let admission = admit(&self.node.raft, sender, &mut message);
            if admission == Admission::Claim {
                let last = self.node.raft.raft_log.last_index();
                let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
                let acknowledged = if is_heartbeat { message.commit } else { 0 };
                self.claim = Some((sender, acknowledged, last));
            }
            if admission == Admission::Mismatch {
                probe_at_mismatch(&mut self.node.raft, &message);
            }
            let accepted = admission == Admission::Accept && self.step_within_limits(message);
            refused += usize::from(!accepted);
        }
        refused
    }

    /// Returns and clears the last claim, which suggests that a disk has lost log entries.
    ///
    /// The result is (sender, index, last index). The sender claims to be the leader, and that this
    /// node acknowledged the log up to `index`, although the local log ended at `last index`. If
    /// `index` is 0, the sender's log contradicts the entries that are committed here.
    ///
    /// Only the leader itself can confirm a claim, because the message may be forged or damaged.
    fn claim(&mut self) -> Option<(u64, u64, u64)> {
        self.claim.take()
    }

    /// Appends entries on the leader. Returns (first index, term), or None if they were refused.
    fn propose(&mut self, entries: Vec<Bound<'_, PyBytes>>) -> PyResult<Option<(u64, u64)>> {
        let entries = entries.iter().map(|data| Entry {
            data: data.as_bytes().to_vec(),
            ..Entry::default()
        });
        self.append(entries.collect())
    }

    /// Appends an entry that changes the membership, on the leader. `kind` is `add_learner`,
    /// `promote` or `remove`.
    ///
    /// Returns (index, term), or None if the change was refused because this node is not the leader,
    /// a leadership transfer is in progress, or `Status::changing` is true.
    fn propose_membership(
        &mut self,
        kind: &str,
        node_id: u64,
        data: Vec<u8>,
    ) -> PyResult<Option<(u64, u64)>> {
        // raft-rs would replace a second change by an empty entry.
        if configuration::is_change_pending(&self.node.raft) {
            return Ok(None);
        }
        let entry = configuration::build_entry(kind, node_id, data)
            .ok_or_else(|| PyValueError::new_err(format!("unknown membership change `{kind}`")))?;
        self.append(vec![entry])
    }

    /// Sets the membership, after the caller applied a membership entry or installed a state transfer.
    ///
    /// A leader that is no longer a voter steps down. Returns whether anything changed.
    fn configure(&mut self, voters: Vec<u64>, learners: Vec<u64>) -> PyResult<bool> {
        if self.pending.is_some() {
            return Err(PyRuntimeError::new_err(
                "the previous Ready has not been advanced",
            ));
        }
        let current = self.node.raft.prs().conf().to_conf_state();
        let steps = configuration::plan_changes(&current, &voters, &learners);
        for step in &steps {
            let conf = self.node.apply_conf_change(step).map_err(to_py_error)?;
            self.node.mut_store().set_conf_state(conf);
        }
        let raft = &mut self.node.raft;
        // raft-rs would let a non-voter remain leader. If that node was removed from the cluster,
        // raft-rs would panic after the next log write.
        if raft.state != StateRole::Follower && !raft.promotable() {
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
        Ok(!steps.is_empty())
    }

    /// Requests read states, one for each context.
    fn read_index(&mut self, contexts: Vec<Vec<u8>>) {
        for context in contexts {
            self.node.read_index(context);
        }
    }

    fn campaign(&mut self) -> PyResult<()> {
        if !self.may_campaign {
            return Ok(());
        }
        self.node.campaign().map_err(to_py_error)
    }

    /// Returns the next batch of actions, or None. After a batch, call `advance` before other methods.
    fn ready(&mut self, py: Python<'_>) -> PyResult<Option<Ready>> {
        if self.pending.is_some() {
            return Err(PyRuntimeError::new_err(
                "the previous Ready has not been advanced",
            ));
        }
        self.flow_control.fill_windows(&mut self.node.raft);
        if !self.node.has_ready() {
            return Ok(None);
        }
        let commit_first = self.commit_first();
        add_acknowledged_terms(&mut self.node.raft);
        let mut ready = self.node.ready();
        let plain = Ready::from_raft(py, &mut ready, commit_first)?;
        self.pending = Some(ready);
        Ok(Some(plain))
    }

    /// Reports that the last `Ready` is on disk, and that its state transfer, if any, is installed.
    fn advance(&mut self, py: Python<'_>) -> PyResult<LightReady> {
        let Some(mut ready) = self.pending.take() else {
            return Err(PyRuntimeError::new_err("there is no Ready to advance"));
        };
        let installed = ready.snapshot().get_metadata().index;
        if installed != 0 {
            let metadata = ready.snapshot().get_metadata().clone();
            self.node.mut_store().reset(&metadata);
        }
        let entries = ready.take_entries();
        self.node.mut_store().append(entries);
        let mut light = self.node.advance_append(ready);
        if installed != 0 {
            self.node.advance_apply_to(installed);
        }
        LightReady::from_raft(py, &mut light, self.commit_first())
    }

    /// Reports that entries up to `index` have been applied. The index is
    /// limited to entries that are committed and on disk here.
    fn advance_apply_to(&mut self, index: u64) {
        let log = &self.node.raft.raft_log;
        let reachable = index.min(log.committed).min(log.persisted);
        if reachable > log.applied {
            self.node.advance_apply_to(reachable);
        }
    }

    /// Returns [(index, term, data, is a membership change)] for committed entries in [low, high).
    ///
    /// The result is limited to `max_bytes`, but includes the first entry of the range unless that
    /// entry is only on disk. For a membership change, `data` is the value that was passed to
    /// `propose_membership`.
    fn entries(&self, py: Python<'_>, low: u64, high: u64, max_bytes: u64) -> PyResult<Py<PyList>> {
        let view = self.node.store();
        if low < view.first()
            || high > self.node.raft.raft_log.committed + 1
            || high > view.last() + 1
            || low > high
        {
            return Err(PyValueError::new_err(format!(
                "entries {low} to {high} are not in the committed log (the log covers {} to {})",
                view.first(),
                view.last()
            )));
        }
        convert::unpack_entries(py, &view.slice(low, high, Some(max_bytes)))
    }

    /// Returns the index of an entry that must be read from disk and passed to `add_fetched`, or None.
    ///
    /// The entry is the next one for a follower, or the one at `apply_index`, which the caller wants to
    /// apply (0: none). Fetched entries that none of them needs next are freed.
    fn plan_fetch(&mut self, apply_index: u64) -> Option<u64> {
        let raft = &self.node.raft;
        let mut next_indexes = vec![apply_index];
        let mut awaited_indexes = vec![apply_index];
        if raft.state == StateRole::Leader {
            for (_, peer) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
                next_indexes.push(peer.next_idx);
                if !peer.is_paused() {
                    awaited_indexes.push(peer.next_idx);
                }
            }
        }
        if raft.leader_id != raft::INVALID_ID {
            self.candidate_next_indexes.clear();
        }
        next_indexes.extend(self.candidate_next_indexes.values());
        awaited_indexes.extend(self.candidate_next_indexes.values());
        let view = self.node.mut_store();
        view.retain_fetched(&next_indexes);
        awaited_indexes
            .into_iter()
            .filter(|index| view.is_only_on_disk(*index))
            .min()
    }

    /// Takes encoded entries that were read from disk, and resumes the followers that wait for them.
    /// Returns false if they are not consecutive entries of this log.
    fn add_fetched(&mut self, entries: Vec<Bound<'_, PyBytes>>) -> bool {
        let Ok(entries) = convert::decode_all(&entries) else {
            return false;
        };
        let first_index = entries.first().map_or(0, |entry| entry.index);
        let indexes = first_index..first_index + entries.len() as u64;
        if !self.node.mut_store().add_fetched(entries) {
            return false;
        }
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Leader {
            let mut waiting: Vec<u64> = raft
                .prs()
                .iter()
                .filter(|(id, peer)| **id != raft.id && indexes.contains(&peer.next_idx))
                .map(|(id, _)| *id)
                .collect();
            waiting.sort_unstable();
            for follower in waiting {
                raft.send_append(follower);
            }
        }
        true
    }

    /// Removes the oldest committed entries up to `max_index` from the cache, until it occupies at
    /// most `keep_bytes`. They stay in the log.
    fn evict(&mut self, max_index: u64, keep_bytes: u64) {
        let log = &self.node.raft.raft_log;
        let evictable = max_index.min(log.committed).min(log.persisted);
        self.node.mut_store().evict(evictable, keep_bytes);
    }

    /// The memory that the cached entries occupy, in bytes.
    #[getter]
    fn cached_bytes(&self) -> u64 {
        self.node.store().bytes()
    }

    /// The index from which all entries are in memory.
    #[getter]
    fn first_cached_index(&self) -> u64 {
        self.node.store().first_cached()
    }

    /// Returns [(index, term, encoded entry)] for the end of the cache: all entries after `index`, and
    /// up to `earlier_bytes` of the entries before them.
    fn encode_tail(&self, py: Python<'_>, index: u64, earlier_bytes: u64) -> PyResult<Py<PyList>> {
        convert::encode_entries(py, &self.node.store().tail(index, earlier_bytes))
    }

    /// Returns the term of an entry, or None if the entry is not in the log.
    fn term_at(&self, index: u64) -> Option<u64> {
        match self.node.raft.raft_log.term(index) {
            Ok(0) | Err(_) => None,
            Ok(term) => Some(term),
        }
    }

    /// Removes the entries up to `index` from the log, but only applied ones.
    fn compact(&mut self, index: u64) -> PyResult<()> {
        let applied = self.node.raft.raft_log.applied;
        self.node
            .mut_store()
            .compact(index.min(applied))
            .map_err(to_py_error)
    }

    /// Builds the message that describes a checkpoint to follower `to`. `voters` and `learners` are
    /// the membership at the checkpoint's `position`, which is (index, term).
    fn build_snapshot_message<'py>(
        &self,
        py: Python<'py>,
        to: u64,
        position: (u64, u64),
        voters: Vec<u64>,
        learners: Vec<u64>,
    ) -> PyResult<Bound<'py, PyBytes>> {
        let mut message = Message {
            to,
            from: self.node.raft.id,
            term: position.1,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgSnapshot);
        let metadata = message.mut_snapshot().mut_metadata();
        (metadata.index, metadata.term) = position;
        metadata.set_conf_state((voters, learners).into());
        convert::encode(py, &message)
    }

    /// Resets the log to the position of the state transfer in `message`, unless the log contains
    /// that position. The caller must have installed the state already.
    ///
    /// The state is committed, so it is valid in any term. The message is not stepped, because
    /// raft-rs would take its sender for the leader. See `probe_after_state_transfer`.
    fn restore(&mut self, message: &[u8]) -> PyResult<()> {
        let mut message = convert::decode_snapshot(message)?;
        let raft = &mut self.node.raft;
        if message.term > raft.term && is_plausible_term(raft, message.term) {
            raft.become_follower(message.term, raft::INVALID_ID);
        } else if raft.state != StateRole::Follower {
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
        raft.restore(message.take_snapshot());
        Ok(())
    }

    /// Reports that appends to a node may have been lost. A leader steps down if appends keep
    /// failing, and the remaining followers cannot form a quorum with it.
    fn report_unreachable(&mut self, node_id: u64) {
        self.node.report_unreachable(node_id);
        let raft = &mut self.node.raft;
        if self.stall_detector.record_failure(raft, node_id) {
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    fn transfer_leader(&mut self, to: u64) {
        self.node.transfer_leader(to);
    }

    fn set_priority(&mut self, priority: i64) {
        self.node.set_priority(priority);
    }

    /// Overrides the randomized election timeout until this node's role or term changes.
    ///
    /// This makes runs reproducible. `ticks` must be in [election_tick, 2 * election_tick).
    fn set_randomized_election_timeout(&mut self, ticks: usize) -> PyResult<()> {
        let min_ticks = self.node.raft.election_timeout();
        if ticks < min_ticks || ticks >= 2 * min_ticks {
            return Err(PyValueError::new_err(format!(
                "{ticks} is not in [{min_ticks}, {})",
                2 * min_ticks
            )));
        }
        self.node.raft.set_randomized_election_timeout(ticks);
        Ok(())
    }

    fn status(&self) -> Status {
        Status::from_raft(&self.node, self.vote_delay.as_ref())
    }
}

impl RaftCore {
    /// Processes an admitted message under the rules of `elections`. Returns whether it was accepted.
    fn step_within_limits(&mut self, mut message: Message) -> bool {
        let raft = &mut self.node.raft;
        let mut is_allowed = true;
        if let Some(delay) = &mut self.vote_delay {
            is_allowed = delay.admit(raft, &message);
            if elections::proves_log_complete(raft, &message) {
                self.vote_delay = None;
            }
        }
        if !self.may_campaign {
            if elections::is_from_shorter_log(raft, &message) {
                // If the entries are only on disk, `plan_fetch` reads them for the next request.
                self.candidate_next_indexes
                    .insert(message.from, message.index + 1);
                elections::send_missing_entries(raft, &message);
                return true;
            }
            is_allowed &= message.get_msg_type() != MessageType::MsgTimeoutNow;
        }
        if !is_allowed {
            return false;
        }
        let missing_entries = MissingEntries::take_from(&mut message);
        let accepted = self.accept(message).is_ok();
        // Append only now, because the message may have raised the term to the term of its entries.
        if let Some(entries) = missing_entries {
            entries.append_to(&mut self.node.raft);
        }
        accepted
    }

    /// Passes a peer's message to raft-rs, with two optimizations that save messages.
    ///
    /// 1. Follower reads skip the heartbeat round if the leader and that follower form a quorum. The
    ///    round normally proves that no newer leader had acknowledged a write when the read began.
    ///    But a follower asks only the leader of its own term, so it had not voted for a newer leader
    ///    when it asked, and this node still has not. No newer leader can have existed.
    /// 2. A follower does not respond to an empty append that only advances its commit index,
    ///    because it already acknowledged the entries. If that acknowledgement was lost, the leader
    ///    notices at a heartbeat and sends another empty append. The follower responds to the first
    ///    one that commits nothing.
    fn accept(&mut self, message: Message) -> raft::Result<()> {
        let is_empty_append =
            message.get_msg_type() == MessageType::MsgAppend && message.entries.is_empty();
        let committed = self.node.raft.raft_log.committed;
        if message.get_msg_type() == MessageType::MsgReadIndex {
            let raft = &mut self.node.raft;
            let leader_and_follower = [raft.id, message.from].into_iter().collect();
            if raft.prs().has_quorum(&leader_and_follower) {
                // With this option, raft-rs answers without heartbeats.
                raft.read_only.option = ReadOnlyOption::LeaseBased;
            }
        }

        if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
            self.probe_after_state_transfer(&message);
        }

        let accepted = step_without_resending(&mut self.node, message);
        let raft = &mut self.node.raft;
        raft.read_only.option = ReadOnlyOption::Safe;

        if is_empty_append && raft.raft_log.committed > committed {
            // Drop the response that `step` just queued.
            raft.msgs.pop();
        }
        self.flow_control.fill_windows(raft);
        accepted
    }

    /// Resumes replication to a follower that has installed a checkpoint, whichever node sent it.
    ///
    /// Once a follower needs a compacted entry, raft-rs sends it no more appends. But every heartbeat
    /// response contains the follower's commit index, so the leader probes there if its log reaches
    /// back that far. Only the answer to that probe counts as an acknowledgement.
    fn probe_after_state_transfer(&mut self, response: &Message) {
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Leader || response.term != raft.term {
            return;
        }
        let first_index = raft.raft_log.first_index();
        let next_index = response.commit + 1;
        let can_resume = (first_index..=raft.raft_log.last_index() + 1).contains(&next_index);
        if let Some(progress) = raft.mut_prs().get_mut(response.from)
            && can_resume
            && progress.next_idx < first_index
        {
            progress.become_probe();
            progress.next_idx = next_index;
        }
    }

    fn append(&mut self, entries: Vec<Entry>) -> PyResult<Option<(u64, u64)>> {
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Leader || entries.is_empty() {
            return Ok(None);
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = raft.id;
        message.set_entries(entries);
        let first = raft.raft_log.last_index() + 1;
        match raft.step(message) {
            Ok(()) => {
                self.flow_control.fill_windows(raft);
                Ok(Some((first, raft.term)))
            }
            Err(raft::Error::ProposalDropped) => Ok(None),
            Err(error) => Err(to_py_error(error)),
        }
    }

    /// Returns true once per membership change, when it is committed. See `Ready::commit_first`.
    fn commit_first(&mut self) -> bool {
        let raft = &self.node.raft;
        let change = raft.pending_conf_index;
        let newly_committed = raft.state == StateRole::Leader
            && change > self.announced_conf_index
            && raft.raft_log.committed >= change;
        if newly_committed {
            self.announced_conf_index = change;
        }
        newly_committed
    }
}
