//! Validates messages from peers before `RaftCore::step` passes them to raft-rs.
//!
//! raft-rs trusts its peers: an impossible index, a term of 0 or an unknown enum value causes a
//! panic, which aborts the process. This module therefore rejects messages that no correct peer
//! could have sent. Messages from unknown senders are accepted, because this node's membership may
//! be out of date, but an unknown sender cannot depose a live leader.
//!
//! These checks are independent of the transport, which decides who may connect, and as which node.

use std::cmp::Ordering;
use std::collections::HashSet;

use raft::eraftpb::{EntryType, Message, MessageType, Snapshot};
use raft::{INVALID_ID, Raft, StateRole};

use crate::view::LogView;

/// Real terms and indexes stay far below this limit. Larger values could overflow later.
const MAX_TERM_OR_INDEX: u64 = 1 << 62;
/// The limit on how far one message may raise the term: one election per second for 34 years.
const MAX_TERM_INCREASE: u64 = 1 << 30;
const MAX_CONTEXT_BYTES: usize = 64;

#[derive(PartialEq, Eq)]
pub enum Admission {
    Accept,
    Refuse,
    /// A leader's heartbeat commits entries that are missing from this node's log, or its append
    /// contradicts entries that are committed here. See `RaftCore::claim`.
    Claim,
    /// A follower acknowledges an entry that this log does not contain.
    Mismatch,
}

/// Decides whether raft-rs may process a message that the transport received from node `sender`.
///
/// Checks the addresses, number ranges and term first, then the rules for the message type. Also
/// clears the commit index in a vote message from a non-voter.
pub fn admit(raft: &Raft<LogView>, sender: u64, message: &mut Message) -> Admission {
    use MessageType::*;
    let Some(kind) = MessageType::from_i32(message.msg_type) else {
        return Admission::Refuse;
    };
    let sender_is_voter = raft.prs().conf().voters().contains(sender);
    if !is_addressed(raft, sender, message)
        || !is_in_range(message)
        || !is_acceptable_term(raft, kind, sender_is_voter, message)
    {
        return Admission::Refuse;
    }

    let is_vote_message = matches!(
        kind,
        MsgRequestVote | MsgRequestPreVote | MsgRequestVoteResponse | MsgRequestPreVoteResponse
    );
    if is_vote_message && !sender_is_voter {
        // raft-rs commits up to the commit index in a vote message. Only voters are trusted to
        // report this index.
        message.commit = 0;
        message.commit_term = 0;
    }

    let log = &raft.raft_log;
    let last_index = log.last_index();
    let is_current_term = message.term == raft.term;
    // A term has at most one leader.
    let may_lead = !is_current_term || [INVALID_ID, sender].contains(&raft.leader_id);
    let sender_is_leader = is_current_term && raft.leader_id == sender;
    // A node acknowledges its last entry, or requests votes, only after its log is on disk. Until
    // then, a response to either action cannot be genuine.
    let is_persisted = log.persisted == last_index;
    let is_valid = match kind {
        MsgAppend => {
            let is_valid = may_lead && is_consecutive(message);
            if is_valid && message.term >= raft.term && contradicts_committed(raft, message) {
                return Admission::Claim;
            }
            is_valid
        }
        MsgHeartbeat => {
            if may_lead && message.term >= raft.term && message.commit > last_index {
                return Admission::Claim;
            }
            may_lead
        }
        MsgAppendResponse if !is_current_term => true,
        MsgAppendResponse if message.reject => !is_stale_rejection(raft, message),
        MsgAppendResponse if !is_verified_match(raft, message) => return Admission::Mismatch,
        MsgAppendResponse => true,
        MsgHeartbeatResponse => true,
        MsgRequestVote | MsgRequestPreVote => message.log_term < message.term,
        // See `elections::send_missing_entries`.
        MsgRequestPreVoteResponse if !message.entries.is_empty() => {
            sender_is_voter && message.reject && is_consecutive(message)
        }
        MsgRequestVoteResponse | MsgRequestPreVoteResponse => is_persisted,
        MsgTimeoutNow => sender_is_leader && is_persisted,
        MsgReadIndex => {
            raft.state == StateRole::Leader
                && raft.prs().get(sender).is_some()
                && message.entries.len() == 1
                && message.entries[0].data.len() <= MAX_CONTEXT_BYTES
        }
        MsgReadIndexResp => sender_is_leader && message.entries.len() == 1,
        // Proposals are made on the leader, and state transfers arrive through `restore`. The other
        // types are not sent between nodes.
        _ => false,
    };
    if is_valid {
        Admission::Accept
    } else {
        Admission::Refuse
    }
}

/// Whether an append shows that the sender's log lacks an entry that is committed here.
///
/// raft-rs would acknowledge an append below the commit index without comparing any terms.
fn contradicts_committed(raft: &Raft<LogView>, append: &Message) -> bool {
    let log = &raft.raft_log;
    let base_index = log.first_index() - 1;
    // Terms never decrease along a log, so the nearest committed entry that is still in this log
    // limits the term of an entry outside that range.
    let contradicts = |index: u64, term: u64| {
        let nearest_index = index.clamp(base_index, log.committed);
        let nearest_term = log.term(nearest_index).unwrap_or(term);
        match index.cmp(&nearest_index) {
            Ordering::Less => term > nearest_term,
            Ordering::Equal => term != nearest_term,
            Ordering::Greater => term < nearest_term,
        }
    };
    contradicts(append.index, append.log_term)
        || append
            .entries
            .iter()
            .any(|entry| contradicts(entry.index, entry.term))
}

