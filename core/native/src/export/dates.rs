//! Finds the records of an export that may store dates as strings. Few exports contain any.

use memchr::memchr_iter;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyTuple};

use super::links::BODY;

/// Returns the indexes of records whose body contains a string that starts like a date:
/// `"yyyy-MM-dd`.
#[pyfunction]
pub fn maybe_dated(records: &Bound<'_, PyList>) -> PyResult<Vec<usize>> {
    let mut indexes = Vec::new();
    for (index, record) in records.iter().enumerate() {
        let body = record.cast::<PyTuple>()?.get_item(BODY)?;
        let body = body.cast::<PyBytes>()?.as_bytes();
        if memchr_iter(b'-', body).any(|dash| begins_date(body, dash)) {
            indexes.push(index);
        }
    }
    Ok(indexes)
}

/// Whether the dash at this position is the first one of a date.
fn begins_date(body: &[u8], dash: usize) -> bool {
    let Some(text) = dash
        .checked_sub(5)
        .and_then(|start| body.get(start..start + 11))
    else {
        return false;
    };
    text.iter().zip(b"\"0000-00-00").all(|(byte, expected)| {
        if *expected == b'0' {
            byte.is_ascii_digit()
        } else {
            byte == expected
        }
    })
}
