//! Implements raft-rs's `Storage` trait with an in-memory copy of the log since the last compaction.

use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

/// The maximum overhead of one entry in a message, in bytes.
const ENTRY_OVERHEAD: u64 = 32;

pub struct LogView {
    hard_state: HardState,
    conf_state: ConfState,
    /// Index and term of the last compacted entry, which precedes the first entry in memory.
    base_index: u64,
    base_term: u64,
    entries: VecDeque<Entry>,
    bytes: u64,
}

impl LogView {
    pub fn new(
        hard_state: HardState,
        conf_state: ConfState,
        base: (u64, u64),
        entries: Vec<Entry>,
    ) -> Self {
        let mut view = LogView {
            hard_state,
            conf_state,
            base_index: base.0,
            base_term: base.1,
            entries: VecDeque::new(),
            bytes: 0,
        };
        view.append(entries);
        view
    }

    pub fn first(&self) -> u64 {
        self.base_index + 1
    }

    pub fn last(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }

    /// The total payload size of the entries in memory, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends consecutive entries, after discarding any existing entries at the same or higher
    /// indexes. Panics if they would leave a gap or replace a compacted entry.
    pub fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.base_index && first.index <= self.last() + 1,
            "cannot append entry {} to a log that covers {} to {}",
            first.index,
            self.first(),
            self.last()
        );
        while self.last() >= first.index {
            let dropped = self.entries.pop_back().expect("the log is not empty");
            self.bytes -= dropped.get_data().len() as u64;
        }
        for entry in entries {
            assert_eq!(
                entry.index,
                self.last() + 1,
                "entries of a batch must be consecutive"
            );
            self.bytes += entry.get_data().len() as u64;
            self.entries.push_back(entry);
        }
    }

    /// Removes the entries up to `index`, which must be in the log.
    pub fn compact(&mut self, index: u64) -> Result<()> {
        if index <= self.base_index {
            return Ok(());
        }
        let term = self.term(index)?;
        for _ in self.base_index..index {
            let dropped = self.entries.pop_front().expect("the index is in the log");
            self.bytes -= dropped.get_data().len() as u64;
        }
        self.base_index = index;
        self.base_term = term;
        Ok(())
    }

    /// Restarts the log after a state transfer that the caller has installed.
    pub fn reset(&mut self, metadata: &SnapshotMetadata) {
        self.entries.clear();
        self.bytes = 0;
        self.base_index = metadata.index;
        self.base_term = metadata.term;
        self.conf_state = metadata.get_conf_state().clone();
    }

    pub fn set_conf_state(&mut self, conf: ConfState) {
        self.conf_state = conf;
    }

    /// Copies all entries after `index`, and up to `earlier_bytes` of the entries before them.
    pub fn tail(&self, index: u64, earlier_bytes: u64) -> Vec<Entry> {
        let mut low = self.first();
        let mut size = 0;
        for entry in self
            .entries
            .iter()
            .rev()
            .filter(|entry| entry.index <= index)
        {
            size += entry.get_data().len() as u64 + ENTRY_OVERHEAD;
            if size > earlier_bytes {
                low = entry.index + 1;
                break;
            }
        }
        self.slice(low, self.last() + 1, None)
    }

    /// Copies entries of [low, high): at least one, then as many as fit into `max_bytes`.
    pub fn slice(&self, low: u64, high: u64, max_bytes: Option<u64>) -> Vec<Entry> {
        let from = (low - self.first()) as usize;
        let to = (high - self.first()) as usize;
        let limit = max_bytes.unwrap_or(u64::MAX);
        let mut size = 0u64;
        let mut copied = Vec::new();
        for entry in self.entries.range(from..to) {
            size = size.saturating_add(entry.get_data().len() as u64 + ENTRY_OVERHEAD);
            if size > limit && !copied.is_empty() {
                break;
            }
            copied.push(entry.clone());
        }
        copied
    }

    /// Copies the entries of [low, high) without their data.
    fn copy_headers(&self, low: u64, high: u64) -> Vec<Entry> {
        let from = (low - self.first()) as usize;
        let to = (high - self.first()) as usize;
        let headers = self.entries.range(from..to).map(|entry| Entry {
            entry_type: entry.entry_type,
            term: entry.term,
            index: entry.index,
            ..Entry::default()
        });
        headers.collect()
    }
}

impl Storage for LogView {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(
            self.hard_state.clone(),
            self.conf_state.clone(),
        ))
    }

    /// Returns the entries in [low, high) to raft-rs, limited to `max_size` bytes.
    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low < self.first() {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last() + 1,
            "entries up to {high} were requested, but the log ends at {}",
            self.last()
        );
        let max_bytes = max_size.into();
        let is_for_follower = context.can_async();
        // Before an election, raft-rs 0.7 reads all unapplied entries in one call, only to check their
        // types for a membership change (tikv/raft-rs#530), so the payloads need not be copied. All
        // its other reads have a size limit.
        if max_bytes.is_none() && !is_for_follower {
            return Ok(self.copy_headers(low, high));
        }
        Ok(self.slice(low, high, max_bytes))
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.base_index {
            return Ok(self.base_term);
        }
        if index < self.base_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        match self.entries.get((index - self.first()) as usize) {
            Some(entry) => Ok(entry.term),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    /// Never provides a state, so that raft-rs leaves state transfers to `transfer_planner.py`.
    /// raft-rs ties a transfer to one leadership, but a transfer must survive elections.
    fn snapshot(&self, _request_index: u64, _to: u64) -> Result<Snapshot> {
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
