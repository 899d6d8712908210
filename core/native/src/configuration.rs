//! Builds raft-rs's membership changes, which decide which nodes are voters and which are learners.

use prost::Message;
use raft::Raft;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry,
    EntryType,
};

use crate::view::LogView;

fn single_change(kind: ConfChangeType, node_id: u64) -> ConfChangeSingle {
    let mut change = ConfChangeSingle {
        node_id,
        ..ConfChangeSingle::default()
    };
    change.set_change_type(kind);
    change
}

fn simple_conf_change(change: ConfChangeSingle) -> ConfChangeV2 {
    ConfChangeV2 {
        changes: vec![change],
        ..ConfChangeV2::default()
    }
}

/// Returns the log entry for a change, or None if `kind` is unknown. The entry carries `data` for
/// the caller.
pub fn build_entry(kind: &str, node_id: u64, data: Vec<u8>) -> Option<Entry> {
    let kind = match kind {
        "add_learner" => ConfChangeType::AddLearnerNode,
        "promote" => ConfChangeType::AddNode,
        "remove" => ConfChangeType::RemoveNode,
        _ => return None,
    };
    let mut entry = Entry {
        data: simple_conf_change(single_change(kind, node_id)).encode_to_vec(),
        context: data,
        ..Entry::default()
    };
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    Some(entry)
}

/// Whether a membership change may be in progress, or the leader has not committed an entry of its
/// own term yet.
pub fn is_change_pending(raft: &Raft<LogView>) -> bool {
    raft.has_pending_conf() || !raft.commit_to_current_term()
}

/// Returns the raft-rs configuration changes that turn the `current` membership into `voters` and
/// `learners`, in the order in which they must be applied.
pub fn plan_changes(current: &ConfState, voters: &[u64], learners: &[u64]) -> Vec<ConfChangeV2> {
    // Add voters first, so that there is always at least one.
    let missing = |from: &[u64], node: &u64| !from.contains(node);
    let mut changes = Vec::new();
    for node in voters.iter().filter(|node| missing(&current.voters, node)) {
        changes.push(single_change(ConfChangeType::AddNode, *node));
    }
    for node in learners
        .iter()
        .filter(|node| missing(&current.learners, node))
    {
        changes.push(single_change(ConfChangeType::AddLearnerNode, *node));
    }
    for node in current.voters.iter().chain(&current.learners) {
        if missing(voters, node) && missing(learners, node) {
            changes.push(single_change(ConfChangeType::RemoveNode, *node));
        }
    }
    if changes.len() < 2 || current.voters.is_empty() {
        return changes.into_iter().map(simple_conf_change).collect();
    }
    // A state transfer can require several changes at once. They use a joint configuration, so that
    // no entry is committed by the majority of an intermediate step.
    let mut enter = ConfChangeV2 {
        changes,
        ..ConfChangeV2::default()
    };
    enter.set_transition(ConfChangeTransition::Explicit);
    // An empty change leaves the joint configuration.
    let leave = ConfChangeV2::default();
    vec![enter, leave]
}
