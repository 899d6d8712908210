//! Flow control for a leader's appends. See section 1 of decision 0204.
//!
//! raft-rs 0.7 limits only the number of appends in flight. It also takes each heartbeat response as
//! a sign that an append was lost, and sends more entries. Our heartbeats overtake the appends, so on
//! a slow link that would queue entries without limit, or the same large entry again and again.
//!
//! raft-rs therefore gets a window of one append for each follower, which `FlowControl` reopens
//! while its own window has space. Like etcd's Raft library, it finds lost appends with empty ones.

use std::collections::{HashMap, VecDeque};

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Raft, RawNode, StateRole};

use crate::view::LogView;

/// The value for raft-rs's `max_inflight_msgs`.
pub const RAFT_WINDOW: usize = 1;

/// An append that the follower has not acknowledged yet.
struct SentAppend {
    last_index: u64,
    bytes: usize,
}

pub struct FlowControl {
    max_appends: usize,
    max_bytes: usize,
    /// For each follower, oldest first.
    windows: HashMap<u64, VecDeque<SentAppend>>,
}

impl FlowControl {
    /// The last append may exceed `max_bytes`, so that an entry of any size can be sent.
    pub fn new(max_appends: usize, max_bytes: usize) -> Self {
        FlowControl {
            max_appends,
            max_bytes,
            windows: HashMap::new(),
        }
    }

    /// Sends each follower as many entries as its window allows. Call this after anything that may
    /// have sent or acknowledged an append, and before the messages are taken from raft-rs.
    pub fn fill_windows(&mut self, raft: &mut Raft<LogView>) {
        if raft.state != StateRole::Leader {
            self.windows.clear();
            return;
        }
        let is_replicating = |node: &u64| {
            let progress = raft.prs().get(*node);
            *node != raft.id && progress.is_some_and(|it| it.state == ProgressState::Replicate)
        };
        self.windows.retain(|node, _| is_replicating(node));
        let nodes = raft.prs().iter().map(|(node, _)| *node);
        let mut followers: Vec<u64> = nodes.filter(is_replicating).collect();
        // The simulation needs the messages in a reproducible order.
        followers.sort_unstable();
        for follower in followers {
            while self.reopen_window(raft, follower) {
                raft.send_append(follower);
            }
        }
    }

    /// If raft-rs has used its window, records that append, and reopens the window if there is space.
    /// Returns whether raft-rs can now send further entries.
    fn reopen_window(&mut self, raft: &mut Raft<LogView>, follower: u64) -> bool {
        let Some(progress) = raft.prs().get(follower).filter(|it| it.ins.full()) else {
            return false;
        };
        let last_sent = progress.next_idx - 1;
        let window = self.windows.entry(follower).or_default();
        window.retain(|append| (progress.matched + 1..=last_sent).contains(&append.last_index));
        if window.back().map(|append| append.last_index) != Some(last_sent) {
            window.push_back(SentAppend {
                last_index: last_sent,
                bytes: measure_last_append(&raft.msgs, follower),
            });
        }

        let bytes: usize = window.iter().map(|append| append.bytes).sum();
        if window.len() >= self.max_appends || bytes >= self.max_bytes {
            return false;
        }
        if let Some(progress) = raft.mut_prs().get_mut(follower) {
            progress.ins.reset();
        }
        last_sent < raft.raft_log.last_index()
    }
}

/// Returns the size of the entries in the newest queued append to a follower.
fn measure_last_append(messages: &[Message], follower: u64) -> usize {
    let mut appends = messages.iter().filter(|message| {
        message.to == follower && message.get_msg_type() == MessageType::MsgAppend
    });
    let append = appends.rfind(|message| !message.entries.is_empty());
    append.map_or(0, |message| {
        message.entries.iter().map(|entry| entry.data.len()).sum()
    })
}

