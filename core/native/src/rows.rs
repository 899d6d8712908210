//! Reads records of the store through an iterator of rocksdict.
//!
//! rocksdict has no call that returns many rows. Three calls for each row from here cost a fraction
//! of a loop in Python.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::record::HEADER_BYTES;
use crate::wire::Record;

// docs/formats/record.md: database id, cluster id and position.
pub const KEY_BYTES: usize = 14;

/// An iterator over the column family of the records.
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
    /// Raises the error of the iterator, if it has one.
    pub fn current_key_value(
        &self,
    ) -> PyResult<Option<(Bound<'py, PyBytes>, Bound<'py, PyBytes>)>> {
        let Ok(key) = self.key.call0()?.cast_into::<PyBytes>() else {
            // The iterator also stops at a damaged block.
            self.iterator.call_method0("status")?;
            return Ok(None);
        };
        Ok(Some((key, self.value.call0()?.cast_into()?)))
    }

    /// Returns the current row, or None if its key is `end` or higher, or if there are no more rows.
    ///
    /// Raises ValueError: the row is not a record. Raises the error of the iterator, if it has one.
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
    /// Raises ValueError: the row is not a record.
    pub fn new(key: Bound<'py, PyBytes>, value: Bound<'py, PyBytes>) -> PyResult<Self> {
        let lengths = (key.as_bytes().len(), value.as_bytes().len());
        if lengths.0 != KEY_BYTES || lengths.1 < HEADER_BYTES {
            return Err(PyValueError::new_err(format!(
                "a row with a key of {} and a value of {} bytes is no record",
                lengths.0, lengths.1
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
