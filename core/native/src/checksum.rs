//! Hashes records for the rolling checksum, which is the sum of all record hashes in a record
//! cluster. See docs/formats/record.md, "Rolling checksum".

use std::collections::BTreeMap;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};
use twox_hash::XxHash3_128;

use crate::rows::{KEY_BYTES, decode_big_endian};

/// The length of a record key's prefix (database id and record cluster id). The position follows.
const CLUSTER_BYTES: usize = 6;

/// Hashes records. Each is copied to a reused buffer, because XXH3 is fastest on contiguous input.
#[derive(Default)]
pub struct RecordHasher {
    input: Vec<u8>,
}

impl RecordHasher {
    /// `value` lists the parts of the stored value, in order: version, kind and body.
    pub fn hash(&mut self, position: u64, value: &[&[u8]]) -> u128 {
        self.input.clear();
        self.input.extend_from_slice(&position.to_be_bytes());
        for part in value {
            self.input.extend_from_slice(part);
        }
        XxHash3_128::oneshot(&self.input)
    }
}

/// Returns the hash of a record. `value` is its value in the store.
#[pyfunction]
pub fn record_hash(position: u64, value: &[u8]) -> u128 {
    RecordHasher::default().hash(position, &[value])
}

/// Returns (key prefix, amount) for each record cluster that a write touched. The amount is added to
/// the rolling checksum: it is the new record hashes minus the old ones, modulo 2^128.
///
/// Args:
/// * `records`: the new values by key, with None for a deleted record.
/// * `previous`: the old values by key. A new record is missing or None.
/// * `start`: records with lower keys are ignored.
///
/// Raises ValueError if a record key is malformed.
#[pyfunction]
pub fn checksum_changes<'py>(
    py: Python<'py>,
    records: &Bound<'py, PyDict>,
    previous: &Bound<'py, PyDict>,
    start: &[u8],
) -> PyResult<Vec<(Bound<'py, PyBytes>, u128)>> {
    let mut hasher = RecordHasher::default();
    let mut changes = BTreeMap::<u64, u128>::new();
    for (key, value) in records.iter() {
        let key_bytes = key.cast::<PyBytes>()?.as_bytes();
        if key_bytes.len() != KEY_BYTES {
            return Err(PyValueError::new_err("a record key has an invalid length"));
        }
        if key_bytes < start {
            continue;
        }
        let (cluster, position) = key_bytes.split_at(CLUSTER_BYTES);
        let mut hash = |value: &Bound<'py, PyAny>| -> PyResult<u128> {
            if value.is_none() {
                return Ok(0);
            }
            Ok(hasher.hash(
                decode_big_endian(position),
                &[value.cast::<PyBytes>()?.as_bytes()],
            ))
        };
        let change = changes.entry(decode_big_endian(cluster)).or_default();
        *change = change.wrapping_add(hash(&value)?);
        // Batches of new records need no lookup.
        if !previous.is_empty()
            && let Some(replaced) = previous.get_item(&key)?
        {
            *change = change.wrapping_sub(hash(&replaced)?);
        }
    }
    let prefix = |cluster: u64| PyBytes::new(py, &cluster.to_be_bytes()[8 - CLUSTER_BYTES..]);
    Ok(changes
        .into_iter()
        .map(|(cluster, change)| (prefix(cluster), change))
        .collect())
}