/// Adds the term of the acknowledged entry to each outgoing acknowledgement, for `is_verified_match`.
pub fn add_acknowledged_terms(raft: &mut Raft<LogView>) {
    let log = &raft.r.raft_log;
    for message in &mut raft.msgs {
        if message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject {
            message.log_term = log.term(message.index).unwrap_or(0);
        }
    }
}

/// Whether an acknowledged entry is the entry that this log has at the same index.
///
/// A follower answers an append below its commit index by acknowledging its commit index, which the
/// append did not cover. A compacted index cannot be compared, but it commits nothing either.
fn is_verified_match(raft: &Raft<LogView>, acknowledgement: &Message) -> bool {
    let log = &raft.raft_log;
    let index = acknowledgement.index;
    index + 1 < log.first_index()
        || (index <= log.last_index() && log.match_term(index, acknowledgement.log_term))
}

/// Makes the leader probe a follower where their logs differ, so that the follower notices it too.
pub fn probe_at_mismatch(raft: &mut Raft<LogView>, acknowledgement: &Message) {
    let index = acknowledgement.index.min(raft.raft_log.last_index());
    if raft.state != StateRole::Leader {
        return;
    }
    if let Some(progress) = raft.mut_prs().get_mut(acknowledgement.from) {
        progress.become_probe();
        progress.next_idx = progress.next_idx.max(index + 1);
    }
}

/// Whether a rejected append asks for entries that the follower has already acknowledged.
///
/// raft-rs 0.7 would resend these entries, or start a state transfer if they are compacted
/// (tikv/raft-rs#557). A follower that really lost them detects the loss through `Admission::Claim`.
fn is_stale_rejection(raft: &Raft<LogView>, message: &Message) -> bool {
    let Some(progress) = raft.prs().get(message.from) else {
        return false;
    };
    // This is how raft-rs computes the next index, in `handle_append_response` and `maybe_decr_to`.
    let mut hint = message.reject_hint;
    if message.log_term > 0 {
        (hint, _) = raft.raft_log.find_conflict_by_term(hint, message.log_term);
    }
    let next_index = message.index.min(hint + 1);
    next_index <= progress.matched
}

fn is_addressed(raft: &Raft<LogView>, sender: u64, message: &Message) -> bool {
    message.from == sender && ![INVALID_ID, raft.id].contains(&sender) && message.to == raft.id
}

fn is_in_range(message: &Message) -> bool {
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    // Nodes never use `request_snapshot`, because state transfers are planned outside raft-rs.
    numbers.iter().all(|number| *number < MAX_TERM_OR_INDEX) && message.request_snapshot == 0
}

/// Whether the term of a message is plausible and, if it is newer, this node may adopt it.
///
/// A non-voter must not raise the term while the leader is alive, because that would depose it.
fn is_acceptable_term(
    raft: &Raft<LogView>,
    kind: MessageType,
    sender_is_voter: bool,
    message: &Message,
) -> bool {
    if kind == MessageType::MsgReadIndex {
        return message.term == 0;
    }
    // raft-rs treats a message without a term as a local one.
    if message.term == 0 || !is_plausible_term(raft, message.term) {
        return false;
    }
    let has_live_leader =
        raft.leader_id != INVALID_ID && raft.election_elapsed < raft.election_timeout();
    // A pre-vote request does not change the term.
    sender_is_voter
        || message.term <= raft.term
        || kind == MessageType::MsgRequestPreVote
        || !has_live_leader
}

/// Whether one message may raise the term to this value.
pub fn is_plausible_term(raft: &Raft<LogView>, term: u64) -> bool {
    term <= raft.term.saturating_add(MAX_TERM_INCREASE)
}

/// Whether the entries of an append have consecutive indexes after `message.index`, known types,
/// and terms that never decrease or exceed the term of the message.
fn is_consecutive(message: &Message) -> bool {
    // raft-rs returns term 0 for an index without an entry.
    if message.log_term == 0 {
        return message.index == 0 && message.entries.is_empty();
    }
    let mut previous_term = message.log_term;
    for (entry, expected_index) in message.entries.iter().zip(message.index + 1..) {
        let is_in_order = entry.index == expected_index && entry.term >= previous_term;
        if !is_in_order || EntryType::from_i32(entry.entry_type).is_none() {
            return false;
        }
        previous_term = entry.term;
    }
    previous_term <= message.term
}

/// Whether a state transfer has a plausible log position and a valid, non-joint membership.
pub fn is_valid_snapshot(snapshot: &Snapshot, term: u64) -> bool {
    let metadata = snapshot.get_metadata();
    let conf = metadata.get_conf_state();
    let members = conf.voters.iter().chain(&conf.learners);
    let distinct_members: HashSet<_> = members.clone().collect();
    (1..MAX_TERM_OR_INDEX).contains(&metadata.index)
        && (1..=term.min(MAX_TERM_OR_INDEX)).contains(&metadata.term)
        && !conf.voters.is_empty()
        && distinct_members.len() == members.count()
        && !distinct_members.contains(&INVALID_ID)
        && conf.voters_outgoing.is_empty()
        && conf.learners_next.is_empty()
        && !conf.auto_leave
}
