//! Reads pages of records straight from the files of a RocksDB checkpoint, without Python's
//! interpreter lock. `quiesce_node/store/table_reader.py` chooses the files, and explains the rules.
//!
//! This is only a shortcut. It gives up on damage and on everything that it does not understand,
//! and the caller then asks RocksDB. It must never panic, whatever the files contain.
//! `verify` uses the same decoders to check a whole table for a state transfer.

mod block;
mod table;
mod verify;
mod wal;

use std::ops::Range;

use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::record::HEADER_BYTES;
use crate::rows::{KEY_BYTES, decode_big_endian};
use crate::segment::{Columns, PAGE_POSITIONS, build_record};

pub use table::TableFile;
pub use verify::find_table_damage;
pub use wal::UnflushedWrites;

pyo3::create_exception!(
    _native,
    NeedsRocksDb,
    PyException,
    "The data is damaged, too large, or in a format that only RocksDB understands."
);

/// The reason for giving up.
pub struct Unsupported(&'static str);

type Result<T> = std::result::Result<T, Unsupported>;

impl From<Unsupported> for PyErr {
    fn from(reason: Unsupported) -> PyErr {
        NeedsRocksDb::new_err(reason.0)
    }
}

impl From<std::io::Error> for Unsupported {
    fn from(_: std::io::Error) -> Unsupported {
        Unsupported("a file cannot be read")
    }
}

fn require(condition: bool, reason: &'static str) -> Result<()> {
    condition.then_some(()).ok_or(Unsupported(reason))
}

/// The newest entry of a key. A value is a range in a buffer that the owner of the entry keeps.
#[derive(Clone)]
enum Entry {
    Value(Range<usize>),
    Deletion,
}

/// Collects the entries of one page. They must be added newest first, because the first one wins.
///
/// RocksDB's lookups rely on the same order. Sequence numbers would not do, because only the
/// MANIFEST stores the sequence number of an ingested table.
struct Page<'keys> {
    keys: Range<&'keys [u8]>,
    slots: Vec<Option<Entry>>,
    /// The decompressed blocks and the unflushed values.
    buffer: Vec<u8>,
    max_buffer_bytes: usize,
}

impl Page<'_> {
    fn add_entry(&mut self, key: &[u8], entry: Entry) -> Result<()> {
        require(key.len() == KEY_BYTES, "a key is not a record's key")?;
        let slot = decode_big_endian(&key[KEY_BYTES - 2..]) % PAGE_POSITIONS;
        self.slots[slot as usize].get_or_insert(entry);
        Ok(())
    }

    fn check_not_deleted(&self, deleted_ranges: &[Range<Vec<u8>>]) -> Result<()> {
        let overlaps = |range: &Range<Vec<u8>>| {
            range.start.as_slice() < self.keys.end && self.keys.start < range.end.as_slice()
        };
        require(
            !deleted_ranges.iter().any(overlaps),
            "a range deletion overlaps the page",
        )
    }

    fn build_segment(&self, max_bytes: usize) -> Result<Columns> {
        let mut columns = Columns::with_body_capacity(self.buffer.len().min(max_bytes));
        for (slot, entry) in self.slots.iter().enumerate() {
            let Some(Entry::Value(range)) = entry else {
                continue;
            };
            let value = &self.buffer[range.clone()];
            let is_record = matches!(value.get(HEADER_BYTES - 1), Some(1 | 2));
            require(is_record, "a value is not a record")?;
            let (header, body) = value.split_at(HEADER_BYTES);
            let (version, kind) = header.split_at(HEADER_BYTES - 1);
            let record = build_record(slot as u64, [version, kind, body]);
            require(
                columns.has_space(&record, max_bytes),
                "the page has several segments",
            )?;
            columns.push(&record);
        }
        Ok(columns)
    }
}

/// Returns the only segment of a page with its record count, or None if the page has no records.
///
/// Args:
/// * `tables`: the tables that may contain keys of the page, newest first.
/// * `begin`, `end`: the first key of the page, and the first key of the next page.
/// * `max_bytes`: the maximum segment size. At most twice as much is decompressed.
///
/// Raises NeedsRocksDb.
#[pyfunction]
pub fn read_table_page<'py>(
    py: Python<'py>,
    unflushed: &UnflushedWrites,
    tables: Vec<Py<TableFile>>,
    begin: &[u8],
    end: &[u8],
    max_bytes: usize,
) -> PyResult<Option<(Bound<'py, PyBytes>, usize)>> {
    let columns = py.detach(|| {
        let mut page = Page {
            keys: begin..end,
            slots: vec![None; PAGE_POSITIONS as usize],
            buffer: Vec::new(),
            max_buffer_bytes: max_bytes.saturating_mul(2),
        };
        unflushed.add_to_page(&mut page)?;
        for table in &tables {
            table.get().add_to_page(&mut page)?;
        }
        page.build_segment(max_bytes)
    })?;
    match columns.record_count() {
        0 => Ok(None),
        count => Ok(Some((columns.encode(py)?, count))),
    }
}
