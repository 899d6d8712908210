//! Encodes records of the store as segments of a snapshot, and the way back.
//! docs/formats/snapshot.md describes every byte.

use std::io::Write;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};

use crate::checksum::RecordHasher;
use crate::record::HEADER_BYTES;
use crate::rows::{decode_big_endian, Rows};
use crate::wire::Record;

pub const PAGE_POSITIONS: u64 = 1024;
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
    let rows = Rows::new(rows)?;
    let mut columns = Columns::default();
    while let Some(row) = rows.current(end)? {
        let record = row.record();
        check_kind(record.kind)?;
        if !columns.has_space(&record, most) {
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

/// Lays changed records over a page. The result is what `next_segment` would read from a store.
///
/// Args:
/// * `segments`: an iterable with the segments of the page before the changes.
/// * `changes`: the stored values by position. Empty bytes: the record is deleted.
/// * `load_value`: returns the bytes for any other object in `changes`. Its second argument is the
///   stored value before the changes, which is empty if the record did not exist.
/// * `most`: as in `next_segment`.
/// * `store_segment`: is called with each new segment, because a page can have gigabytes.
///
/// Raises ValueError: a segment or a value is malformed. Raises the errors of the callbacks, too.
#[pyfunction]
pub fn merge_segments<'py>(
    page: u64,
    segments: &Bound<'py, PyAny>,
    changes: &Bound<'py, PyDict>,
    load_value: &Bound<'py, PyAny>,
    most: usize,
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
        most,
        load_value,
        store_segment,
    };
    for segment in segments.try_iter()? {
        let segment = segment?.cast_into::<PyBytes>()?;
        visit_records(page, segment.as_bytes(), |position, parts| {
            while let Some((changed, value)) = changes.next_if(|change| change.0 <= position) {
                if changed == position {
                    return writer.push_change(changed, value, &parts);
                }
                writer.push_change(changed, value, &[])?;
            }
            writer.push(position, parts)
        })?;
    }
    changes.try_for_each(|(position, value)| writer.push_change(position, value, &[]))?;
    writer.finish_segment()
}

/// Cuts the records of a page into segments. The fields are arguments of `merge_segments`.
struct PageWriter<'call, 'py> {
    columns: Columns,
    most: usize,
    load_value: &'call Bound<'py, PyAny>,
    store_segment: &'call Bound<'py, PyAny>,
}

impl<'py> PageWriter<'_, 'py> {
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
            value => self.push(
                position,
                [&value[..4], &value[4..HEADER_BYTES], &value[HEADER_BYTES..]],
            ),
        }
    }

    fn push(&mut self, position: u64, parts: [&[u8]; 3]) -> PyResult<()> {
        let record = build_record(position, parts);
        if !self.columns.has_space(&record, self.most) {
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

/// Returns the record for the arguments that `visit_records` passes on.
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
    pub fn record_count(&self) -> usize {
        self.kinds.len()
    }

    /// The length of the segment in bytes.
    fn size(&self) -> usize {
        START_BYTES + self.record_count() * RECORD_BYTES + self.bodies.len()
    }

    /// Whether the record belongs to this segment, which may have `most` bytes. The first one does.
    fn has_space(&self, record: &Record, most: usize) -> bool {
        self.record_count() == 0 || self.size() + RECORD_BYTES + record.body.len() <= most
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
pub fn visit_records<'a>(
    page: u64,
    segment: &'a [u8],
    mut visit: impl FnMut(u64, [&'a [u8]; 3]) -> PyResult<()>,
) -> PyResult<()> {
    let [slots, versions, kinds, lengths, mut bodies] =
        split_columns(segment).ok_or_else(|| malformed("it does not begin like a segment"))?;
    let first_position = page
        .checked_mul(PAGE_POSITIONS)
        .ok_or_else(|| malformed("the number of its page is too large"))?;
    let headers = versions.chunks_exact(4).zip(kinds.chunks_exact(1));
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
        check_kind(decode_big_endian(kind))?;
        let (body, rest) = bodies
            .split_at_checked(size)
            .ok_or_else(|| malformed("it is too short for its records"))?;
        bodies = rest;
        visit(first_position + slot, [version, kind, body])?;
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

pub fn malformed(detail: &str) -> PyErr {
    PyValueError::new_err(format!("a segment cannot be read: {detail}"))
}
