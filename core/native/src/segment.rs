//! Converts stored records to and from snapshot segments, as specified in docs/formats/snapshot.md.
//!
//! A page is a range of 1,024 positions in one record cluster, and a slot is a position within its
//! page. A page is stored as one or more segments, each of which lays out its records in columns.

use std::io::Write;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};

use crate::checksum::RecordHasher;
use crate::record::HEADER_BYTES;
use crate::rows::{Rows, decode_big_endian};
use crate::wire::Record;

pub const PAGE_POSITIONS: u64 = 1024;
const MAGIC: &[u8; 4] = b"QSG\x01";
/// The magic and the number of records.
const START_BYTES: usize = 4 + 4;
/// The bytes per record, excluding its body: slot, version, kind and body length.
const RECORD_BYTES: usize = 2 + 4 + 1 + 4;

/// Encodes the next segment of a page. Returns it with its record count, or None at the end of the page.
///
/// Args:
/// * `rows`: a rocksdict iterator at the first record of the segment. It moves to the first record
///   after the segment.
/// * `end`: the key after the page.
/// * `max_bytes`: the maximum segment size. A single larger record gets a segment of its own.
///
/// Raises ValueError if a row is not a record. Errors from the iterator propagate.
#[pyfunction]
pub fn next_segment<'py>(
    py: Python<'py>,
    rows: &Bound<'py, PyAny>,
    end: &[u8],
    max_bytes: usize,
) -> PyResult<Option<(Bound<'py, PyBytes>, usize)>> {
    let rows = Rows::new(rows)?;
    let mut columns = Columns::default();
    while let Some(row) = rows.current(end)? {
        let record = row.record();
        check_kind(record.kind)?;
        if !columns.has_space(&record, max_bytes) {
            break;
        }
        columns.push(&record);
        rows.advance()?;
    }
    if columns.record_count() == 0 {
        return Ok(None);
    }
    Ok(Some((columns.encode(py)?, columns.record_count())))
}

/// Applies changed records to a page, by merging them with its old segments in position order. The
/// new segments are identical to what `next_segment` would read from a store with these records.
///
/// Args:
/// * `segments`: an iterable with the segments of the page before the changes.
/// * `changes`: the new stored values by position, with empty bytes for a deleted record.
/// * `load_value(change, old value)`: returns the new value for a change that is not `bytes`. The old
///   value is empty if the record did not exist.
/// * `max_bytes`: the maximum segment size.
/// * `store_segment`: receives each new segment as it is completed, because a page can hold gigabytes.
///
/// Raises ValueError if a segment or a value is malformed. Errors from the callbacks propagate.
#[pyfunction]
pub fn merge_segments<'py>(
    page: u64,
    segments: &Bound<'py, PyAny>,
    changes: &Bound<'py, PyDict>,
    load_value: &Bound<'py, PyAny>,
    max_bytes: usize,
    store_segment: &Bound<'py, PyAny>,
) -> PyResult<()> {
    let mut sorted = Vec::with_capacity(changes.len());
    for (position, value) in changes.iter() {
        sorted.push((position.extract::<u64>()?, value));
    }
    sorted.sort_unstable_by_key(|(position, _)| *position);
    let mut changes = sorted.into_iter().peekable();

    let mut writer = PageWriter {
        columns: Columns::default(),
        max_bytes,
        load_value,
        store_segment,
    };
    for segment in segments.try_iter()? {
        let segment = segment?.cast_into::<PyBytes>()?;
        visit_records(page, segment.as_bytes(), |position, parts| {
            // Write the changes up to this old record. A change at its position replaces it.
            while let Some((changed, value)) = changes.next_if(|change| change.0 <= position) {
                if changed == position {
                    return writer.push_change(changed, value, &parts);
                }
                writer.push_change(changed, value, &[])?;
            }
            writer.push(position, parts)
        })?;
    }
    // The remaining changes come after the last old record.
    changes.try_for_each(|(position, value)| writer.push_change(position, value, &[]))?;
    writer.finish_segment()
}

/// Splits the records of a page into segments. See `merge_segments` for the fields.
struct PageWriter<'call, 'py> {
    columns: Columns,
    max_bytes: usize,
    load_value: &'call Bound<'py, PyAny>,
    store_segment: &'call Bound<'py, PyAny>,
}

