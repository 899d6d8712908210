//! The hash of a record, and sums of such hashes; docs/formats/record.md, "Rolling checksum".

use std::collections::BTreeMap;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};
use twox_hash::XxHash3_128;

use crate::rows::{decode_big_endian, KEY_BYTES};

/// The start of a record's key: database id and cluster id. The position follows.
const CLUSTER_BYTES: usize = 6;

/// Hashes records. All of them share one buffer, because XXH3 is fastest with contiguous input.
#[derive(Default)]
pub struct RecordHasher {
    input: Vec<u8>,
}

impl RecordHasher {
    /// `value` has the parts of the stored value, in order: version, kind and body.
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

/// Returns what a change of records adds to the checksum of each record cluster, modulo 2^128. A
/// record cluster is given as the start of its keys.
///
/// Args:
/// * `records`: the new values by key. None: the record is deleted.
/// * `previous`: the values that they replace. None or missing: the record is new.
/// * `start`: records with lower keys are ignored.
///
/// Raises ValueError: a key is not the key of a record.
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
            return Err(PyValueError::new_err("a key is not the key of a record"));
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
        if !previous.is_empty() {
            if let Some(replaced) = previous.get_item(&key)? {
                *change = change.wrapping_sub(hash(&replaced)?);
            }
        }
    }
    let prefix = |cluster: u64| PyBytes::new(py, &cluster.to_be_bytes()[8 - CLUSTER_BYTES..]);
    Ok(changes
        .into_iter()
        .map(|(cluster, change)| (prefix(cluster), change))
        .collect())
}
