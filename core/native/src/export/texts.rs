//! Formats the records of a scan response for an OrientDB export file.
//!
//! This is the fast path for ordinary documents. All other records are left to the slower Python
//! code in core/quiesce_core/orientdb/export_text.py. Both paths produce the same output.

use memchr::memchr_iter;
use prost::DecodeError;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use super::escapes::push_ascii;
use crate::reserved_keys::reserved_key_error;
use crate::wire::{Record, read_scan};

const DOCUMENT: u64 = 1;
const U64_DIGITS: usize = 20;
/// Record clusters, each with its number of records.
type Counts = Vec<(u64, usize)>;

/// Writes the records of one scan.
///
/// Args:
/// * `separator`: the text before each record.
/// * `special_ids`: ids of records that are always left to `fallback`.
/// * `wanted`: the record clusters to write, or None for all.
/// * `moved`: the record clusters that are renumbered in the file, as (id, exported id).
/// * `fallback(cluster, position, version, kind, body)`: returns the text of a record, or None to
///   leave it out.
#[pyclass(frozen)]
pub struct RecordTexts {
    separator: Vec<u8>,
    special_ids: Vec<(u64, u64)>,
    wanted: Option<Vec<u64>>,
    moved: Vec<(u64, u64)>,
    fallback: Py<PyAny>,
}

#[pymethods]
impl RecordTexts {
    #[new]
    #[pyo3(signature = (*, separator, special_ids, wanted, moved, fallback))]
    fn new(
        separator: Vec<u8>,
        special_ids: Vec<(u64, u64)>,
        wanted: Option<Vec<u64>>,
        moved: Vec<(u64, u64)>,
        fallback: Py<PyAny>,
    ) -> Self {
        RecordTexts {
            separator,
            special_ids,
            wanted,
            moved,
            fallback,
        }
    }

    /// Converts an encoded ScanResponse. Returns its log index, the text of its records, and
    /// [(cluster, records)] with the number of consecutive records in each record cluster.
    ///
    /// Raises ValueError if the message is not a ScanResponse.
    fn format_scan<'py>(
        &self,
        py: Python<'py>,
        message: &[u8],
    ) -> PyResult<(u64, Bound<'py, PyBytes>, Counts)> {
        let mut out = Vec::with_capacity(message.len() + message.len() / 2);
        let mut counts = Counts::new();
        let index = read_scan::<ScanError>(message, |record| {
            if self.push(py, &record, &mut out)? {
                match counts.last_mut() {
                    Some((cluster, count)) if *cluster == record.cluster => *count += 1,
                    _ => counts.push((record.cluster, 1)),
                }
            }
            Ok(())
        })
        .map_err(|failure| failure.0)?;
        Ok((index, PyBytes::new(py, &out), counts))
    }
}

impl RecordTexts {
    /// Appends the separator and a record in export format, using the Python `fallback` if the fast
    /// path cannot handle the record. Returns false if the record is omitted from the export.
    fn push(&self, py: Python<'_>, record: &Record<'_>, out: &mut Vec<u8>) -> PyResult<bool> {
        let is_special = self
            .special_ids
            .contains(&(record.cluster, record.position));
        let unwanted = |wanted: &Vec<u64>| !wanted.contains(&record.cluster);
        if !is_special && self.wanted.as_ref().is_some_and(unwanted) {
            return Ok(false);
        }

        let start = out.len();
        out.extend_from_slice(&self.separator);
        if !is_special && record.kind == DOCUMENT {
            if self.push_document(record, out).is_some() {
                return Ok(true);
            }
            out.truncate(start + self.separator.len());
        }

        let text = self.fallback.bind(py).call1((
            record.cluster,
            record.position,
            record.version,
            record.kind,
            PyBytes::new(py, record.body),
        ))?;
        if text.is_none() {
            out.truncate(start);
            return Ok(false);
        }
        out.extend_from_slice(text.cast::<PyBytes>()?.as_bytes());
        Ok(true)
    }

    /// Appends a document in export format: `@type`, `@rid` and `@version`, then its fields as ASCII.
    ///
    /// Returns None if the record needs the Python fallback. `out` may then hold partial output.
    fn push_document(&self, record: &Record<'_>, out: &mut Vec<u8>) -> Option<()> {
        let (b'{', fields) = record.body.split_first()? else {
            return None;
        };
        // Such a body was not encoded by Quiesce, so it may contain white space elsewhere too.
        if fields.first() == Some(&b' ') || fields.last() != Some(&b'}') {
            return None;
        }
        if reserved_key_error(record.body).is_some() {
            return None;
        }

        let moved = self.moved.iter().find(|(id, _)| *id == record.cluster);
        let exported_cluster = moved.map_or(record.cluster, |(_, exported_id)| *exported_id);
        out.extend_from_slice(b"{\"@type\":\"d\",\"@rid\":\"#");
        push_number(exported_cluster, out);
        out.push(b':');
        push_number(record.position, out);
        out.extend_from_slice(b"\",\"@version\":");
        push_number(record.version, out);
        // `fields` includes the closing brace.
        if fields.len() > 1 {
            out.push(b',');
        }

        let start = out.len();
        push_ascii(fields, out)?;
        let text = out.get(start..)?;
        (!may_abort_import(text) && !self.may_link_to_moved(text)).then_some(())
    }

    /// Whether the JSON may contain a link into a record cluster that is renumbered in the file.
    fn may_link_to_moved(&self, text: &[u8]) -> bool {
        if self.moved.is_empty() {
            return false;
        }
        memchr_iter(b'#', text).any(|at| {
            let rest = text.get(at + 1..).unwrap_or_default();
            let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
            let (id, tail) = rest.split_at(digits);
            let has_position = matches!(tail, [b':', b'0'..=b'9', ..]);
            let has_same_id = |(moved, _): &(u64, u64)| moved.to_string().as_bytes() == id;
            has_position && self.moved.iter().any(has_same_id)
        })
    }
}

/// Whether the JSON may contain a byte below -99 or an empty binary, either of which can abort
/// OrientDB's import. See core/quiesce_core/orientdb/json_text.py.
fn may_abort_import(text: &[u8]) -> bool {
    let has_byte_field = memchr_iter(b'=', text).any(|at| text.get(at + 1) == Some(&b'b'));
    let precedes_unsafe_value = |at: usize| {
        matches!(
            text.get(at + 1..).unwrap_or_default(),
            [b'"', b'"', ..] | [b'-', b'1', b'0'..=b'2', b'0'..=b'9', b',' | b'}', ..]
        )
    };
    has_byte_field && memchr_iter(b':', text).any(precedes_unsafe_value)
}

fn push_number(number: u64, out: &mut Vec<u8>) {
    let mut digits = [0; U64_DIGITS];
    let mut rest = number;
    let mut length = 0;
    for (index, digit) in digits.iter_mut().rev().enumerate() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            length = index + 1;
            break;
        }
    }
    out.extend(digits.get(U64_DIGITS - length..).unwrap_or_default());
}

struct ScanError(PyErr);

impl From<PyErr> for ScanError {
    fn from(error: PyErr) -> Self {
        ScanError(error)
    }
}

impl From<DecodeError> for ScanError {
    fn from(error: DecodeError) -> Self {
        ScanError(PyValueError::new_err(error.to_string()))
    }
}
