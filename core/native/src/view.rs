//! Implements raft-rs's `Storage` trait for a log that is mostly on disk. It performs no I/O.
//!
//! Memory contains the index at which each term begins, and a cache of the newest entries. The cache
//! always includes all uncommitted entries. Older entries are unavailable until the caller has read
//! them from disk, and has passed them to `add_fetched`.

use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot, SnapshotMetadata};
use raft::{Error, GetEntriesContext, NO_LIMIT, RaftState, Result, Storage, StorageError};

/// The maximum overhead of one entry in a message, in bytes.
const ENTRY_OVERHEAD: u64 = 32;

/// The approximate memory that a cached entry occupies, in bytes.
fn measure_memory(entry: &Entry) -> u64 {
    (size_of::<Entry>() + entry.data.len() + entry.context.len()) as u64 + ENTRY_OVERHEAD
}

/// The part of the log that is only on disk when the node starts.
pub struct OlderEntries {
    pub last_index: u64,
    /// (index, term) of each entry that begins a new term.
    pub term_starts: Vec<(u64, u64)>,
}

pub struct LogView {
    hard_state: HardState,
    conf_state: ConfState,
    /// Index and term of the last compacted entry, which precedes the first entry of the log.
    base_index: u64,
    base_term: u64,
    /// (index, term) of each entry that begins a new term.
    term_starts: Vec<(u64, u64)>,
    /// The entries from `first_cached` to the end of the log, and their size in memory.
    cache: VecDeque<Entry>,
    first_cached: u64,
    bytes: u64,
    /// Runs of consecutive entries that were read from disk. They are committed, so they never change.
    fetched: Vec<VecDeque<Entry>>,
}

impl LogView {
    pub fn new(
        hard_state: HardState,
        conf_state: ConfState,
        base: (u64, u64),
        older: OlderEntries,
        entries: Vec<Entry>,
    ) -> Self {
        let mut view = LogView {
            hard_state,
            conf_state,
            base_index: base.0,
            base_term: base.1,
            term_starts: older.term_starts,
            cache: VecDeque::new(),
            first_cached: older.last_index + 1,
            bytes: 0,
            fetched: Vec::new(),
        };
        view.append(entries);
        view
    }

    pub fn first(&self) -> u64 {
        self.base_index + 1
    }

    pub fn last(&self) -> u64 {
        self.first_cached + self.cache.len() as u64 - 1
    }

    /// The index from which all entries are in memory.
    pub fn first_cached(&self) -> u64 {
        self.first_cached
    }

