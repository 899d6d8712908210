//! Reads a table file with the options of `engine.py`: format 5, XXH3 checksums and a partitioned index.
//!
//! See <https://github.com/facebook/rocksdb/wiki/Rocksdb-BlockBasedTable-Format>.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use pyo3::prelude::*;

use super::block::{Input, unpack_block, visit_entries};
use super::{Entry, Page, Result, Unsupported, require};

pub(super) const FOOTER_BYTES: usize = 53;
const XXH3_CHECKSUM: u8 = 4;
/// The format version and the magic number, both little-endian.
const FOOTER_END: &[u8] = b"\x05\0\0\0\xf7\xcf\xf4\x85\xb7\x41\xe2\x88";
pub(super) const TWO_LEVEL_INDEX: &[u8] = &[2, 0, 0, 0];
/// A key in a table ends with its entry's type and seven bytes of its sequence number.
const KEY_SUFFIX_BYTES: usize = 8;
const TYPE_DELETION: u8 = 0;
const TYPE_VALUE: u8 = 1;
/// The store's block size, plus the record that exceeds it.
const TYPICAL_BLOCK_BYTES: usize = 17 << 10;
/// The limit for each metadata block, and for all partitions of the index together.
const MAX_METADATA_BYTES: usize = 4 << 20;

pub(super) struct IndexEntry {
    /// At least the last key of the block, and at most the first key of the next block.
    separator: Box<[u8]>,
    pub(super) block: Range<usize>,
}

/// A table that is open for reading, with its index in memory.
#[pyclass(frozen)]
pub struct TableFile {
    file: File,
    index: Vec<IndexEntry>,
    deleted_ranges: Vec<Range<Vec<u8>>>,
}

#[pymethods]
impl TableFile {
    /// Raises NeedsRocksDb.
    #[new]
    fn new(py: Python<'_>, path: PathBuf) -> PyResult<Self> {
        Ok(py.detach(|| Self::open(&path))?)
    }
}

impl TableFile {
    fn open(path: &Path) -> Result<Self> {
        let file = File::open(path)?;
        let size = file.metadata()?.len() as usize;
        let footer = read_range(&file, size.saturating_sub(FOOTER_BYTES)..size, FOOTER_BYTES)?;
        let (metadata_block, index_block) = decode_footer(&footer)?;
        let metadata_handles = read_map(&file, metadata_block)?;
        let read_metadata = |name: &str| match metadata_handles.get(name.as_bytes()) {
            Some(handle) => read_map(&file, Input(handle).take_handle()?),
            None => Ok(HashMap::new()),
        };

        let properties = read_metadata("rocksdb.properties")?;
        let has_property = |name: &str, expected: &[u8]| {
            properties
                .get(name.as_bytes())
                .is_some_and(|value| value == expected)
        };
        let is_known = has_property("rocksdb.block.based.table.index.type", TWO_LEVEL_INDEX)
            && has_property("rocksdb.index.value.is.delta.encoded", &[1]);
        require(is_known, "the table has an unknown index")?;
        // The index has whole keys if two versions of a record are in adjacent blocks.
        let has_suffixes = !has_property("rocksdb.index.key.is.user.key", &[1]);

        let mut partitions = Vec::new();
        for entry in decode_index(&read_block(&file, index_block)?, has_suffixes)? {
            let stored = read_range(&file, entry.block, MAX_METADATA_BYTES)?;
            unpack_block(&stored, &mut partitions, MAX_METADATA_BYTES)?;
        }
        let index = decode_index(&partitions, has_suffixes)?;
        let is_contiguous = index
            .windows(2)
            .all(|pair| pair[0].block.end == pair[1].block.start);
        require(is_contiguous, "the data blocks are not contiguous")?;

        let mut deleted_ranges = Vec::new();
        for (begin, end) in read_metadata("rocksdb.range_del")? {
            deleted_ranges.push(split_key(&begin)?.0.to_vec()..end);
        }
        Ok(TableFile {
            file,
            index,
            deleted_ranges,
        })
    }

