//! Encodes the effect of a write as a `Change` message (proto/quiesce/v1/changes.proto) for the
//! change log.
//!
//! Every replica does this for every write. The output must stay identical to the output of a
//! deterministic Protocol Buffers encoder, because replicas compare the sizes of their change logs.

use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use pyo3::types::{PyBytes, PyDict};

use crate::record::HEADER_BYTES;
use crate::rows::{KEY_BYTES, decode_big_endian};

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
const LINK_CHANGES: u32 = 12;

/// The kind of a row that carries a LinkChange instead of a body.
const LINK_CHANGE_KIND: u64 = 256;

/// (log index, number within the log entry, time, database id, database name, user, statement id).
type Header = (u64, u64, u64, u64, PyBackedStr, PyBackedStr, u64);
/// The meta key of a rolling checksum is this byte, followed by the record cluster's key prefix.
const CHECKSUM_PREFIX: u8 = b'x';

/// A record cluster after a write.
struct ClusterState<'py> {
    class_name: PyBackedStr,
    is_hidden: bool,
    next_position: u64,
    record_count: u64,
    checksum: Option<Bound<'py, PyBytes>>,
}

/// A record that a write touched. `value` is None if it was deleted, and `previous` if it is new.
struct TouchedRecord<'py> {
    cluster: u64,
    position: u64,
    value: Option<Bound<'py, PyBytes>>,
    previous: Option<Bound<'py, PyBytes>>,
    link_change: Option<Bound<'py, PyBytes>>,
}

/// One row of a ClusterChange, which stores its records column by column.
struct ChangedRecord<'data> {
    position: u64,
    version: u64,
    kind: u64,
    created: bool,
    body: &'data [u8],
    link_change: &'data [u8],
}

impl TouchedRecord<'_> {
    /// Returns the change log row for this record, or None if the write left it unchanged.
    ///
    /// A deleted record has kind 0, no body, and its last version. If only the links of an existing
    /// vertex changed, the row carries the LinkChange instead of the body.
    fn describe_change(&self) -> Option<ChangedRecord<'_>> {
        let value = self.value.as_ref().map(|value| value.as_bytes());
        let previous = self.previous.as_ref().map(|value| value.as_bytes());
        if value == previous {
            return None;
        }
        let mut row = ChangedRecord {
            position: self.position,
            version: decode_big_endian(&value.or(previous)?[..4]),
            kind: value.map_or(0, |value| decode_big_endian(&value[4..HEADER_BYTES])),
            created: previous.is_none(),
            body: value.map_or(&[], |value| &value[HEADER_BYTES..]),
            link_change: &[],
        };
        if let (Some(link_change), Some(_), Some(_)) = (&self.link_change, value, previous) {
            row.kind = LINK_CHANGE_KIND;
            row.body = &[];
            row.link_change = link_change.as_bytes();
        }
        Some(row)
    }
}

