//! Parses the records of an OrientDB export file. The `texts` module writes them.
//!
//! This is the fast path for records in the form that OrientDB itself writes. All other records,
//! including damaged ones, are left to the slower Python parser. Both paths return the same result.

mod dates;
mod document;
mod escapes;
mod field_types;
mod links;
mod texts;

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyTuple};

pub use dates::maybe_dated;
use document::{Document, RecordReader};
pub use links::{KnownRecords, maybe_untyped_links};
pub use texts::RecordTexts;

/// The records that one call parsed, and the parser state after the last of them.
#[derive(Default)]
struct RecordBatch {
    records: Vec<Document>,
    /// The bodies of all records, concatenated.
    bodies: Vec<u8>,
    at: usize,
    separated: bool,
}

/// Parses a batch of records from the record list of an export. `data` is a chunk of the file.
///
/// Args:
/// * `at`: the start offset, after the list's opening bracket or after another record.
/// * `base`: the offset of `data[0]` in the file.
/// * `separated`: whether a comma or the bracket is directly before `at`.
/// * `max_records`: the maximum number of records.
/// * `kind`: the kind to put into the rows.
///
/// Returns rows of (cluster, position, version, kind, body, file offset, flat), the offset where
/// parsing stopped, and the value of `separated` at that offset.
///
/// Parsing stops at the end of the list, at a record that is cut off by the end of `data`, and at
/// anything other than a document in the form that OrientDB writes.
#[pyfunction]
#[pyo3(signature = (data, at, base, separated, max_records, kind))]
pub fn cut_records<'py>(
    py: Python<'py>,
    data: &Bound<'py, PyBytes>,
    at: usize,
    base: u64,
    separated: bool,
    max_records: usize,
    kind: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyTuple>> {
    let bytes = data.as_bytes();
    let batch = py.detach(|| read_batch(bytes, at, separated, max_records));
    let flat = false.into_pyobject(py)?;
    let rows = PyList::empty(py);
    let mut start = 0;
    for document in &batch.records {
        let body = batch
            .bodies
            .get(start..document.body_end)
            .unwrap_or_default();
        start = document.body_end;
        let byte = base + document.at as u64;
        let row = (
            document.cluster,
            document.position,
            document.version,
            kind,
            PyBytes::new(py, body),
            byte,
            flat,
        );
        rows.append(row)?;
    }
    (rows, batch.at, batch.separated).into_pyobject(py)
}

/// Parses up to `max_records` comma-separated records from offset `at`, and stops before the first one that
/// the fast path cannot handle. `separated` is true if the first record needs no comma before it.
fn read_batch(data: &[u8], at: usize, separated: bool, max_records: usize) -> RecordBatch {
    let mut batch = RecordBatch {
        at,
        separated,
        ..RecordBatch::default()
    };
    while batch.records.len() < max_records {
        let mut separated = batch.separated;
        let mut offset = batch.at;
        while let Some(byte) = data.get(offset) {
            match byte {
                b',' => separated = true,
                b' ' | b'\t' | b'\r' | b'\n' => {}
                _ => break,
            }
            offset += 1;
        }
        if data.get(offset) != Some(&b'{') || !separated {
            break;
        }

        let bodies_length = batch.bodies.len();
        let mut reader = RecordReader::new(data, offset, &mut batch.bodies);
        let Some(document) = reader.read_record() else {
            batch.bodies.truncate(bodies_length);
            break;
        };
        batch.at = reader.at;
        batch.separated = false;
        batch.records.push(document);
    }
    batch
}
