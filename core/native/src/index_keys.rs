//! Computes index keys in bulk. docs/formats/index-key.md specifies the encoding.
//!
//! `build_index_entries` in client/quiesce/indexing.py is the reference implementation. It is also
//! the fallback for unusual records, such as a value of the wrong type or a string with escapes.
//! The functions here return None for such records.

use std::cell::Cell;
use std::collections::HashSet;

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};

use crate::json::{
    integer as parse_digits, skip_byte, skip_number, skip_object, skip_space, skip_string,
    skip_value,
};
use crate::record::{DOCUMENT, HEADER_BYTES};
use crate::rows::{KEY_BYTES, Rows};

/// Record cluster and position.
pub const RID_BYTES: usize = 10;
const NULL: u8 = 1;
const VALUE: u8 = 2;
// In a field of type ANY, a tag precedes the value. The tag for `true` is `ANY_FALSE + 1`.
const ANY_FALSE: u8 = 0x10;
const ANY_NUMBER: u8 = 0x20;
const ANY_STRING: u8 = 0x30;
// The first byte of an encoded decimal.
const DECIMAL_NEGATIVE: u8 = 0;
const DECIMAL_ZERO: u8 = 1;
const DECIMAL_POSITIVE: u8 = 2;
/// `IndexField.By`
const BY_ITEM: i32 = 2;
/// Most keys fit into this.
const TYPICAL_KEY_BYTES: usize = 64;
const MAX_KEY_BYTES: usize = 16_384;
/// This many keys stay within all per-record limits, even if each has the maximum size.
const MAX_KEYS: usize = 1_000;
/// Lower than the store's nesting limit.
const MAX_DEPTH: usize = 100;
/// Integers with more digits may not fit 64 bits.
const INTEGER_DIGITS: usize = 18;
const MAX_CLUSTER_ID: u64 = 32_767;
const SIGN: u64 = 1 << 63;

/// `IndexPlan` in client/quiesce/indexing.py.
#[derive(FromPyObject)]
pub struct IndexPlan {
    pub prefix: Vec<u8>,
    unique: bool,
    pub replaces_duplicates: bool,
    names: Vec<String>,
    fields: Vec<KeyField>,
    by: Vec<i32>,
    skips_null: Vec<bool>,
}

#[derive(FromPyObject)]
struct KeyField {
    key_type: String,
    case_insensitive: bool,
}

/// Reads a batch of records, and appends their index entries to `entries` as (key, value).
///
/// In a unique index, the value is the record id. Otherwise it is empty, and the id ends the key.
///
/// Args:
/// * `rows`: a rocksdict iterator over records. It moves to the first row that was not read.
/// * `records`, `size`: stop after this many records, or after this many bytes of records and keys.
/// * `reference(key, value)`: the Python fallback, which returns the keys of an unusual record.
///
/// Returns the record count, the byte count, and the id of the last record. The id is None if there
/// are no more rows.
///
/// Errors from `reference` and the iterator propagate, and `entries` then keeps the entries of the
/// earlier records. The GIL is not released, because rocksdict needs it for each row.
#[pyfunction]
pub fn index_keys<'py>(
    plan: IndexPlan,
    rows: &Bound<'py, PyAny>,
    records: usize,
    size: usize,
    reference: &Bound<'py, PyAny>,
    entries: &Bound<'py, PyList>,
) -> PyResult<(usize, usize, Option<Bound<'py, PyBytes>>)> {
    let py = rows.py();
    let rows = Rows::new(rows)?;
    let empty = PyBytes::new(py, b"");
    let mut count = 0;
    let mut bytes = 0;
    while let Some((key, value)) = rows.current_key_value()? {
        // A record key is the 4-byte database id, followed by the record id.
        let id = || PyBytes::new(py, key.as_bytes().get(4..).unwrap_or_default());
        let entry_value = if plan.unique { id() } else { empty.clone() };
        let mut add = |key: Bound<'py, PyBytes>| {
            bytes += key.as_bytes().len();
            entries.append((key, &entry_value))
        };
        match plan.build_row_keys(key.as_bytes(), value.as_bytes()) {
            Some(keys) => keys.iter().try_for_each(|key| add(PyBytes::new(py, key)))?,
            None => {
                let keys = reference.call1((&key, &value))?.extract::<Vec<_>>()?;
                keys.into_iter().try_for_each(add)?;
            }
        }
        rows.advance()?;
        count += 1;
        bytes += value.as_bytes().len();
        if count >= records || bytes >= size {
            return Ok((count, bytes, Some(id())));
        }
    }
    Ok((count, bytes, None))
}

impl IndexPlan {
    /// Returns the length of the value of each entry.
    pub fn value_bytes(&self) -> usize {
        if self.unique { RID_BYTES } else { 0 }
    }