/// Encodes the Change of a write: the header, then one ClusterChange per touched record cluster.
///
/// The Change is marked as hidden if all these record clusters are hidden. `key_owners` is not set.
///
/// Args:
/// * `header`: the fields that cannot be derived from the records.
/// * `records`: the new values by key, with None for a deleted record.
/// * `previous`: the old values by key. A new record is missing or None.
/// * `link_changes`: the encoded LinkChange of each vertex where only the links changed.
/// * `labels`: maps each record cluster id to (class name, is hidden).
/// * `get_counter(database id, record cluster id)`: returns (next position, record count).
/// * `checksums`: the new rolling checksums by meta key, or None if they are incomplete.
///
/// Raises ValueError if a record key or value is malformed, and KeyError if the label or checksum
/// of a record cluster is missing.
#[pyfunction]
pub fn encode_change<'py>(
    header: Header,
    records: &Bound<'py, PyDict>,
    previous: &Bound<'py, PyDict>,
    link_changes: &Bound<'py, PyDict>,
    labels: &Bound<'py, PyAny>,
    get_counter: &Bound<'py, PyAny>,
    checksums: Option<&Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyBytes>> {
    let py = records.py();
    let touched = sort_records(records, previous, link_changes)?;
    let values = touched
        .iter()
        .filter_map(|record| record.link_change.as_ref().or(record.value.as_ref()));
    // An estimate, which usually avoids a second allocation.
    let capacity = 256 + values.fold(0, |sum, value| sum + value.as_bytes().len() + 16);
    let mut out = Vec::with_capacity(capacity);
    // Scratch buffer for nested messages, whose length must be written before their content.
    let mut part = Vec::with_capacity(capacity);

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
        let cluster = records[0].cluster;
        let (class_name, is_cluster_hidden) = labels.get_item(cluster)?.extract()?;
        let (next_position, record_count) = get_counter.call1((database_id, cluster))?.extract()?;
        // The last 6 of these 8 bytes are the key prefix: database id and record cluster id.
        let mut key = (database_id << 16 | cluster).to_be_bytes();
        key[1] = CHECKSUM_PREFIX;
        let checksum = match checksums {
            Some(checksums) => Some(
                checksums
                    .get_item(PyBytes::new(py, &key[1..]))?
                    .cast_into()?,
            ),
            None => None,
        };
        let state = ClusterState {
            class_name,
            is_hidden: is_cluster_hidden,
            next_position,
            record_count,
            checksum,
        };
        is_hidden &= state.is_hidden;
        part.clear();
        write_cluster_change(records, state, &mut part);
        write_item(CLUSTERS, &part, &mut out);
    }
    write_number(HIDDEN, is_hidden.into(), &mut out);
    Ok(PyBytes::new(py, &out))
}

/// Joins the three dicts by record key, and returns the records sorted by record id.
fn sort_records<'py>(
    records: &Bound<'py, PyDict>,
    previous: &Bound<'py, PyDict>,
    link_changes: &Bound<'py, PyDict>,
) -> PyResult<Vec<TouchedRecord<'py>>> {
    let mut touched = Vec::with_capacity(records.len());
    for (key, value) in records.iter() {
        let key_bytes = key.cast::<PyBytes>()?.as_bytes();
        if key_bytes.len() != KEY_BYTES {
            return Err(PyValueError::new_err("a record key has an invalid length"));
        }
        touched.push(TouchedRecord {
            cluster: decode_big_endian(&key_bytes[4..6]),
            position: decode_big_endian(&key_bytes[6..]),
            value: check_value(value)?,
            previous: previous.get_item(&key)?.map_or(Ok(None), check_value)?,
            link_change: link_changes
                .get_item(&key)?
                .map(Bound::cast_into)
                .transpose()?,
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
        return Err(PyValueError::new_err("a record value is too short"));
    }
    Ok(Some(value))
}

/// Appends the fields of a ClusterChange: the changed records column by column, then the new state
/// of their record cluster. `records` must not be empty.
fn write_cluster_change(records: &[TouchedRecord], state: ClusterState, out: &mut Vec<u8>) {
    let changed: Vec<_> = records
        .iter()
        .filter_map(TouchedRecord::describe_change)
        .collect();
    write_number(CLUSTER, records[0].cluster, out);
    write_bytes(CLASS_NAME, state.class_name.as_bytes(), out);
    write_column(POSITIONS, &changed, |record| record.position, out);
    write_column(VERSIONS, &changed, |record| record.version, out);
    write_column(KINDS, &changed, |record| record.kind, out);
    write_column(CREATED, &changed, |record| record.created.into(), out);
    for record in &changed {
        write_item(BODIES, record.body, out);
    }
    write_number(NEXT_POSITION, state.next_position, out);
    write_number(RECORDS, state.record_count, out);
    if let Some(checksum) = state.checksum {
        write_bytes(CHECKSUM, checksum.as_bytes(), out);
    }
    write_number(CLUSTER_HIDDEN, state.is_hidden.into(), out);
    if changed.iter().any(|record| record.kind == LINK_CHANGE_KIND) {
        for record in &changed {
            write_item(LINK_CHANGES, record.link_change, out);
        }
    }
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