    pub(super) fn add_to_page(&self, page: &mut Page) -> Result<()> {
        page.check_not_deleted(&self.deleted_ranges)?;
        let blocks = self.find_blocks(&page.keys);
        let (Some(first), Some(last)) = (blocks.first(), blocks.last()) else {
            return Ok(());
        };
        let range = first.block.start..last.block.end;
        let stored = read_range(&self.file, range, page.max_buffer_bytes)?;
        let mut stored = Input(&stored);

        let mut buffer = std::mem::take(&mut page.buffer);
        buffer.reserve(
            TYPICAL_BLOCK_BYTES
                .saturating_mul(blocks.len())
                .min(page.max_buffer_bytes),
        );
        for entry in blocks {
            let start = buffer.len();
            unpack_block(
                stored.take(entry.block.len())?,
                &mut buffer,
                page.max_buffer_bytes,
            )?;
            // The versions of a key are stored newest first.
            visit_entries(&buffer[start..], |key, value| match split_key(key)? {
                (key, _) if !page.keys.contains(&key) => Ok(()),
                (key, TYPE_VALUE) => {
                    page.add_entry(key, Entry::Value(start + value.start..start + value.end))
                }
                (key, TYPE_DELETION) => page.add_entry(key, Entry::Deletion),
                _ => Err(Unsupported("an entry has an unknown type")),
            })?;
        }
        page.buffer = buffer;
        Ok(())
    }

    fn find_blocks(&self, keys: &Range<&[u8]>) -> &[IndexEntry] {
        let first = self
            .index
            .partition_point(|entry| *entry.separator < *keys.start);
        let candidates = &self.index[first..];
        let last = candidates.partition_point(|entry| *entry.separator < *keys.end);
        candidates.get(..=last).unwrap_or(candidates)
    }
}

/// Returns the ranges of the block that lists the metadata blocks, and of the top-level index.
pub(super) fn decode_footer(footer: &[u8]) -> Result<(Range<usize>, Range<usize>)> {
    let mut input = Input(footer);
    let is_known = input.take(1)? == [XXH3_CHECKSUM] && footer.ends_with(FOOTER_END);
    require(is_known, "the table has an unknown format")?;
    Ok((input.take_handle()?, input.take_handle()?))
}

/// Returns a stored key without its suffix, and the type of its entry.
fn split_key(key: &[u8]) -> Result<(&[u8], u8)> {
    let (key, suffix) = key
        .split_last_chunk::<KEY_SUFFIX_BYTES>()
        .ok_or(Unsupported("a key is too short"))?;
    Ok((key, suffix[0]))
}

fn read_range(file: &File, range: Range<usize>, max_bytes: usize) -> Result<Vec<u8>> {
    require(range.len() <= max_bytes, "the blocks are too large")?;
    let mut bytes = vec![0; range.len()];
    file.read_exact_at(&mut bytes, range.start as u64)?;
    Ok(bytes)
}

fn read_block(file: &File, range: Range<usize>) -> Result<Vec<u8>> {
    let mut block = Vec::new();
    unpack_block(
        &read_range(file, range, MAX_METADATA_BYTES)?,
        &mut block,
        MAX_METADATA_BYTES,
    )?;
    Ok(block)
}

fn read_map(file: &File, range: Range<usize>) -> Result<HashMap<Vec<u8>, Vec<u8>>> {
    let block = read_block(file, range)?;
    let mut map = HashMap::new();
    visit_entries(&block, |key, value| {
        map.insert(key.to_vec(), block[value].to_vec());
        Ok(())
    })?;
    Ok(map)
}

pub(super) fn decode_index(block: &[u8], has_suffixes: bool) -> Result<Vec<IndexEntry>> {
    let mut input = Input(block);
    let mut entries = Vec::new();
    while !input.0.is_empty() {
        // By default, every index entry is a restart point, so neither keys nor handles are deltas.
        require(input.take_varint()? == 0, "the index has shared prefixes")?;
        let key = input.take_with_length()?;
        let separator = if has_suffixes { split_key(key)?.0 } else { key };
        entries.push(IndexEntry {
            separator: separator.into(),
            block: input.take_handle()?,
        });
    }
    Ok(entries)
}
