//! Finds the records of an export whose links need the slower check in Python. Most records skip
//! that check, because they link only to records of the same export.

use std::collections::{HashMap, HashSet};

use memchr::{memchr_iter, memmem};
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PySet, PyTuple};

use crate::json::{MAX_DEPTH, skip_byte, skip_space, skip_string, skip_value};

type Rid = (u64, u64);

/// The indexes of kind and body in an ExportedRecord.
const KIND: usize = 3;
pub const BODY: usize = 4;

/// The ids of an export's records.
///
/// Args:
/// * `runs`: for each record cluster, the sorted starts and exclusive ends of its position ranges.
/// * `excluded`: ids within these ranges that are treated as unknown.
/// * `skipped`: like `excluded`, but the caller may add ids to this set later.
#[pyclass(frozen)]
pub struct KnownRecords {
    runs: HashMap<u64, (PyBuffer<u64>, PyBuffer<u64>)>,
    excluded: HashSet<Rid>,
    skipped: Py<PySet>,
}

#[pymethods]
impl KnownRecords {
    #[new]
    fn new(
        runs: HashMap<u64, (PyBuffer<u64>, PyBuffer<u64>)>,
        excluded: HashSet<Rid>,
        skipped: Py<PySet>,
    ) -> Self {
        Self {
            runs,
            excluded,
            skipped,
        }
    }

    /// Checks the record ids in the bodies of all `records` of this `kind`.
    ///
    /// Returns the number of ids that resolve to known records, and the indexes of the suspects:
    /// records that need the slower check. A suspect contains an unknown id, or escapes that may hide
    /// an id. With `suspect_all_links`, any id makes a record a suspect. Ids in suspects are not counted.
    fn find_suspects(
        &self,
        py: Python<'_>,
        records: &Bound<'_, PyList>,
        kind: i32,
        suspect_all_links: bool,
    ) -> PyResult<(u64, Vec<usize>)> {
        let mut resolved = 0;
        let mut suspects = Vec::new();
        for (index, record) in records.iter().enumerate() {
            let record = record.cast::<PyTuple>()?;
            if record.get_item(KIND)?.extract::<i32>()? != kind {
                continue;
            }
            let body = record.get_item(BODY)?;
            match self.count_known_rids(py, body.cast::<PyBytes>()?.as_bytes())? {
                Some(count) if count == 0 || !suspect_all_links => resolved += count,
                _ => suspects.push(index),
            }
        }
        Ok((resolved, suspects))
    }
}

impl KnownRecords {
    /// Returns the number of ids in a body, or None if an id is unknown or may be hidden in
    /// escapes.
    fn count_known_rids(&self, py: Python<'_>, body: &[u8]) -> PyResult<Option<u64>> {
        if has_escaped_rid(body) {
            return Ok(None);
        }
        let mut count = 0;
        let mut previous_end = 0;
        for hash in memchr_iter(b'#', body) {
            // The quote before this id must not be the closing quote of the previous id.
            if hash < previous_end + 2 || body[hash - 1] != b'"' {
                continue;
            }
            match parse_rid(body, hash + 1) {
                RidToken::Other => {}
                RidToken::Unknown => return Ok(None),
                RidToken::Rid(rid, end) => {
                    if !self.contains(py, rid)? {
                        return Ok(None);
                    }
                    count += 1;
                    previous_end = end;
                }
            }
        }
        Ok(Some(count))
    }

    fn contains(&self, py: Python<'_>, rid: Rid) -> PyResult<bool> {
        let (cluster, position) = rid;
        let Some((starts, ends)) = self.runs.get(&cluster) else {
            return Ok(false);
        };
        let (Some(starts), Some(ends)) = (starts.as_slice_ptr(), ends.as_slice_ptr()) else {
            return Ok(false);
        };
        // SAFETY: `self` keeps the buffers alive. This thread holds the interpreter lock, and runs no Python code while
        // it reads the slices, so nothing can modify them.
        let (starts, ends) = unsafe { (starts.as_ref(), ends.as_ref()) };
        let next_run = starts.partition_point(|start| *start <= position);
        let inside = next_run > 0 && ends.get(next_run - 1).is_some_and(|end| position < *end);
        if !inside || self.excluded.contains(&rid) {
            return Ok(false);
        }
        let skipped = self.skipped.bind(py);
        Ok(skipped.is_empty() || !skipped.contains(rid)?)
    }
}

enum RidToken {
    /// Not a record id.
    Other,
    /// An id that no record can have.
    Unknown,
    /// A record id, and the position of its closing quote.
    Rid(Rid, usize),
}