impl<'py> PageWriter<'_, 'py> {
    /// Appends the new value of a changed record, or nothing if the value is empty (a deletion).
    ///
    /// A `value` that is not `bytes` is resolved by `load_value` first. `old_parts` are the version,
    /// kind and body before the change, or empty if the record did not exist.
    fn push_change(
        &mut self,
        position: u64,
        value: Bound<'py, PyAny>,
        old_parts: &[&[u8]],
    ) -> PyResult<()> {
        let value = match value.cast_into::<PyBytes>() {
            Ok(value) => value,
            Err(error) => {
                let old_value = PyBytes::new(self.load_value.py(), &old_parts.concat());
                self.load_value
                    .call1((error.into_inner(), old_value))?
                    .cast_into()?
            }
        };
        match value.as_bytes() {
            [] => Ok(()),
            value if value.len() < HEADER_BYTES => Err(malformed("a changed record is too short")),
            value => {
                let (header, body) = value.split_at(HEADER_BYTES);
                let (version, kind) = header.split_at(4);
                self.push(position, [version, kind, body])
            }
        }
    }

    fn push(&mut self, position: u64, parts: [&[u8]; 3]) -> PyResult<()> {
        let record = build_record(position, parts);
        if !self.columns.has_space(&record, self.max_bytes) {
            self.finish_segment()?;
        }
        self.columns.push(&record);
        Ok(())
    }

    fn finish_segment(&mut self) -> PyResult<()> {
        if self.columns.record_count() > 0 {
            let segment = std::mem::take(&mut self.columns).encode(self.store_segment.py())?;
            self.store_segment.call1((segment,))?;
        }
        Ok(())
    }
}

/// Builds a `Record` from the arguments of a `visit_records` callback.
pub fn build_record(position: u64, [version, kind, body]: [&[u8]; 3]) -> Record<'_> {
    Record {
        cluster: 0,
        position,
        version: decode_big_endian(version),
        kind: decode_big_endian(kind),
        body,
    }
}

/// The records of a segment that is being written.
#[derive(Default)]
pub struct Columns {
    slots: Vec<u8>,
    versions: Vec<u8>,
    kinds: Vec<u8>,
    lengths: Vec<u8>,
    bodies: Vec<u8>,
}

impl Columns {
    pub fn with_body_capacity(bytes: usize) -> Self {
        Columns {
            bodies: Vec::with_capacity(bytes),
            ..Default::default()
        }
    }

    pub fn record_count(&self) -> usize {
        self.kinds.len()
    }

    /// The length of the segment in bytes.
    fn size(&self) -> usize {
        START_BYTES + self.record_count() * RECORD_BYTES + self.bodies.len()
    }

    /// Whether the record fits into a segment of `max_bytes`. The first record always fits.
    pub fn has_space(&self, record: &Record, max_bytes: usize) -> bool {
        self.record_count() == 0 || self.size() + RECORD_BYTES + record.body.len() <= max_bytes
    }

    pub fn encode<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyBytes>> {
        PyBytes::new_with(py, self.size(), |out| Ok(self.write(out)?))
    }

    pub fn push(&mut self, record: &Record) {
        let slot = (record.position % PAGE_POSITIONS) as u16;
        self.slots.extend(slot.to_be_bytes());
        self.versions.extend((record.version as u32).to_be_bytes());
        self.kinds.push(record.kind as u8);
        self.lengths
            .extend((record.body.len() as u32).to_be_bytes());
        self.bodies.extend(record.body);
    }

    pub fn write(&self, mut out: impl Write) -> std::io::Result<()> {
        out.write_all(MAGIC)?;
        out.write_all(&(self.record_count() as u32).to_be_bytes())?;
        for column in [
            &self.slots,
            &self.versions,
            &self.kinds,
            &self.lengths,
            &self.bodies,
        ] {
            out.write_all(column)?;
        }
        Ok(())
    }
}

/// Decodes a segment into store keys and values. `cluster` is the key prefix: database id and record
/// cluster id.
///
/// Raises ValueError if the bytes are not exactly one segment in its canonical form.
#[pyfunction]
pub fn segment_rows<'py>(
    py: Python<'py>,
    cluster: &[u8],
    page: u64,
    segment: &[u8],
) -> PyResult<Vec<(Bound<'py, PyBytes>, Bound<'py, PyBytes>)>> {
    let mut key = [cluster, &[0; 8]].concat();
    let mut rows = Vec::new();
    visit_records(page, segment, |position, parts| {
        key[cluster.len()..].copy_from_slice(&position.to_be_bytes());
        let value = PyBytes::new_with(py, HEADER_BYTES + parts[2].len(), |mut out| {
            Ok(parts.iter().try_for_each(|part| out.write_all(part))?)
        })?;
        rows.push((PyBytes::new(py, &key), value));
        Ok(())
    })?;
    Ok(rows)
}

