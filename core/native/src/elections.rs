//! Restricts how a node takes part in elections after its disk was damaged. See decision 0190.

use std::collections::HashMap;

use raft::eraftpb::{Message, MessageType};
use raft::Raft;

use crate::view::LogView;

/// (term, index) of the last entry of a log. Tuple order matches Raft's election restriction
/// (section 5.4.1 of the paper).
type LogEnd = (u64, u64);

/// Delays the vote of a node that may have lost an entry after acknowledging it.
///
/// If that entry was committed, another voter still stores it. The node therefore votes only for a
/// candidate whose log is the most complete among all voters. It learns where their logs end from
/// pre-vote requests, which every voter without a leader sends regularly.
#[derive(Default)]
pub struct VoteDelay {
    log_ends: HashMap<u64, LogEnd>,
}

impl VoteDelay {
    /// Records the sender's log end from a vote request. Returns whether raft-rs may see the message.
    pub fn admit(&mut self, raft: &Raft<LogView>, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                let candidate_end = (message.log_term, message.index);
                let known_end = self.log_ends.entry(message.from).or_default();
                *known_end = candidate_end.max(*known_end);
                self.is_most_complete(raft, candidate_end)
            }
            // With a majority of pre-votes, this node would vote for itself.
            MessageType::MsgRequestPreVoteResponse if !message.reject => {
                let log = &raft.raft_log;
                self.is_most_complete(raft, (log.last_term(), log.last_index()))
            }
            _ => true,
        }
    }

    fn is_most_complete(&self, raft: &Raft<LogView>, log_end: LogEnd) -> bool {
        let voters = raft.prs().conf().to_conf_state().voters;
        voters
            .iter()
            .filter(|voter| **voter != raft.id)
            .all(|voter| self.log_ends.get(voter).is_some_and(|end| *end <= log_end))
    }
}

/// Advances the clock of a follower that must never campaign. Like any other follower, it forgets a
/// silent leader, so that it can vote for the next one.
pub fn tick_without_campaign(raft: &mut Raft<LogView>) {
    raft.election_elapsed += 1;
    if raft.pass_election_timeout() {
        raft.become_follower(raft.term, raft::INVALID_ID);
    }
}