/// Passes a peer's message to raft-rs, but never lets a heartbeat response cause entries to be sent
/// to a follower whose earlier entries may still be on their way.
///
/// That follower gets an empty append instead, which travels behind those entries. If they were lost,
/// the response to the empty append reveals it.
pub fn step_without_resending(node: &mut RawNode<LogView>, message: Message) -> raft::Result<()> {
    let follower = message.from;
    let raft = &mut node.raft;
    if raft.state != StateRole::Leader || message.term != raft.term {
        return node.step(message);
    }
    let Some(progress) = raft.prs().get(follower) else {
        return node.step(message);
    };
    let (state, paused, next_index) = (progress.state, progress.paused, progress.next_idx);
    let is_waiting = progress.is_paused() && state != ProgressState::Snapshot;

    match message.get_msg_type() {
        MessageType::MsgHeartbeatResponse if is_waiting => {
            let Some(empty_append) = build_empty_append(raft, follower, next_index) else {
                // The log no longer contains the entries, so raft-rs cannot send them either.
                return node.step(message);
            };
            // In this state, raft-rs handles the response without sending anything to the follower.
            set_state(raft, follower, ProgressState::Snapshot, paused);
            let result = node.step(message);
            set_state(&mut node.raft, follower, state, paused);
            node.raft.msgs.push(empty_append);
            result
        }
        MessageType::MsgAppendResponse
            if state == ProgressState::Probe
                && !message.reject
                && message.index == progress.matched
                && message.index + 1 == next_index =>
        {
            // The follower got the empty append, but not the entries before it. raft-rs would ignore
            // this response, because it acknowledges nothing new.
            if let Some(progress) = raft.mut_prs().get_mut(follower) {
                progress.become_replicate();
            }
            if next_index <= raft.raft_log.last_index() {
                raft.send_append(follower);
            }
            node.step(message)
        }
        _ => node.step(message),
    }
}

fn set_state(raft: &mut Raft<LogView>, follower: u64, state: ProgressState, paused: bool) {
    if let Some(progress) = raft.mut_prs().get_mut(follower) {
        progress.state = state;
        progress.paused = paused;
    }
}

/// Returns None if the entry before `next_index` was compacted.
fn build_empty_append(raft: &Raft<LogView>, follower: u64, next_index: u64) -> Option<Message> {
    let index = next_index - 1;
    // raft-rs returns term 0 for an index without an entry.
    let log_term = raft.raft_log.term(index).ok().filter(|term| *term != 0)?;
    let mut message = Message {
        to: follower,
        from: raft.id,
        term: raft.term,
        index,
        log_term,
        commit: raft.raft_log.committed,
        ..Message::default()
    };
    message.set_msg_type(MessageType::MsgAppend);
    Some(message)
}

/// Notices a leader whose heartbeats reach a quorum, but whose appends do not, for example because
/// its network interface drops large packets. No follower would ever start an election.
#[derive(Default)]
pub struct StallDetector {
    ticks: usize,
    /// (term, commit index) at the time of the failures.
    position: (u64, u64),
    /// The ticks at which the append connection to each follower has failed first and last.
    failures: HashMap<u64, (usize, usize)>,
}

impl StallDetector {
    pub fn tick(&mut self) {
        self.ticks += 1;
    }

    /// Records that the append connection to a follower has failed. Returns whether this node is a
    /// leader that should step down.
    ///
    /// A follower counts as lost once its connection has failed again, more than an election timeout
    /// later, and no waiting entry was committed in between. A link that is only slow never fails.
    pub fn record_failure(&mut self, raft: &Raft<LogView>, follower: u64) -> bool {
        let log = &raft.raft_log;
        if raft.state != StateRole::Leader || log.committed == log.last_index() {
            return false;
        }
        if self.position != (raft.term, log.committed) {
            self.position = (raft.term, log.committed);
            self.failures.clear();
        }
        let now = self.ticks;
        self.failures.entry(follower).or_insert((now, now)).1 = now;

        let is_lost = |node: &u64| {
            let failure = self.failures.get(node);
            failure.is_some_and(|(first, last)| last - first > raft.election_timeout())
        };
        let nodes = raft.prs().iter().map(|(node, _)| *node);
        let remaining = nodes.filter(|node| !is_lost(node)).collect();
        !raft.prs().has_quorum(&remaining)
    }
}
