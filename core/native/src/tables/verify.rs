//! Verifies the checksum of every block in a table: data, index, filter and metadata.
//!
//! Reading all keys through RocksDB is no substitute, because that skips the filters, and the blocks
//! that a range deletion hides. The footer leads to all blocks, so the table needs no open store.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use pyo3::prelude::*;

use super::block::{Input, unpack_block, verify_block, visit_entries};
use super::table::{FOOTER_BYTES, TWO_LEVEL_INDEX, decode_footer, decode_index};
use super::{Unsupported, require};

/// Far above any real block. It only bounds the memory that a damaged footer can demand.
const MAX_BLOCK_BYTES: usize = 256 << 20;

enum Failure {
    Read(std::io::Error),
    Damage(Unsupported),
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Failure::Read(error)
    }
}

impl From<Unsupported> for Failure {
    fn from(reason: Unsupported) -> Self {
        Failure::Damage(reason)
    }
}

/// Returns what is wrong with a table, or None if all its blocks are intact. Raises OSError.
#[pyfunction]
pub fn find_table_damage(py: Python<'_>, path: PathBuf) -> PyResult<Option<&'static str>> {
    match py.detach(|| verify_table(&path)) {
        Ok(()) => Ok(None),
        Err(Failure::Damage(reason)) => Ok(Some(reason.0)),
        Err(Failure::Read(error)) => Err(match error.raw_os_error() {
            // The caller needs the error number, to tell a bad sector from a lack of resources.
            Some(number) => pyo3::exceptions::PyOSError::new_err((number, error.to_string())),
            None => error.into(),
        }),
    }
}

fn verify_table(path: &Path) -> Result<(), Failure> {
    let file = File::open(path)?;
    let size = file.metadata()?.len() as usize;
    let table = Blocks { file, size };
    let footer = table.read(size.saturating_sub(FOOTER_BYTES)..size)?;
    let (metadata_block, index_block) = decode_footer(&footer)?;

    let mut is_index_partitioned = false;
    for (name, handle) in table.read_entries(metadata_block)? {
        let block = Input(&handle).take_handle()?;
        if name.starts_with(b"partitionedfilter.") {
            table.verify_indexed_blocks(block)?;
        } else if name == b"rocksdb.properties" {
            is_index_partitioned = table.read_entries(block)?.iter().any(|(name, value)| {
                name == b"rocksdb.block.based.table.index.type" && value == TWO_LEVEL_INDEX
            });
        } else {
            verify_block(&table.read(block)?)?;
        }
    }

    if !is_index_partitioned {
        return table.verify_indexed_blocks(index_block);
    }
    for partition in decode_index(&table.unpack(index_block)?, false)? {
        table.verify_indexed_blocks(partition.block)?;
    }
    Ok(())
}

/// The blocks of an open table. Each is given by its range in the file.
struct Blocks {
    file: File,
    size: usize,
}

/// A name and its value.
type NamedValue = (Vec<u8>, Vec<u8>);

impl Blocks {
    fn read(&self, block: Range<usize>) -> Result<Vec<u8>, Failure> {
        let is_possible = block.end <= self.size && block.len() <= MAX_BLOCK_BYTES;
        require(is_possible, "a block extends beyond the end of the table")?;
        let mut stored = vec![0; block.len()];
        self.file.read_exact_at(&mut stored, block.start as u64)?;
        Ok(stored)
    }

    fn unpack(&self, block: Range<usize>) -> Result<Vec<u8>, Failure> {
        let mut entries = Vec::new();
        unpack_block(&self.read(block)?, &mut entries, MAX_BLOCK_BYTES)?;
        Ok(entries)
    }

    fn read_entries(&self, block: Range<usize>) -> Result<Vec<NamedValue>, Failure> {
        let unpacked = self.unpack(block)?;
        let mut entries = Vec::new();
        visit_entries(&unpacked, |name, value| {
            entries.push((name.to_vec(), unpacked[value].to_vec()));
            Ok(())
        })?;
        Ok(entries)
    }

    /// Verifies an index block, and every block that it lists.
    fn verify_indexed_blocks(&self, index_block: Range<usize>) -> Result<(), Failure> {
        for entry in decode_index(&self.unpack(index_block)?, false)? {
            verify_block(&self.read(entry.block)?)?;
        }
        Ok(())
    }
}
