//! Reads records from the store through a rocksdict iterator.
//!
//! rocksdict cannot return rows in batches. Making its three calls per row from Rust costs a
//! fraction of the equivalent Python loop.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::record::HEADER_BYTES;
use crate::wire::Record;

/// The length of a record key: database id, record cluster id and position (docs/formats/record.md).
pub const KEY_BYTES: usize = 14;

/// An iterator over the records column family.
pub struct Rows<'py> {
    iterator: Bound<'py, PyAny>,
    key: Bound<'py, PyAny>,
    value: Bound<'py, PyAny>,
    step: Bound<'py, PyAny>,
}

impl<'py> Rows<'py> {
    pub fn new(iterator: &Bound<'py, PyAny>) -> PyResult<Self> {
        Ok(Rows {
            iterator: iterator.clone(),
            key: iterator.getattr("key")?,
            value: iterator.getattr("value")?,
            step: iterator.getattr("next")?,
        })
    }

    /// Returns key and value of the current row, or None if there are no more rows.
    ///
    /// Errors from the iterator propagate.
    pub fn current_key_value(
        &self,
    ) -> PyResult<Option<(Bound<'py, PyBytes>, Bound<'py, PyBytes>)>> {
        let Ok(key) = self.key.call0()?.cast_into::<PyBytes>() else {
            // The iterator also stops at a damaged block, in which case `status` raises the error.
            self.iterator.call_method0("status")?;
            return Ok(None);
        };
        Ok(Some((key, self.value.call0()?.cast_into()?)))
    }

    /// Returns the current row, or None if its key is `end` or higher, or if there are no more rows.
    ///
    /// Raises ValueError if the row is not a record. Errors from the iterator propagate.
    pub fn current(&self, end: &[u8]) -> PyResult<Option<Row<'py>>> {
        let Some((key, value)) = self.current_key_value()? else {
            return Ok(None);
        };
        if key.as_bytes() >= end {
            return Ok(None);
        }
        Row::new(key, value).map(Some)
    }

    pub fn advance(&self) -> PyResult<()> {
        self.step.call0().map(|_| ())
    }
}

pub struct Row<'py> {
    key: Bound<'py, PyBytes>,
    value: Bound<'py, PyBytes>,
}

impl<'py> Row<'py> {
    /// Raises ValueError if the row is not a record.
    pub fn new(key: Bound<'py, PyBytes>, value: Bound<'py, PyBytes>) -> PyResult<Self> {
        let key_length = key.as_bytes().len();
        let value_length = value.as_bytes().len();
        if key_length != KEY_BYTES || value_length < HEADER_BYTES {
            return Err(PyValueError::new_err(format!(
                "a row with a {key_length}-byte key and a {value_length}-byte value is not a record"
            )));
        }
        Ok(Row { key, value })
    }

    pub fn record(&self) -> Record<'_> {
        let key = self.key.as_bytes();
        let (header, body) = self.value.as_bytes().split_at(HEADER_BYTES);
        Record {
            cluster: decode_big_endian(&key[4..6]),
            position: decode_big_endian(&key[6..]),
            version: decode_big_endian(&header[..4]),
            kind: decode_big_endian(&header[4..]),
            body,
        }
    }
}

pub fn decode_big_endian(big_endian: &[u8]) -> u64 {
    big_endian
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}
