//! Encodes the effect of a write as a message `Change` (proto/quiesce/v1/change.proto).
//!
//! Every replica does this for every write. The bytes are those of a deterministic Protocol Buffers
//! encoder, and must stay so: replicas compare the sizes of their change logs.

use prost::encoding::{encode_key, encode_varint, encoded_len_varint, WireType};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use pyo3::types::{PyBytes, PyDict};

use crate::record::HEADER_BYTES;
use crate::rows::{decode_big_endian, KEY_BYTES};

// Fields of Change.
const POSITION: u32 = 1;
const TIME_MS: u32 = 2;
const DATABASE_ID: u32 = 3;
const DATABASE: u32 = 4;
const USER: u32 = 5;
const STATEMENT_ID: u32 = 6;
const CLUSTERS: u32 = 7;
const HIDDEN: u32 = 9;
// Fields of ChangePosition.
const INDEX: u32 = 1;
const NUMBER: u32 = 2;
// Fields of ClusterChange.
const CLUSTER: u32 = 1;
const CLASS_NAME: u32 = 2;
const POSITIONS: u32 = 3;
const VERSIONS: u32 = 4;
const KINDS: u32 = 5;
const CREATED: u32 = 6;
const BODIES: u32 = 7;
const NEXT_POSITION: u32 = 8;
const RECORDS: u32 = 9;
const CHECKSUM: u32 = 10;
const CLUSTER_HIDDEN: u32 = 11;

/// Log index, number in the entry, time, database id, database, user and statement id.
type Header = (u64, u64, u64, u64, PyBackedStr, PyBackedStr, u64);
/// Class name, next position, number of records, checksum, and whether it is hidden.
type ClusterState = (PyBackedStr, u64, u64, PyBackedBytes, bool);

/// A record that a write has touched, with its stored values. None: it does not exist.
struct TouchedRecord<'py> {
    cluster: u64,
    position: u64,
    value: Option<Bound<'py, PyBytes>>,
    previous: Option<Bound<'py, PyBytes>>,
}

/// One item of each column of a ClusterChange.
struct ChangedRecord<'data> {
    position: u64,
    version: u64,
    kind: u64,
    created: bool,
    body: &'data [u8],
}

impl TouchedRecord<'_> {
    /// Returns None if the record is as it was before the write.
    fn describe_change(&self) -> Option<ChangedRecord<'_>> {
        let value = self.value.as_ref().map(|value| value.as_bytes());
        let previous = self.previous.as_ref().map(|value| value.as_bytes());
        if value == previous {
            return None;
        }
        Some(ChangedRecord {
            position: self.position,
            version: decode_big_endian(&value.or(previous)?[..4]),
            kind: value.map_or(0, |value| decode_big_endian(&value[4..HEADER_BYTES])),
            created: previous.is_none(),
            body: value.map_or(&[], |value| &value[HEADER_BYTES..]),
        })
    }
}

/// Returns the encoded Change of a write, without `key_owners`.
///
/// Args:
/// * `header`: the fields that do not follow from the records.
/// * `records`: the new values by key. None: the record is deleted.
/// * `previous`: the values that they replace. None or missing: the record is new.
/// * `describe_cluster`: returns the state of a record cluster after the write, given its id.
///
/// Raises ValueError: a key or a value is not that of a record.
#[pyfunction]
pub fn encode_change<'py>(
    py: Python<'py>,
    header: Header,
    records: &Bound<'py, PyDict>,
    previous: &Bound<'py, PyDict>,
    describe_cluster: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyBytes>> {
    let touched = sort_records(records, previous)?;
    let values = touched.iter().filter_map(|record| record.value.as_ref());
    // An estimate, which usually avoids a second allocation.
    let capacity = 256 + values.fold(0, |sum, value| sum + value.as_bytes().len() + 16);
    let (mut out, mut part) = (Vec::with_capacity(capacity), Vec::with_capacity(capacity));
    let (index, number, time_ms, database_id, database, user, statement_id) = header;
    write_number(INDEX, index, &mut part);
    write_number(NUMBER, number, &mut part);
    write_item(POSITION, &part, &mut out);
    write_number(TIME_MS, time_ms, &mut out);
    write_number(DATABASE_ID, database_id, &mut out);
    write_bytes(DATABASE, database.as_bytes(), &mut out);
    write_bytes(USER, user.as_bytes(), &mut out);
    encode_key(STATEMENT_ID, WireType::SixtyFourBit, &mut out);
    out.extend(statement_id.to_le_bytes());
    let mut is_hidden = true;
    for records in touched.chunk_by(|first, second| first.cluster == second.cluster) {
        let state: ClusterState = describe_cluster.call1((records[0].cluster,))?.extract()?;
        is_hidden &= state.4;
        part.clear();
        write_cluster_change(records, state, &mut part);
        write_item(CLUSTERS, &part, &mut out);
    }
    write_number(HIDDEN, is_hidden.into(), &mut out);
    Ok(PyBytes::new(py, &out))
}

