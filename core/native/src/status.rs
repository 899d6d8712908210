//! A read-only copy of the Raft core's state, for monitoring.

use pyo3::prelude::*;
use raft::RawNode;

use crate::configuration;
use crate::convert;
use crate::elections::{VoteDelay, VoteDelayStatus};
use crate::view::LogView;

#[pyclass(frozen, get_all, module = "quiesce_core._native")]
pub struct Status {
    term: u64,
    vote: u64,
    commit: u64,
    applied: u64,
    first_index: u64,
    last_index: u64,
    leader: u64,
    role: u8,
    /// The target of the current leadership transfer, or 0.
    transferee: u64,
    /// On the leader: [(node, match index, next index)].
    progress: Vec<(u64, u64, u64)>,
    voters: Vec<u64>,
    learners: Vec<u64>,
    /// On the leader: whether a membership change must wait.
    changing: bool,
    /// None unless the vote is delayed.
    vote_delay: Option<VoteDelayStatus>,
}

impl Status {
    /// Copies the current state of a node. All lists are sorted by node id.
    pub fn from_raft(node: &RawNode<LogView>, vote_delay: Option<&VoteDelay>) -> Self {
        let status = node.status();
        let mut progress = Vec::new();
        if let Some(tracker) = status.progress {
            for (id, peer) in tracker.iter() {
                progress.push((*id, peer.matched, peer.next_idx));
            }
        }
        progress.sort_unstable();
        let mut conf = node.raft.prs().conf().to_conf_state();
        conf.voters.sort_unstable();
        conf.learners.sort_unstable();
        Status {
            term: status.hs.term,
            vote: status.hs.vote,
            commit: status.hs.commit,
            applied: status.applied,
            first_index: node.store().first(),
            last_index: node.raft.raft_log.last_index(),
            leader: status.ss.leader_id,
            role: convert::role_number(status.ss.raft_state),
            transferee: node.raft.lead_transferee.unwrap_or(0),
            progress,
            voters: conf.voters,
            learners: conf.learners,
            changing: configuration::is_change_pending(&node.raft),
            vote_delay: vote_delay.map(|delay| delay.get_status(&node.raft)),
        }
    }
}
