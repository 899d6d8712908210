//! Packs rows of the store into the answers of a scan.

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::rows::Rows;

/// Packs records from the current position of a rocksdict iterator up to the key `end`.
///
/// Args:
/// * `rows`: the iterator.
/// * `end`: the key to stop before.
/// * `most`: the maximum number of records.
/// * `enough`: stop when the bodies have this many bytes.
///
/// Returns the records as part of an encoded ScanResponse, their number, and whether there may be
/// more.
///
/// Raises ValueError: a row is not a record. Raises the error of the iterator, if it has one.
#[pyfunction]
pub fn pack_records<'py>(
    py: Python<'py>,
    rows: &Bound<'py, PyAny>,
    end: &[u8],
    most: usize,
    enough: usize,
) -> PyResult<(Bound<'py, PyBytes>, usize, bool)> {
    let rows = Rows::new(rows)?;
    let mut out = Vec::with_capacity(enough + enough / 8);
    let (mut count, mut size) = (0, 0);
    while count < most && size < enough {
        let Some(row) = rows.current(end)? else {
            return Ok((PyBytes::new(py, &out), count, false));
        };
        let record = row.record();
        record.write(&mut out);
        rows.advance()?;
        count += 1;
        size += record.body.len();
    }
    Ok((PyBytes::new(py, &out), count, true))
}
