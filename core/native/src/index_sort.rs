//! The inner loops of an external merge sort of index entries. `RunBuffer` produces sorted runs, and
//! `RunMerger` merges them. nodes/quiesce_node/store/index_sort.py stores the runs in a file.
//!
//! An entry is a key followed by its value. No key is a prefix of another key, so entries sort in
//! key order. A run is a sequence of blocks, and a block is a sequence of length-prefixed entries.

use std::cmp::Reverse;
use std::collections::binary_heap::{BinaryHeap, PeekMut};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyIterator};

use crate::index_keys::{IndexPlan, RID_BYTES};
use crate::segment::visit_records;

const LENGTH_BYTES: usize = 4;

/// The first bytes of an entry, as numbers. They decide most comparisons, without a cache miss.
type Head = [u64; 3];

fn read_head(entry: &[u8]) -> Head {
    let mut words = [[0; 8]; 3];
    let length = entry.len().min(size_of::<Head>());
    words.as_flattened_mut()[..length].copy_from_slice(&entry[..length]);
    words.map(u64::from_be_bytes)
}

/// Returns the entry whose length is at `offset`, or None if there is no complete entry.
fn read_entry(block: &[u8], offset: usize) -> Option<&[u8]> {
    let (length, rest) = block.get(offset..)?.split_first_chunk()?;
    rest.get(..u32::from_be_bytes(*length) as usize)
}

fn append_entry(block: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    block.extend(((key.len() + value.len()) as u32).to_be_bytes());
    block.extend(key);
    block.extend(value);
}

/// Collects entries in about `run_bytes` of memory, and turns them into sorted runs.
#[pyclass]
pub struct RunBuffer {
    run_bytes: usize,
    block_bytes: usize,
    entries: Vec<u8>,
    offsets: Vec<(Head, usize)>,
}

#[pymethods]
impl RunBuffer {
    #[new]
    fn new(run_bytes: usize, block_bytes: usize) -> Self {
        RunBuffer {
            run_bytes,
            block_bytes,
            entries: Vec::new(),
            offsets: Vec::new(),
        }
    }

    /// Buffers the index entries for the records of a snapshot segment. Whenever the buffer is full,
    /// sorts it and flushes it as a run, because one segment can produce gigabytes of keys.
    ///
    /// Args:
    /// * `cluster`: the key prefix of the records: database id and record cluster id.
    /// * `reference(key, value)`: the Python fallback, which returns the keys of an unusual record.
    /// * `store_run`: receives the blocks of each flushed run.
    ///
    /// Raises ValueError if the segment is malformed. Errors from the callbacks propagate.
    fn add_segment(
        &mut self,
        plan: IndexPlan,
        cluster: [u8; 6],
        page: u64,
        segment: &[u8],
        reference: &Bound<'_, PyAny>,
        store_run: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let mut record_key = [&cluster[..], &[0; 8]].concat();
        visit_records(page, segment, |position, parts @ [_, kind, body]| {
            record_key[cluster.len()..].copy_from_slice(&position.to_be_bytes());
            let rid = &record_key[record_key.len() - RID_BYTES..];
            let keys = match plan.build_keys(rid, kind[0], body) {
                Some(keys) => keys,
                None => reference
                    .call1((&record_key[..], parts.concat()))?
                    .extract()?,
            };
            for key in keys {
                let offset = self.entries.len();
                append_entry(&mut self.entries, &key, &rid[..plan.value_bytes()]);
                let head = read_head(&self.entries[offset + LENGTH_BYTES..]);
                self.offsets.push((head, offset));
            }
            let buffered_bytes = self.entries.len() + size_of_val(&self.offsets[..]);
            if buffered_bytes >= self.run_bytes {
                store_run.call1((self.take_run(store_run.py()),))?;
            }
            Ok(())
        })
    }

