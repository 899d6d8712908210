//! Builds the column of one property, which contains scalars, lists, or maps with string keys.

use std::collections::{HashMap, HashSet};

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use super::text::{decode_percent, split_array, split_object};
use super::values::{Calendar, ValueArray, ValueType};

/// The length of an Arrow array, and its buffers in Arrow's order.
pub type ArrayBuffers<'py> = (usize, Vec<Bound<'py, PyBytes>>);

/// The type of a field according to `@fieldTypes`. `code` is the type of the value itself, and
/// `shape` describes the item types of a collection. See docs/formats/record.md.
#[derive(Clone, Copy, Default)]
pub struct StoredType<'record> {
    pub code: &'record str,
    pub shape: Option<&'record str>,
}

pub struct Column {
    /// The end offset of each list or map in `items`. None for a scalar column.
    collections: Option<ValueArray>,
    /// Only for maps.
    keys: Option<ValueArray>,
    items: ValueArray,
}

impl Column {
    /// Returns None if the collection or the type is unknown.
    pub fn new(collection: &str, value_type: &str) -> Option<Self> {
        let (has_items, has_keys) = match collection {
            "" => (false, false),
            "list" => (true, false),
            "map" => (true, true),
            _ => return None,
        };
        Some(Column {
            collections: has_items.then(|| ValueArray::new(ValueType::Collection)),
            keys: has_keys.then(|| ValueArray::new(ValueType::Text)),
            items: ValueArray::new(ValueType::parse(value_type)?),
        })
    }

    pub fn is_json(&self) -> bool {
        self.items.value_type == ValueType::Json
    }

    pub fn size(&self) -> usize {
        let arrays = self.collections.iter().chain(&self.keys);
        arrays.map(ValueArray::size).sum::<usize>() + self.items.size()
    }

    pub fn push_null(&mut self) {
        let rows = self.collections.as_mut().unwrap_or(&mut self.items);
        rows.push_null();
    }

    /// Appends a non-null JSON value. If the value or one of its items does not fit the column's
    /// type, returns false and leaves the column unchanged.
    pub fn try_push(
        &mut self,
        value: &str,
        stored: StoredType<'_>,
        calendar: &mut Calendar,
    ) -> bool {
        if self.collections.is_none() {
            return (stored.shape.is_none() || self.is_json())
                && self.items.try_push(value, stored.code, calendar).is_some();
        }
        let length = self.items.len();
        let pushed = match &mut self.keys {
            Some(keys) => push_map(keys, &mut self.items, value, stored, calendar),
            None => push_list(&mut self.items, value, stored, calendar),
        };
        match (pushed, &mut self.collections) {
            (Some(()), Some(collections)) => collections.push_end(self.items.len()),
            _ => {
                // Roll back the items that were appended before the failure.
                self.items.truncate(length);
                self.keys.iter_mut().for_each(|keys| keys.truncate(length));
            }
        }
        pushed.is_some()
    }

    pub fn take<'py>(&mut self, py: Python<'py>) -> Vec<ArrayBuffers<'py>> {
        let arrays = self.collections.iter_mut().chain(&mut self.keys);
        let arrays = arrays.chain([&mut self.items]);
        arrays.map(|array| array.take(py)).collect()
    }
}

/// Appends the items of a JSON array. Returns None if the value does not fit, in which case the
/// caller must remove the items appended so far.
fn push_list(
    items: &mut ValueArray,
    value: &str,
    stored: StoredType<'_>,
    calendar: &mut Calendar,
) -> Option<()> {
    // The item types are either `*code` for all items, or `code;code;...` by position.
    let codes = match (stored.code, stored.shape) {
        // A link list, set or bag: every item is a link.
        ("z" | "n" | "g", None) => "*x",
        // An embedded list or set.
        ("" | "e", None | Some("e")) => "",
        ("" | "e", Some(shape)) => {
            strip_brackets(shape.strip_prefix('e').unwrap_or(shape), '[', ']')?
        }
        _ => return None,
    };
    let common_code = codes.strip_prefix('*');
    let mut codes = codes.split(';');
    split_array(value, |item| {
        let code = common_code.or_else(|| codes.next()).unwrap_or_default();
        items.try_push(item, code, calendar)
    })
}

/// Appends the keys and values of a JSON object. Returns None if the value does not fit, in which
/// case the caller must remove the entries appended so far.
fn push_map(
    keys: &mut ValueArray,
    items: &mut ValueArray,
    value: &str,
    stored: StoredType<'_>,
    calendar: &mut Calendar,
) -> Option<()> {
    // The value types are either `*code` for all values, or `key:code;key:code;...`.
    let codes = match (stored.code, stored.shape) {
        // A link map: every value is a link.
        ("m", None) => "*x",
        ("", None) => "*",
        ("", Some(shape)) => strip_brackets(shape, '{', '}')?,
        _ => return None,
    };
    let common_code = codes.strip_prefix('*');
    let mut codes_by_key = HashMap::new();
    if common_code.is_none() {
        for entry in codes.split(';') {
            let (key, code) = entry.split_once(':')?;
            codes_by_key.insert(decode_percent(key)?, code);
        }
    }

    let fields = split_object(value)?;
    let mut names = HashSet::new();
    for field in &fields {
        // An object with `@type` is an embedded document. Parquet readers reject duplicate map keys.
        if field.name == "@type" || !names.insert(&field.name) {
            return None;
        }
        let code = common_code.or_else(|| codes_by_key.get(field.name.as_bytes()).copied());
        keys.push(field.name.as_bytes());
        items.try_push(field.value, code.unwrap_or_default(), calendar)?;
    }
    Some(())
}

/// Returns the type codes inside a shape, or None if it uses other brackets or is nested.
fn strip_brackets(shape: &str, open: char, close: char) -> Option<&str> {
    let codes = shape.strip_prefix(open)?.strip_suffix(close)?;
    (!codes.contains(['[', '{'])).then_some(codes)
}