/// Returns the BLAKE3-256 of a segment.
///
/// Python's `blake3` package uses AVX-512, after which some Xeons lower their clock. That slowed the
/// compression of each segment down by several times as much as the hash itself costs.
#[pyfunction]
pub fn segment_digest<'py>(py: Python<'py>, segment: &[u8]) -> Bound<'py, PyBytes> {
    PyBytes::new(py, py.detach(|| blake3::hash(segment)).as_bytes())
}

/// Returns the sum of the hashes of the records in a segment, modulo 2^128, as 16 bytes.
///
/// Raises ValueError if the bytes are not exactly one segment in its canonical form.
#[pyfunction]
pub fn segment_checksum<'py>(
    py: Python<'py>,
    page: u64,
    segment: &[u8],
) -> PyResult<Bound<'py, PyBytes>> {
    let mut hasher = RecordHasher::default();
    let mut sum = 0u128;
    py.detach(|| {
        visit_records(page, segment, |position, parts| {
            sum = sum.wrapping_add(hasher.hash(position, &parts));
            Ok(())
        })
    })?;
    Ok(PyBytes::new(py, &sum.to_be_bytes()))
}

/// Decodes a segment of page number `page`, and calls `visit(position, [version, kind, body])` for
/// each record in order.
///
/// Raises ValueError if the segment is malformed, possibly after some records were visited.
pub fn visit_records<'a>(
    page: u64,
    segment: &'a [u8],
    mut visit: impl FnMut(u64, [&'a [u8]; 3]) -> PyResult<()>,
) -> PyResult<()> {
    let [slots, versions, kinds, lengths, mut bodies] =
        split_columns(segment).ok_or_else(|| malformed("its header is invalid"))?;
    let first_position = page
        .checked_mul(PAGE_POSITIONS)
        .ok_or_else(|| malformed("its page number is too large"))?;
    let (slots, _) = slots.as_chunks::<2>();
    let (versions, _) = versions.as_chunks::<4>();
    let (kinds, _) = kinds.as_chunks::<1>();
    let (lengths, _) = lengths.as_chunks::<4>();
    let slots = slots.iter().map(|slot| decode_big_endian(slot));
    let headers = versions.iter().zip(kinds);
    let sizes = lengths
        .iter()
        .map(|length| decode_big_endian(length) as usize);

    let mut min_slot = 0;
    for ((slot, (version, kind)), size) in slots.zip(headers).zip(sizes) {
        if !(min_slot..PAGE_POSITIONS).contains(&slot) {
            return Err(malformed("positions are outside the page or out of order"));
        }
        min_slot = slot + 1;
        check_kind(decode_big_endian(kind))?;
        let (body, rest) = bodies
            .split_at_checked(size)
            .ok_or_else(|| malformed("it is truncated"))?;
        bodies = rest;
        visit(first_position + slot, [version, kind, body])?;
    }
    if !bodies.is_empty() {
        return Err(malformed("it has extra bytes after the last record"));
    }
    Ok(())
}

/// Splits a segment into its columns: slots, versions, kinds, lengths and bodies.
fn split_columns(segment: &[u8]) -> Option<[&[u8]; 5]> {
    let (count, rest) = segment.strip_prefix(MAGIC)?.split_at_checked(4)?;
    let count = decode_big_endian(count) as usize;
    if !(1..=PAGE_POSITIONS as usize).contains(&count) {
        return None;
    }
    let (slots, rest) = rest.split_at_checked(2 * count)?;
    let (versions, rest) = rest.split_at_checked(4 * count)?;
    let (kinds, rest) = rest.split_at_checked(count)?;
    let (lengths, bodies) = rest.split_at_checked(4 * count)?;
    Some([slots, versions, kinds, lengths, bodies])
}

fn check_kind(kind: u64) -> PyResult<()> {
    match kind {
        1 | 2 => Ok(()),
        _ => Err(malformed(&format!("unknown record kind {kind}"))),
    }
}

pub fn malformed(detail: &str) -> PyErr {
    PyValueError::new_err(format!("malformed segment: {detail}"))
}
