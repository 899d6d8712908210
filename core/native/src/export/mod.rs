//! Reads the records of an OrientDB export from its bytes.
//!
//! This is the fast way for records in the form that engines write. All other records, including
//! damaged ones, are left to the slower Python code. Both ways return the same result. The module
//! `texts` does the reverse.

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
pub use links::{maybe_untyped_links, KnownRecords};
pub use texts::RecordTexts;

/// The result of one call: the records up to a position, and counts of irregularities.
#[derive(Default)]
struct RecordBatch {
    records: Vec<Document>,
    /// The bodies of all records, concatenated.
    bodies: Vec<u8>,
    at: usize,
    separated: bool,
}

/// Reads records from `data`, starting after the opening bracket of the list or after another
/// record.
///
/// Args:
/// * `at`: where to start.
/// * `base`: the offset of `data[0]` in the file.
/// * `separated`: whether a comma or the bracket is directly before `at`.
/// * `most`: the maximum number of records.
/// * `kind`: the kind to put into the rows.
///
/// Returns rows (cluster, position, version, kind, body, byte, flat), the position where it
/// stopped, and whether a comma is directly before that position.
///
/// It stops at the end of the list, at a record that is incomplete in `data`, and at everything
/// that is not a document in the form that engines write.
#[pyfunction]
#[pyo3(signature = (data, at, base, separated, most, kind))]
pub fn cut_records<'py>(
    py: Python<'py>,
    data: &Bound<'py, PyBytes>,
    at: usize,
    base: u64,
    separated: bool,
    most: usize,
    kind: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyTuple>> {
    let bytes = data.as_bytes();
    let batch = py.detach(|| read_batch(bytes, at, separated, most));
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

fn read_batch(data: &[u8], at: usize, separated: bool, most: usize) -> RecordBatch {
    let mut batch = RecordBatch {
        at,
        separated,
        ..RecordBatch::default()
    };
    while batch.records.len() < most {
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