fn sort_records<'py>(
    records: &Bound<'py, PyDict>,
    previous: &Bound<'py, PyDict>,
) -> PyResult<Vec<TouchedRecord<'py>>> {
    let mut touched = Vec::with_capacity(records.len());
    for (key, value) in records.iter() {
        let key_bytes = key.cast::<PyBytes>()?.as_bytes();
        if key_bytes.len() != KEY_BYTES {
            return Err(PyValueError::new_err("a key is not the key of a record"));
        }
        touched.push(TouchedRecord {
            cluster: decode_big_endian(&key_bytes[4..6]),
            position: decode_big_endian(&key_bytes[6..]),
            value: check_value(value)?,
            previous: previous.get_item(&key)?.map_or(Ok(None), check_value)?,
        });
    }
    touched.sort_unstable_by_key(|record| (record.cluster, record.position));
    Ok(touched)
}

fn check_value(value: Bound<'_, PyAny>) -> PyResult<Option<Bound<'_, PyBytes>>> {
    if value.is_none() {
        return Ok(None);
    }
    let value = value.cast_into::<PyBytes>()?;
    if value.as_bytes().len() < HEADER_BYTES {
        return Err(PyValueError::new_err("a value is not that of a record"));
    }
    Ok(Some(value))
}

fn write_cluster_change(records: &[TouchedRecord], state: ClusterState, out: &mut Vec<u8>) {
    let (class_name, next_position, record_count, checksum, is_hidden) = state;
    let changed: Vec<_> = records
        .iter()
        .filter_map(TouchedRecord::describe_change)
        .collect();
    write_number(CLUSTER, records[0].cluster, out);
    write_bytes(CLASS_NAME, class_name.as_bytes(), out);
    write_column(POSITIONS, &changed, |record| record.position, out);
    write_column(VERSIONS, &changed, |record| record.version, out);
    write_column(KINDS, &changed, |record| record.kind, out);
    write_column(CREATED, &changed, |record| record.created.into(), out);
    for record in &changed {
        write_item(BODIES, record.body, out);
    }
    write_number(NEXT_POSITION, next_position, out);
    write_number(RECORDS, record_count, out);
    write_bytes(CHECKSUM, &checksum, out);
    write_number(CLUSTER_HIDDEN, is_hidden.into(), out);
}

/// Appends a packed field, unless it is empty.
fn write_column(
    field: u32,
    records: &[ChangedRecord],
    select: impl Fn(&ChangedRecord) -> u64,
    out: &mut Vec<u8>,
) {
    if !records.is_empty() {
        let size: usize = records.iter().map(&select).map(encoded_len_varint).sum();
        encode_key(field, WireType::LengthDelimited, out);
        encode_varint(size as u64, out);
        for record in records {
            encode_varint(select(record), out);
        }
    }
}

/// Appends a field, unless it is zero.
fn write_number(field: u32, value: u64, out: &mut Vec<u8>) {
    if value != 0 {
        encode_key(field, WireType::Varint, out);
        encode_varint(value, out);
    }
}

/// Appends a field, unless it is empty.
fn write_bytes(field: u32, value: &[u8], out: &mut Vec<u8>) {
    if !value.is_empty() {
        write_item(field, value, out);
    }
}

/// Appends a message, or an item of a repeated field. Both are written even if they are empty.
fn write_item(field: u32, value: &[u8], out: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(value.len() as u64, out);
    out.extend_from_slice(value);
}