    /// Returns the collected entries as the blocks of a sorted run, and frees their memory.
    fn take_run<'py>(&mut self, py: Python<'py>) -> Vec<Bound<'py, PyBytes>> {
        let entries = std::mem::take(&mut self.entries);
        let mut offsets = std::mem::take(&mut self.offsets);
        let get_entry = |offset| read_entry(&entries, offset).unwrap_or_default();
        py.detach(|| {
            offsets.sort_unstable_by(|(left_head, left_offset), (right_head, right_offset)| {
                let compare_entries = || get_entry(*left_offset).cmp(get_entry(*right_offset));
                left_head.cmp(right_head).then_with(compare_entries)
            });
        });

        let mut blocks = Vec::new();
        let mut block = Vec::new();
        for (number, (_, offset)) in offsets.iter().enumerate() {
            append_entry(&mut block, get_entry(*offset), &[]);
            if block.len() >= self.block_bytes || number + 1 == offsets.len() {
                blocks.push(PyBytes::new(py, &block));
                block.clear();
            }
        }
        blocks
    }
}

/// The lowest entry of a run that is not merged yet.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct NextEntry {
    head: Head,
    entry: Vec<u8>,
    run: usize,
}

struct RunReader {
    blocks: Py<PyIterator>,
    block: Vec<u8>,
    offset: usize,
}

impl RunReader {
    /// Reads an entry into `next`. Returns false at the end of the run.
    fn read_into(&mut self, py: Python<'_>, next: &mut NextEntry) -> PyResult<bool> {
        if self.offset == self.block.len() {
            let Some(block) = self.blocks.bind(py).clone().next() else {
                return Ok(false);
            };
            block?
                .cast::<PyBytes>()?
                .as_bytes()
                .clone_into(&mut self.block);
            self.offset = 0;
        }
        let entry = read_entry(&self.block, self.offset)
            .filter(|entry| entry.len() > RID_BYTES)
            .ok_or_else(|| PyValueError::new_err("malformed block in a sorted run"))?;
        self.offset += LENGTH_BYTES + entry.len();
        next.head = read_head(entry);
        entry.clone_into(&mut next.entry);
        Ok(true)
    }
}

/// Merges sorted runs. Each run is an iterator of blocks, whose errors propagate from any method.
#[pyclass]
pub struct RunMerger {
    readers: Vec<RunReader>,
    heap: BinaryHeap<Reverse<NextEntry>>,
}

#[pymethods]
impl RunMerger {
    #[new]
    fn new(py: Python<'_>, runs: Vec<Py<PyIterator>>) -> PyResult<Self> {
        let mut readers = Vec::new();
        let mut heap = BinaryHeap::new();
        for (run, blocks) in runs.into_iter().enumerate() {
            let mut reader = RunReader {
                blocks,
                block: Vec::new(),
                offset: 0,
            };
            let mut next = NextEntry {
                run,
                ..NextEntry::default()
            };
            if reader.read_into(py, &mut next)? {
                heap.push(Reverse(next));
            }
            readers.push(reader);
        }
        Ok(RunMerger { readers, heap })
    }

    /// Returns the next batch of merged entries for one index, as a dict in key order. The batch has
    /// about `size` bytes, and is empty once the index is exhausted.
    ///
    /// If two records have the same key, the highest record id wins in a DICTIONARY index. Any other
    /// index raises the error returned by `build_duplicate_error(key, first id, second id)`.
    fn take_entries<'py>(
        &mut self,
        plan: IndexPlan,
        size: usize,
        build_duplicate_error: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyDict>> {
        let py = build_duplicate_error.py();
        let entries = PyDict::new(py);
        let mut previous = Vec::new();
        let mut bytes = 0;
        while let Some(mut lowest) = self.heap.peek_mut() {
            let entry = &lowest.0.entry;
            let (key, value) = entry.split_at(entry.len() - plan.value_bytes());
            // If the previous entry has the same key, the rest of that entry is its record id.
            match previous.strip_prefix(key) {
                // A batch ends only before a new key, so duplicates never span two batches.
                None if bytes >= size || !key.starts_with(&plan.prefix) => break,
                Some(previous_rid) if !plan.replaces_duplicates => {
                    let error = build_duplicate_error.call1((key, previous_rid, value))?;
                    return Err(PyErr::from_value(error));
                }
                _ => entries.set_item(PyBytes::new(py, key), PyBytes::new(py, value))?,
            }
            bytes += entry.len();
            previous.clone_from(entry);

            // Replace the top of the heap with the next entry of the same run.
            let next = &mut lowest.0;
            if !self.readers[next.run].read_into(py, next)? {
                PeekMut::pop(lowest);
            }
        }
        Ok(entries)
    }
}
