//! Restricts how a node takes part in elections after its disk was damaged. See decisions 0190 and
//! 0204.

use std::collections::{BTreeMap, BTreeSet};

use pyo3::prelude::*;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{GetEntriesContext, INVALID_ID, Raft, StateRole};

use crate::view::LogView;

/// (term, index) of the last entry of a log. Tuple order matches Raft's election restriction
/// (section 5.4.1 of the paper).
type LogEnd = (u64, u64);

/// How many terms a node skips before it votes without an unreachable voter. That voter may have led
/// terms that were recorded only in the lost end of this log. If one of them were used again, two
/// different entries could have the same index and term, and no node would notice.
const SKIPPED_TERMS: u64 = 1000;

struct LogEndReport {
    end: LogEnd,
    tick: usize,
}

/// Delays the vote of a node that may have lost an entry after acknowledging it.
///
/// If that entry was committed, another voter still stores it. The node therefore votes only for a
/// candidate whose log is the most up to date among all voters. It learns where their logs end from
/// pre-vote requests, which every voter without a leader sends regularly. A voter is ignored only
/// after it has sent none for `timeout_ticks`.
pub struct VoteDelay {
    timeout_ticks: usize,
    /// The ticks since this node started, or last had a leader.
    leaderless_ticks: usize,
    /// Includes senders that are not known as voters, because the membership may be out of date.
    reports: BTreeMap<u64, LogEndReport>,
    has_skipped_terms: bool,
}

/// What a delayed vote is waiting for.
#[pyclass(frozen, get_all, module = "quiesce_core._native")]
#[derive(Clone)]
pub struct VoteDelayStatus {
    /// The voters that have not reported where their logs end.
    silent_voters: Vec<u64>,
    /// Whether the silent voters are no longer awaited.
    is_overdue: bool,
    /// The node with the most up-to-date log, or 0 if no reported log is ahead of this node's log.
    longest_log_node: u64,
}

impl VoteDelay {
    pub fn new(timeout_ticks: usize) -> Self {
        VoteDelay {
            timeout_ticks,
            leaderless_ticks: 0,
            reports: BTreeMap::new(),
            has_skipped_terms: false,
        }
    }

    /// Advances the clock, and forgets the reports of nodes that have become unreachable.
    pub fn tick(&mut self, raft: &Raft<LogView>) {
        if raft.leader_id != INVALID_ID {
            // The logs are growing, so the wait starts again if this leader is lost.
            *self = VoteDelay::new(self.timeout_ticks);
            return;
        }
        self.leaderless_ticks += 1;
        let oldest_tick = self.leaderless_ticks.saturating_sub(self.timeout_ticks);
        self.reports.retain(|_, report| report.tick >= oldest_tick);
    }

    /// Records the sender's log end from a vote request. Returns whether raft-rs may see the message.
    pub fn admit(&mut self, raft: &mut Raft<LogView>, message: &Message) -> bool {
        let candidate_end = match message.get_msg_type() {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                let end = (message.log_term, message.index);
                self.record_report(message.from, end);
                end
            }
            // With a majority of pre-votes, this node would vote for itself.
            MessageType::MsgRequestPreVoteResponse if !message.reject => get_log_end(raft),
            // A leadership transfer skips the pre-vote.
            MessageType::MsgTimeoutNow => return false,
            _ => return true,
        };
        if self.reports.values().any(|other| other.end > candidate_end) {
            return false;
        }
        if self.list_silent_voters(raft).is_empty() {
            return true;
        }
        if !self.is_overdue() {
            return false;
        }
        if !self.has_skipped_terms {
            self.has_skipped_terms = true;
            raft.become_follower(raft.term + SKIPPED_TERMS, INVALID_ID);
        }
        true
    }

    pub fn get_status(&self, raft: &Raft<LogView>) -> VoteDelayStatus {
        let own_end = get_log_end(raft);
        let longest_log = self
            .reports
            .iter()
            .filter(|(_, report)| report.end > own_end)
            .max_by_key(|(_, report)| report.end);
        VoteDelayStatus {
            silent_voters: self.list_silent_voters(raft),
            is_overdue: self.is_overdue(),
            longest_log_node: longest_log.map_or(INVALID_ID, |(node, _)| *node),
        }
    }

    fn record_report(&mut self, node: u64, end: LogEnd) {
        // A shorter log may come from a delayed message, so it counts only once the longer one expires.
        if self.reports.get(&node).is_none_or(|known| known.end <= end) {
            let tick = self.leaderless_ticks;
            self.reports.insert(node, LogEndReport { end, tick });
        }
    }

    fn is_overdue(&self) -> bool {
        self.leaderless_ticks >= self.timeout_ticks
    }

    fn list_silent_voters(&self, raft: &Raft<LogView>) -> Vec<u64> {
        list_other_voters(raft)
            .filter(|voter| !self.reports.contains_key(voter))
            .collect()
    }
}