    /// Calls `build_keys` for a row of the store.
    fn build_row_keys(&self, key: &[u8], value: &[u8]) -> Option<Vec<Vec<u8>>> {
        let (header, body) = value.split_at_checked(HEADER_BYTES)?;
        if key.len() != KEY_BYTES {
            return None;
        }
        self.build_keys(&key[KEY_BYTES - RID_BYTES..], header[4], body)
    }

    /// Returns the distinct index keys of a record, or None if it needs the Python fallback.
    ///
    /// A key is the index prefix, the encoded value of each indexed field and, in a non-unique index,
    /// the record id. A field that is indexed by item produces one key per list item. A missing field
    /// is treated as null.
    pub fn build_keys(&self, rid: &[u8], kind: u8, body: &[u8]) -> Option<Vec<Vec<u8>>> {
        if kind != DOCUMENT {
            return None;
        }
        let value_offsets = self.find_value_offsets(body)?;

        let mut start = Vec::with_capacity(TYPICAL_KEY_BYTES);
        start.extend(&self.prefix);
        let mut keys = vec![start];
        for (field_index, field) in self.fields.iter().enumerate() {
            let value = value_offsets[field_index]
                .get()
                .map_or(&b"null"[..], |at| &body[at..]);
            let is_null = value[0] == b'n';
            if is_null && self.skips_null[field_index] {
                keys.clear();
            } else if is_null || self.by[field_index] < BY_ITEM {
                for key in &mut keys {
                    field.encode(value, key)?;
                }
            } else if self.by[field_index] == BY_ITEM {
                let items = split_items(value, self.skips_null[field_index])?;
                keys = field.cross_product(&keys, &items)?;
            } else {
                // Indexing by map key is left to Python.
                return None;
            }
            // Check after every field, because the next one could copy a long string into many keys.
            let max_length = self.prefix.len() + MAX_KEY_BYTES;
            if keys.iter().any(|key| key.len() > max_length) {
                return None;
            }
        }

        if keys.len() > 1 {
            let mut seen = HashSet::new();
            keys.retain(|key| seen.insert(key.clone()));
        }
        if !self.unique {
            keys.iter_mut().for_each(|index_key| index_key.extend(rid));
        }
        Some(keys)
    }

    /// Returns the offset of each indexed field's value in the body, with None for a missing field.
    fn find_value_offsets(&self, body: &[u8]) -> Option<Vec<Cell<Option<usize>>>> {
        let offsets = vec![Cell::new(None); self.names.len()];
        let visit_field = |quoted: &[u8], value: &[u8]| {
            let name = &quoted[1..quoted.len() - 1];
            for (field_name, offset) in self.names.iter().zip(&offsets) {
                if field_name.as_bytes() == name {
                    offset.set(Some(body.len() - value.len()));
                }
            }
            // A name with an escape could be one of the fields.
            !name.contains(&b'\\')
        };
        let end = skip_object(body, skip_space(body, 0), MAX_DEPTH, &visit_field)?;
        (skip_space(body, end) == body.len()).then_some(offsets)
    }
}