    /// The memory that the cache occupies, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends consecutive entries, after discarding any existing entries at the same or higher
    /// indexes. Panics if they would leave a gap, or replace an entry that is not cached.
    pub fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index >= self.first_cached && first.index <= self.last() + 1,
            "cannot append entry {} to a cache that covers {} to {}",
            first.index,
            self.first_cached,
            self.last()
        );
        while self.last() >= first.index {
            let dropped = self.cache.pop_back().expect("the cache is not empty");
            self.bytes -= measure_memory(&dropped);
        }
        self.term_starts
            .truncate(self.count_term_starts(self.last()));
        for entry in entries {
            assert_eq!(
                entry.index,
                self.last() + 1,
                "entries of a batch must be consecutive"
            );
            let last_term = self.term_starts.last().map_or(self.base_term, |s| s.1);
            if entry.term != last_term {
                self.term_starts.push((entry.index, entry.term));
            }
            self.bytes += measure_memory(&entry);
            self.cache.push_back(entry);
        }
    }

    /// Removes the oldest cached entries up to `max_index`, until at most `keep_bytes` remain.
    pub fn evict(&mut self, max_index: u64, keep_bytes: u64) {
        while self.first_cached <= max_index && self.bytes > keep_bytes {
            let dropped = self.cache.pop_front().expect("the cache is not empty");
            self.bytes -= measure_memory(&dropped);
            self.first_cached += 1;
        }
    }

    /// Removes the entries up to `index`, which must be in the log.
    pub fn compact(&mut self, index: u64) -> Result<()> {
        if index <= self.base_index {
            return Ok(());
        }
        self.base_term = self.term(index)?;
        self.base_index = index;
        self.term_starts.drain(..self.count_term_starts(index));
        self.evict(index, 0);
        Ok(())
    }

    /// Restarts the log after a state transfer that the caller has installed.
    pub fn reset(&mut self, metadata: &SnapshotMetadata) {
        self.term_starts.clear();
        self.cache.clear();
        self.first_cached = metadata.index + 1;
        self.bytes = 0;
        self.fetched.clear();
        self.base_index = metadata.index;
        self.base_term = metadata.term;
        self.conf_state = metadata.get_conf_state().clone();
    }

    /// Keeps entries that were read from disk. Returns false, and keeps nothing, unless they are
    /// consecutive entries of this log. Entries that were compacted during the read are ignored.
    pub fn add_fetched(&mut self, mut entries: Vec<Entry>) -> bool {
        entries.retain(|entry| entry.index > self.base_index);
        let Some(first) = entries.first() else {
            return true;
        };
        let is_valid = entries.iter().zip(first.index..).all(|(entry, index)| {
            entry.index == index && index < self.first_cached && self.term(index) == Ok(entry.term)
        });
        if is_valid {
            self.fetched.push(entries.into());
        }
        is_valid
    }

    /// Frees the fetched runs that contain none of `indexes`.
    pub fn retain_fetched(&mut self, indexes: &[u64]) {
        self.fetched
            .retain(|run| indexes.iter().any(|index| contains(run, *index)));
    }

    /// Whether the entry at `index` is in the log, but must be read from disk.
    pub fn is_only_on_disk(&self, index: u64) -> bool {
        index > self.base_index && self.find_run(index).is_none()
    }

    pub fn set_conf_state(&mut self, conf: ConfState) {
        self.conf_state = conf;
    }

    /// Copies all cached entries after `index`, and up to `earlier_bytes` of those before them.
    pub fn tail(&self, index: u64, earlier_bytes: u64) -> Vec<Entry> {
        let mut low = self.first_cached;
        let mut size = 0;
        for entry in self.cache.iter().rev().filter(|entry| entry.index <= index) {
            size += entry.get_data().len() as u64 + ENTRY_OVERHEAD;
            if size > earlier_bytes {
                low = entry.index + 1;
                break;
            }
        }
        self.slice(low, self.last() + 1, None)
    }

    /// Copies entries of [low, high): at least one, then as many as are in memory and fit into
    /// `max_bytes`. Returns no entries if the first is only on disk.
    pub fn slice(&self, low: u64, high: u64, max_bytes: Option<u64>) -> Vec<Entry> {
        let limit = max_bytes.unwrap_or(u64::MAX);
        let mut size = 0u64;
        let mut copied = Vec::new();
        for entry in self.iterate(low, high) {
            size = size.saturating_add(entry.get_data().len() as u64 + ENTRY_OVERHEAD);
            if size > limit && !copied.is_empty() {
                break;
            }
            copied.push(entry.clone());
        }
        copied
    }

    /// Iterates over [low, high), up to the end of the run in memory that contains `low`.
    fn iterate(&self, low: u64, high: u64) -> impl Iterator<Item = &Entry> {
        let from_low = self.find_run(low).into_iter().flat_map(move |run| {
            let first_index = run.front().map_or(low, |entry| entry.index);
            run.range((low - first_index) as usize..)
        });
        from_low.take_while(move |entry| entry.index < high)
    }

    fn find_run(&self, index: u64) -> Option<&VecDeque<Entry>> {
        if index >= self.first_cached {
            return Some(&self.cache);
        }
        self.fetched.iter().find(|run| contains(run, index))
    }

    /// The number of terms that begin at or before `index`.
    fn count_term_starts(&self, index: u64) -> usize {
        self.term_starts.partition_point(|start| start.0 <= index)
    }

    /// Copies the entries of [low, high) without their data.
    fn copy_headers(&self, low: u64, high: u64) -> Vec<Entry> {
        let headers = self.iterate(low, high).map(|entry| Entry {
            entry_type: entry.entry_type,
            term: entry.term,
            index: entry.index,
            ..Entry::default()
        });
        headers.collect()
    }

    /// Returns an entry without data that stands for a whole range, which ends with `index`.
    fn build_placeholder(&self, index: u64, kind: EntryType) -> Result<Vec<Entry>> {
        Ok(vec![Entry {
            entry_type: kind as i32,
            term: self.term(index)?,
            index,
            ..Entry::default()
        }])
    }
}

fn contains(run: &VecDeque<Entry>, index: u64) -> bool {
    let first_index = run.front().map_or(0, |entry| entry.index);
    (first_index..first_index + run.len() as u64).contains(&index)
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
        // raft-rs 0.7 cannot wait for the disk in two kinds of reads. Neither needs the entries
        // themselves, and they are the only reads without a size limit.
        match (max_size.into(), context.can_async()) {
            // Before an election, it searches the unapplied entries for a membership change
            // (tikv/raft-rs#530). Any entry on disk may be one, so the node must apply those first.
            (None, false) if low < self.first_cached => {
                self.build_placeholder(high - 1, EntryType::EntryConfChangeV2)
            }
            (None, false) => Ok(self.copy_headers(low, high)),
            // It copies newly committed entries into a `Ready`, of which only the last index is used.
            (Some(NO_LIMIT), false) => self.build_placeholder(high - 1, EntryType::EntryNormal),
            _ if self.is_only_on_disk(low) => {
                Err(Error::Store(StorageError::LogTemporarilyUnavailable))
            }
            (max_bytes, _) => Ok(self.slice(low, high, max_bytes)),
        }
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index < self.base_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index > self.last() {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let earlier_starts = &self.term_starts[..self.count_term_starts(index)];
        Ok(earlier_starts.last().map_or(self.base_term, |s| s.1))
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