/// Whether a message proves that this log contains every committed entry, which ends a vote delay.
///
/// A message from the leader is not enough, because the lost entries may still be on their way.
pub fn proves_log_complete(raft: &Raft<LogView>, message: &Message) -> bool {
    let is_from_leader = matches!(
        message.get_msg_type(),
        MessageType::MsgAppend | MessageType::MsgHeartbeat
    );
    is_from_leader
        && message.term == raft.term
        && raft.raft_log.match_term(message.commit, message.term)
}

/// Advances the clock of a follower that must never campaign. Like any other follower, it forgets a
/// silent leader, so that it can vote for the next one.
pub fn tick_without_campaign(raft: &mut Raft<LogView>) {
    raft.election_elapsed += 1;
    if raft.pass_election_timeout() {
        raft.become_follower(raft.term, INVALID_ID);
        report_log_end(raft);
    }
}

/// Tells the other voters where this log ends, for their `VoteDelay`, without starting an election.
///
/// The report is a pre-vote request, which changes nothing on its receiver. This node remains a
/// follower, so it ignores the pre-votes that it is granted.
pub fn report_log_end(raft: &mut Raft<LogView>) {
    if !raft.promotable() {
        return;
    }
    let (log_term, index) = get_log_end(raft);
    for voter in list_other_voters(raft) {
        let mut request = Message {
            from: raft.id,
            to: voter,
            term: raft.term + 1,
            log_term,
            index,
            ..Message::default()
        };
        request.set_msg_type(MessageType::MsgRequestPreVote);
        raft.msgs.push(request);
    }
}

/// Whether a message is the pre-vote request of a voter whose log is a proper prefix of this log,
/// while there is no leader.
pub fn is_from_shorter_log(raft: &Raft<LogView>, message: &Message) -> bool {
    let log = &raft.raft_log;
    message.get_msg_type() == MessageType::MsgRequestPreVote
        && raft.leader_id == INVALID_ID
        && raft.prs().conf().voters().contains(message.from)
        && (log.first_index() - 1..log.last_index()).contains(&message.index)
        && log.match_term(message.index, message.log_term)
}

/// Rejects the pre-vote request of a shorter log with the next entries, if they are in memory.
///
/// A node that must never campaign does this, because no leader can be elected while only this node
/// has the most up-to-date log.
pub fn send_missing_entries(raft: &mut Raft<LogView>, request: &Message) {
    let context = GetEntriesContext::empty(true);
    let log = &raft.raft_log;
    let Ok(entries) = log.entries(request.index + 1, raft.max_msg_size, context) else {
        return;
    };
    let mut rejection = Message {
        from: raft.id,
        to: request.from,
        term: raft.term,
        reject: true,
        log_term: request.log_term,
        index: request.index,
        entries,
        ..Message::default()
    };
    rejection.set_msg_type(MessageType::MsgRequestPreVoteResponse);
    raft.msgs.push(rejection);
}

/// The entries of a rejected pre-vote, as `send_missing_entries` sent them.
pub struct MissingEntries {
    after: LogEnd,
    entries: Vec<Entry>,
}

impl MissingEntries {
    /// Removes the entries from a message, if it is a pre-vote response that contains any.
    pub fn take_from(message: &mut Message) -> Option<Self> {
        let has_entries = message.get_msg_type() == MessageType::MsgRequestPreVoteResponse
            && !message.entries.is_empty();
        has_entries.then(|| MissingEntries {
            after: (message.log_term, message.index),
            entries: message.take_entries(),
        })
    }

    /// Appends the entries if they still continue the log, and there is still no leader.
    ///
    /// This is safe because nothing is truncated or acknowledged, and the log remains a prefix of the
    /// log of the leader that created its last entry.
    pub fn append_to(self, raft: &mut Raft<LogView>) {
        let is_waiting = raft.leader_id == INVALID_ID && raft.state != StateRole::Candidate;
        let has_known_terms = self.entries.iter().all(|entry| entry.term <= raft.term);
        if is_waiting && has_known_terms && self.after == get_log_end(raft) {
            raft.raft_log.append(&self.entries);
        }
    }
}

fn get_log_end(raft: &Raft<LogView>) -> LogEnd {
    (raft.raft_log.last_term(), raft.raft_log.last_index())
}

/// Returns the other voters in ascending order, which keeps simulations reproducible.
fn list_other_voters(raft: &Raft<LogView>) -> impl Iterator<Item = u64> + use<> {
    let mut voters: BTreeSet<u64> = raft.prs().conf().voters().ids().iter().collect();
    voters.remove(&raft.id);
    voters.into_iter()
}