impl KeyField {
    /// Appends the JSON value at the start of `data` to a key, encoded so that keys sort bytewise.
    /// The first byte of `data` identifies the JSON type. Returns None if Python must encode the value.
    fn encode(&self, data: &[u8], key: &mut Vec<u8>) -> Option<()> {
        key.push(if data[0] == b'n' { NULL } else { VALUE });
        match (data[0], self.key_type.as_str()) {
            (b'n', _) => {}
            (b't' | b'f', "BOOLEAN") => key.push(u8::from(data[0] == b't')),
            (b't' | b'f', "ANY") => key.push(ANY_FALSE + u8::from(data[0] == b't')),
            (b'"', "LINK") => key.extend(encode_link(parse_plain_string(data)?)?),
            (b'"', "STRING") => self.encode_text(parse_plain_string(data)?, key)?,
            (b'"', "ANY") => {
                key.push(ANY_STRING);
                self.encode_text(parse_plain_string(data)?, key)?;
            }
            (b'-' | b'0'..=b'9', key_type) => {
                let number = std::str::from_utf8(&data[..skip_number(data, 0)?]).ok()?;
                match key_type {
                    "BYTE" => key.extend(encode_integer(number, 8)?),
                    "SHORT" => key.extend(encode_integer(number, 16)?),
                    "INTEGER" => key.extend(encode_integer(number, 32)?),
                    "LONG" | "DATE" | "DATETIME" => key.extend(encode_integer(number, 64)?),
                    "FLOAT" | "DOUBLE" => key.extend(encode_float(number)?),
                    "DECIMAL" => encode_decimal(number, key)?,
                    "ANY" => {
                        key.push(ANY_NUMBER);
                        encode_decimal(number, key)?;
                    }
                    _ => return None,
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns every combination of a partial key and a list item.
    fn cross_product(&self, keys: &[Vec<u8>], items: &[&[u8]]) -> Option<Vec<Vec<u8>>> {
        if keys.len() * items.len() > MAX_KEYS {
            return None;
        }
        let pairs = keys
            .iter()
            .flat_map(|key| items.iter().map(move |item| (key, item)));
        let extended_keys = pairs.map(|(key, item)| {
            let mut key = key.clone();
            self.encode(item, &mut key)?;
            Some(key)
        });
        extended_keys.collect()
    }

    fn encode_text(&self, text: &[u8], key: &mut Vec<u8>) -> Option<()> {
        if text.len() > MAX_KEY_BYTES {
            return None;
        }
        let start = key.len();
        key.extend(text);
        if self.case_insensitive {
            // Only Python has the case tables for non-ASCII characters.
            if !text.is_ascii() {
                return None;
            }
            key[start..].make_ascii_lowercase();
        }
        key.extend([0, 0]);
        Some(())
    }
}

/// Returns one slice per item of a JSON array. Each starts at the item and runs to the end of `list`.
fn split_items(list: &[u8], skips_null: bool) -> Option<Vec<&[u8]>> {
    let mut items = Vec::new();
    let mut at = skip_byte(list, 0, b'[')?;
    while skip_byte(list, at, b']').is_none() {
        at = skip_space(list, at);
        if list[at] != b'n' || !skips_null {
            items.push(&list[at..]);
        }
        at = skip_value(list, at, 0)?;
        at = skip_byte(list, at, b',').unwrap_or(at);
    }
    Some(items)
}

/// Returns the content of the string at the start of `data`, if it has no escapes.
fn parse_plain_string(data: &[u8]) -> Option<&[u8]> {
    let text = &data[1..skip_string(data, 0)? - 1];
    (!text.contains(&b'\\')).then_some(text)
}

fn encode_link(text: &[u8]) -> Option<[u8; 10]> {
    let (cluster, position) = std::str::from_utf8(text)
        .ok()?
        .strip_prefix('#')?
        .split_once(':')?;
    let cluster = parse_digits(cluster.as_bytes(), 5)?;
    let position = parse_digits(position.as_bytes(), 19)?;
    if cluster > MAX_CLUSTER_ID || position >= SIGN {
        return None;
    }
    let mut out = [0; 10];
    out[..2].copy_from_slice(&(cluster as u16).to_be_bytes());
    out[2..].copy_from_slice(&position.to_be_bytes());
    Some(out)
}

fn encode_integer(number: &str, bits: u32) -> Option<[u8; 8]> {
    if number.len() > INTEGER_DIGITS {
        return None;
    }
    let value: i64 = number.parse().ok()?;
    let high_bits = value >> (bits - 1);
    (high_bits == 0 || high_bits == -1).then(|| (value as u64 ^ SIGN).to_be_bytes())
}

fn encode_float(number: &str) -> Option<[u8; 8]> {
    // Adding zero turns -0.0 into 0.0.
    let value = number.parse::<f64>().ok()? + 0.0;
    let bits = value.to_bits();
    let sorted = if bits & SIGN == 0 { bits ^ SIGN } else { !bits };
    value.is_finite().then(|| sorted.to_be_bytes())
}

/// Appends a JSON number as a decimal that sorts bytewise: a sign byte, the exponent, the significant
/// digits, and a zero terminator. Returns None if the exponent is out of range.
fn encode_decimal(number: &str, out: &mut Vec<u8>) -> Option<()> {
    let (digits, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let (negative, whole) = whole
        .strip_prefix('-')
        .map_or((false, whole), |rest| (true, rest));
    let digits = [whole, fraction].concat();
    let significant = digits.trim_start_matches('0');
    if significant.is_empty() {
        out.push(DECIMAL_ZERO);
        return Some(());
    }

    // Normalize to 0.DIGITS * 10^exponent.
    let exponent =
        i64::from(exponent.parse::<i16>().ok()?) + significant.len() as i64 - fraction.len() as i64;
    let start = out.len();
    out.push(DECIMAL_POSITIVE);
    out.extend((exponent as u64 ^ SIGN).to_be_bytes());
    out.extend(significant.trim_end_matches('0').as_bytes());
    out.push(0);
    if negative {
        out[start] = DECIMAL_NEGATIVE;
        // Invert the rest, so that a larger magnitude sorts first.
        out[start + 1..].iter_mut().for_each(|byte| *byte = !*byte);
    }
    Some(())
}