/// Parses a record id such as `"#12:3"`. `at` is the offset after the `#`.
fn parse_rid(body: &[u8], at: usize) -> RidToken {
    let Some((cluster, colon)) = parse_digits(body, at) else {
        return RidToken::Other;
    };
    if body.get(colon) != Some(&b':') {
        return RidToken::Other;
    }
    let Some((position, quote)) = parse_digits(body, colon + 1) else {
        return RidToken::Other;
    };
    if body.get(quote) != Some(&b'"') {
        return RidToken::Other;
    }
    match (cluster, position) {
        (Some(cluster), Some(position)) => RidToken::Rid((cluster, position), quote),
        _ => RidToken::Unknown,
    }
}

/// Reads digits after an optional minus, and returns the number and its end. The number is None if
/// it is negative or too large.
fn parse_digits(body: &[u8], at: usize) -> Option<(Option<u64>, usize)> {
    let negative = *body.get(at)? == b'-';
    let begin = at + usize::from(negative);
    let mut number = (!negative).then_some(0u64);
    let mut end = begin;
    while let Some(digit) = body.get(end).filter(|byte| byte.is_ascii_digit()) {
        number =
            number.and_then(|so_far| so_far.checked_mul(10)?.checked_add(u64::from(digit - b'0')));
        end += 1;
    }
    (end > begin).then_some((number, end))
}

/// Whether escapes may hide characters of a record id: `\u002…` or `\u003…`.
fn has_escaped_rid(body: &[u8]) -> bool {
    memmem::find_iter(body, b"\\u00").any(|at| matches!(body.get(at + 4), Some(b'2' | b'3')))
}

/// Returns the indexes of the records that may contain a link without a type.
///
/// These are the `records` of this `kind` in which a field contains a string that looks like a
/// record id, but has no link type in `@fieldTypes`.
#[pyfunction]
pub fn maybe_untyped_links(records: &Bound<'_, PyList>, kind: i32) -> PyResult<Vec<usize>> {
    let mut indexes = Vec::new();
    for (index, record) in records.iter().enumerate() {
        let record = record.cast::<PyTuple>()?;
        if record.get_item(KIND)?.extract::<i32>()? != kind {
            continue;
        }
        let body = record.get_item(BODY)?;
        let body = body.cast::<PyBytes>()?.as_bytes();
        if has_rid(body) && !are_links_typed(body).unwrap_or(false) {
            indexes.push(index);
        }
    }
    Ok(indexes)
}

/// Whether a piece of JSON may contain a record id.
fn has_rid(text: &[u8]) -> bool {
    let begins = |at: usize| matches!(text.get(at + 1), Some(b'-' | b'0'..=b'9'));
    memmem::find_iter(text, b"\"#").any(|at| begins(at + 1)) || has_escaped_rid(text)
}

/// Whether every top-level field that may contain a record id has a link type in `@fieldTypes`.
/// Returns None if the body cannot be parsed here, or if a field name contains escapes.
fn are_links_typed(body: &[u8]) -> Option<bool> {
    // Collect the names of the fields with record ids, and the value of `@fieldTypes`.
    let mut link_fields = Vec::new();
    let mut types: &[u8] = b"";
    let mut at = skip_byte(body, 0, b'{')?;
    loop {
        let name_at = skip_space(body, at);
        let name_end = skip_string(body, name_at)?;
        let name = body.get(name_at + 1..name_end - 1)?;
        let value_at = skip_space(body, skip_byte(body, name_end, b':')?);
        at = skip_value(body, value_at, MAX_DEPTH)?;
        let value = body.get(value_at..at)?;
        if name.contains(&b'\\') {
            return None;
        } else if name == b"@fieldTypes" {
            types = value.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
        } else if has_rid(value) {
            link_fields.push(name);
        }
        if skip_byte(body, at, b'}').is_some() {
            break;
        }
        at = skip_byte(body, at, b',')?;
    }

    // Look up the type code of each such field. Read backwards, because a field's last entry wins.
    let entries = types
        .rsplit(|byte| *byte == b',')
        .filter_map(|entry| match entry {
            [name @ .., b'=', code] => Some((name, *code)),
            _ => None,
        });
    let is_link = |code: u8| matches!(code, b'x' | b'z' | b'n' | b'g' | b'm');
    link_fields.sort_unstable();
    link_fields.dedup();
    let mut codes = vec![None; link_fields.len()];
    for (name, code) in entries {
        if let Ok(index) = link_fields.binary_search(&name) {
            codes[index].get_or_insert(code);
        }
    }
    Some(codes.into_iter().all(|code| code.is_some_and(is_link)))
}
