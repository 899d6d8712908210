//! Reads the records that are only in the write-ahead log (WAL), so that a backup needs no flush.
//!
//! See <https://github.com/facebook/rocksdb/wiki/Write-Ahead-Log-File-Format>, and `db/write_batch.cc`
//! in RocksDB's source. RocksDB has verified the log's checksums when it opened the checkpoint.

use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};

use pyo3::prelude::*;

use super::block::Input;
use super::{Entry, Page, Result, Unsupported, require};
use crate::rows::KEY_BYTES;

const BLOCK_BYTES: u64 = 32 << 10;
/// A checksum, a length and a type.
const FRAGMENT_HEADER_BYTES: usize = 4 + 2 + 1;
const FRAGMENT_FULL: u8 = 1;
const FRAGMENT_FIRST: u8 = 2;
const FRAGMENT_MIDDLE: u8 = 3;
const FRAGMENT_LAST: u8 = 4;
/// A sequence number and the number of changes.
const BATCH_HEADER_BYTES: usize = 8 + 4;
const FAMILY_DELETION: u8 = 4;
const FAMILY_VALUE: u8 = 5;
const FAMILY_RANGE_DELETION: u8 = 14;
/// Twice the size of a store's memtables. It also limits one batch.
const MAX_BYTES: usize = 64 << 20;

type Change = ([u8; KEY_BYTES], Entry);

/// The changes that the logs contain for one column family.
#[pyclass(frozen)]
#[derive(Default)]
pub struct UnflushedWrites {
    /// Sorted by key. The changes of one key are ordered newest first.
    changes: Vec<Change>,
    values: Vec<u8>,
    deleted_ranges: Vec<Range<Vec<u8>>>,
    /// Counts changes of all kinds, as RocksDB does for its memtables.
    entry_count: usize,
}

#[pymethods]
impl UnflushedWrites {
    /// Reads the logs at `paths`, which are ordered oldest first. Raises NeedsRocksDb.
    ///
    /// RocksDB keeps a log until all column families are flushed, so most logs contain only records
    /// that are in tables too. It has replayed the last `unflushed_count` changes, and we skip the
    /// logs before them.
    #[new]
    fn new(
        py: Python<'_>,
        paths: Vec<PathBuf>,
        family_id: usize,
        unflushed_count: usize,
    ) -> PyResult<Self> {
        py.detach(|| {
            let mut writes = Self::default();
            for path in paths.iter().rev() {
                if writes.entry_count >= unflushed_count {
                    break;
                }
                let first_change = writes.changes.len();
                writes.read_log(path, family_id)?;
                writes.changes[first_change..].reverse();
            }
            writes.changes.sort_by_key(|(key, _)| *key);
            Ok(writes)
        })
    }
}

impl UnflushedWrites {
    fn read_log(&mut self, path: &Path, family_id: usize) -> Result<()> {
        let file = File::open(path)?;
        let mut block = Vec::new();
        let mut batch = Vec::new();
        while (&file).take(BLOCK_BYTES).read_to_end(&mut block)? > 0 {
            let mut input = Input(&block);
            // If no header fits, the rest of the block is padding.
            while let Ok(&[.., low, high, kind]) = input.take(FRAGMENT_HEADER_BYTES) {
                batch.extend_from_slice(input.take(u16::from_le_bytes([low, high]).into())?);
                let size = self.values.len() + size_of_val(&self.changes[..]) + batch.len();
                require(size <= MAX_BYTES, "the write-ahead log is too large")?;
                match kind {
                    FRAGMENT_FIRST | FRAGMENT_MIDDLE => {}
                    FRAGMENT_FULL | FRAGMENT_LAST => {
                        self.add_batch(Input(&batch), family_id)?;
                        batch.clear();
                    }
                    _ => return Err(Unsupported("a fragment has an unknown type")),
                }
            }
            block.clear();
        }
        require(batch.is_empty(), "the write-ahead log is truncated")
    }

    fn add_batch(&mut self, mut batch: Input, family_id: usize) -> Result<()> {
        batch.take(BATCH_HEADER_BYTES)?;
        while let Ok(&[kind]) = batch.take(1) {
            let is_wanted = batch.take_varint()? == family_id;
            let key = batch.take_with_length()?;
            let value = match kind {
                FAMILY_DELETION => &[],
                FAMILY_VALUE | FAMILY_RANGE_DELETION => batch.take_with_length()?,
                _ => return Err(Unsupported("a change has an unknown type")),
            };
            self.entry_count += usize::from(is_wanted);
            match (kind, key.try_into()) {
                _ if !is_wanted => {}
                (FAMILY_RANGE_DELETION, _) => {
                    self.deleted_ranges.push(key.to_vec()..value.to_vec())
                }
                (FAMILY_DELETION, Ok(key)) => self.changes.push((key, Entry::Deletion)),
                (_, Ok(key)) => self
                    .changes
                    .push((key, append_value(&mut self.values, value))),
                // Keys of another length are the store's write stamps.
                (_, Err(_)) => {}
            }
        }
        Ok(())
    }

    pub(super) fn add_to_page(&self, page: &mut Page) -> Result<()> {
        page.check_not_deleted(&self.deleted_ranges)?;
        let changes = &self.changes[self
            .changes
            .partition_point(|(key, _)| key[..] < *page.keys.start)..];
        let changes = &changes[..changes.partition_point(|(key, _)| key[..] < *page.keys.end)];
        let newest_changes = changes
            .chunk_by(|a, b| a.0 == b.0)
            .filter_map(<[Change]>::first);
        for (key, entry) in newest_changes {
            let entry = match entry {
                Entry::Value(range) => {
                    let fits = page.buffer.len() + range.len() <= page.max_buffer_bytes;
                    require(fits, "the values are too large")?;
                    append_value(&mut page.buffer, &self.values[range.clone()])
                }
                Entry::Deletion => Entry::Deletion,
            };
            page.add_entry(key, entry)?;
        }
        Ok(())
    }
}

fn append_value(buffer: &mut Vec<u8>, value: &[u8]) -> Entry {
    buffer.extend_from_slice(value);
    Entry::Value(buffer.len() - value.len()..buffer.len())
}
