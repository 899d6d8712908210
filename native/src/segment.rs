//! Encodes records of the store as segments of a snapshot, and the way back.
//! docs/formats/snapshot.md describes every byte.

use std::io::Write;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::checksum::RecordHasher;
use crate::record::HEADER_BYTES;
use crate::rows::{decode_big_endian, Rows};
use crate::wire::Record;

const PAGE_POSITIONS: u64 = 1024;
const MAGIC: &[u8; 4] = b"QSG\x01";
/// The magic and the number of records.
const START_BYTES: usize = 4 + 4;
/// Position in the page, version, kind, and length of the body.
const RECORD_BYTES: usize = 2 + 4 + 1 + 4;

/// Returns the next segment of a page and the number of its records, or None after the last one.
///
/// Args:
/// * `rows`: a rocksdict iterator at the first record of the segment. It moves to the first record
///   after the segment.
/// * `end`: the key after the page.
/// * `most`: the maximum number of bytes, unless there is only one record.
///
/// Raises ValueError: a row is not a record. Raises the error of the iterator, too.
#[pyfunction]
pub fn next_segment<'py>(
    py: Python<'py>,
    rows: &Bound<'py, PyAny>,
    end: &[u8],
    most: usize,
) -> PyResult<Option<(Bound<'py, PyBytes>, usize)>> {
    let rows = Rows::new(rows, "next")?;
    let mut columns = Columns::default();
    while let Some(row) = rows.current(end)? {
        let record = row.record();
        check_kind(record.kind)?;
        if columns.record_count() > 0 && columns.size() + RECORD_BYTES + record.body.len() > most {
            break;
        }
        columns.push(&record);
        rows.advance()?;
    }
    if columns.record_count() == 0 {
        return Ok(None);
    }
    let segment = PyBytes::new_with(py, columns.size(), |out| Ok(columns.write(out)?))?;
    Ok(Some((segment, columns.record_count())))
}

#[derive(Default)]
struct Columns {
    slots: Vec<u8>,
    versions: Vec<u8>,
    kinds: Vec<u8>,
    lengths: Vec<u8>,
    bodies: Vec<u8>,
}

impl Columns {
    fn record_count(&self) -> usize {
        self.kinds.len()
    }

    /// The length of the segment in bytes.
    fn size(&self) -> usize {
        START_BYTES + self.record_count() * RECORD_BYTES + self.bodies.len()
    }

    fn push(&mut self, record: &Record) {
        let slot = (record.position % PAGE_POSITIONS) as u16;
        self.slots.extend(slot.to_be_bytes());
        self.versions.extend((record.version as u32).to_be_bytes());
        self.kinds.push(record.kind as u8);
        self.lengths
            .extend((record.body.len() as u32).to_be_bytes());
        self.bodies.extend(record.body);
    }

    fn write(&self, mut out: &mut [u8]) -> std::io::Result<()> {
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

/// Returns the records of a segment as keys and values of the store. `cluster` is the start of each
/// key: database id and cluster id.
///
/// Raises ValueError: the bytes are not exactly one segment in its canonical form.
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

/// Returns the sum of the hashes of the records in a segment, modulo 2^128, as 16 bytes.
///
/// Raises ValueError: the bytes are not exactly one segment in its canonical form.
#[pyfunction]
pub fn segment_checksum<'py>(
    py: Python<'py>,
    page: u64,
    segment: &[u8],
) -> PyResult<Bound<'py, PyBytes>> {
    let mut hasher = RecordHasher::default();
    let mut sum = 0u128;
    visit_records(page, segment, |position, parts| {
        sum = sum.wrapping_add(hasher.hash(position, &parts));
        Ok(())
    })?;
    Ok(PyBytes::new(py, &sum.to_be_bytes()))
}

/// Calls `visit` with the position of each record, and with its version, kind and body.
fn visit_records(
    page: u64,
    segment: &[u8],
    mut visit: impl FnMut(u64, [&[u8]; 3]) -> PyResult<()>,
) -> PyResult<()> {
    let [slots, versions, kinds, lengths, mut bodies] =
        split_columns(segment).ok_or_else(|| malformed("it does not begin like a segment"))?;
    let first_position = page
        .checked_mul(PAGE_POSITIONS)
        .ok_or_else(|| malformed("the number of its page is too large"))?;
    let headers = versions.chunks_exact(4).zip(kinds);
    let sizes = lengths
        .chunks_exact(4)
        .map(|length| decode_big_endian(length) as usize);
    let mut min_slot = 0;
    for ((slot, (version, kind)), size) in slots
        .chunks_exact(2)
        .map(decode_big_endian)
        .zip(headers)
        .zip(sizes)
    {
        if !(min_slot..PAGE_POSITIONS).contains(&slot) {
            return Err(malformed("positions are outside the page or out of order"));
        }
        min_slot = slot + 1;
        check_kind(u64::from(*kind))?;
        let (body, rest) = bodies
            .split_at_checked(size)
            .ok_or_else(|| malformed("it is too short for its records"))?;
        bodies = rest;
        visit(first_position + slot, [version, &[*kind], body])?;
    }
    if !bodies.is_empty() {
        return Err(malformed("it is too long for its records"));
    }
    Ok(())
}

/// Returns positions, versions, kinds, lengths and bodies.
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
        _ => Err(malformed(&format!("the kind {kind} is not known"))),
    }
}

fn malformed(detail: &str) -> PyErr {
    PyValueError::new_err(format!("a segment cannot be read: {detail}"))
}
