//! Validates and encodes batches of records for the store. See docs/formats/record.md.
//!
//! This is the fast path for plain documents, which `is_plain` can prove to be valid. All other
//! documents are left to the caller's slower check.

use std::cell::Cell;

use memchr::memchr2;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList};

use crate::json::{skip_object, skip_space};
use crate::reserved_keys::reserved_key_error;
use crate::wire::{Record, read_delimited};

// Fields of WriteRequest, Operation and Create.
const OPERATIONS: u32 = 2;
const CREATE: u32 = 1;
const CREATE_CLASS: u32 = 2;
const CREATE_KIND: u32 = 3;
const CREATE_BODY: u32 = 4;
const CREATE_OUT_KEY: u32 = 7;
const CREATE_IN_KEY: u32 = 8;
const CREATE_IS_EDGE: u32 = 10;
const VERTEX_KEY_INDEX: u32 = 1;
const VERTEX_KEY_VALUES: u32 = 2;

/// The name of a unique index, and a key as a JSON array.
type VertexKey<'data> = (&'data str, &'data [u8]);
/// The index keys by which a new edge specifies its `out` and `in` vertices.
type EndKeys<'data> = (Option<VertexKey<'data>>, Option<VertexKey<'data>>);
type CreatedRecords<'py> = (Bound<'py, PyDict>, Bound<'py, PyBytes>, Bound<'py, PyDict>);

#[derive(Default)]
struct CreatedDocument<'data> {
    class: &'data [u8],
    body: &'data [u8],
    end_keys: EndKeys<'data>,
    is_edge: bool,
}

impl CreatedDocument<'_> {
    fn needs_edge_class(&self) -> bool {
        self.is_edge || self.end_keys != (None, None)
    }

    fn count_bytes(&self) -> usize {
        let count_key_bytes = |key: Option<VertexKey>| key.map_or(0, |(_, values)| values.len());
        let (out_key, in_key) = self.end_keys;
        self.body.len() + count_key_bytes(out_key) + count_key_bytes(in_key)
    }
}

/// RECORD_KIND_DOCUMENT
pub const DOCUMENT: u8 = 1;

/// The size of version and kind, which precede the body.
pub const HEADER_BYTES: usize = 5;
/// Far below the store's nesting limit. The caller checks deeper bodies.
const MAX_DEPTH: usize = 100;
/// The maximum length of a number in a document, with sign, point and leading zeros. Python reads
/// integers of up to 4,300 digits.
const MAX_NUMBER_CHARACTERS: usize = 4_000;
/// Arithmetic with a larger exponent needs gigabytes: 1e999999999 has a billion digits.
const MAX_EXPONENT_DIGITS: usize = 4;
/// How much of an out-of-bounds number is quoted in an error.
const MAX_SHOWN_CHARACTERS: usize = 40;

/// Returns the indexes of the bodies that need a slower check by the caller.
///
/// Such a body might not be a JSON object in UTF-8, or might contain an out-of-bounds number or an
/// invalid reserved key.
#[pyfunction]
pub fn doubtful_bodies(bodies: &Bound<'_, PyList>) -> PyResult<Vec<usize>> {
    let mut doubtful = Vec::new();
    for (index, body) in bodies.iter().enumerate() {
        if !is_plain(body.cast::<PyBytes>()?.as_bytes(), None) {
            doubtful.push(index);
        }
    }
    Ok(doubtful)
}

/// Returns the first number in a document that is too long or whose exponent is too large, truncated
/// for use in an error message. The body must be valid JSON.
#[pyfunction]
pub fn excessive_number(body: &[u8]) -> Option<String> {
    let mut at = 0;
    while let Some(byte) = body.get(at) {
        let begin = at;
        at += 1;
        match byte {
            b'"' => at = find_string_end(body, at),
            b'-' | b'0'..=b'9' => {
                while matches!(
                    body.get(at),
                    Some(b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-')
                ) {
                    at += 1;
                }
                if is_excessive(&body[begin..at]) {
                    let shown = &body[begin..at.min(begin + MAX_SHOWN_CHARACTERS)];
                    return Some(String::from_utf8_lossy(shown).into_owned());
                }
            }
            _ => {}
        }
    }
    None
}

/// Returns the position after a string. `at` is the position after its opening quote.
fn find_string_end(body: &[u8], mut at: usize) -> usize {
    while let Some(distance) = body.get(at..).and_then(|rest| memchr2(b'"', b'\\', rest)) {
        at += distance + 1;
        if body[at - 1] == b'"' {
            return at;
        }
        at += 1;
    }
    body.len()
}

fn is_excessive(number: &[u8]) -> bool {
    // Fast path: most numbers are short.
    if number.len() < MAX_EXPONENT_DIGITS + 3 {
        return false;
    }
    let exponent = number.iter().position(|byte| matches!(byte, b'e' | b'E'));
    let digits = exponent.map_or(0, |index| {
        let text = &number[index + 1..];
        let zeros = text
            .iter()
            .take_while(|byte| matches!(byte, b'+' | b'-' | b'0'));
        text.len() - zeros.count()
    });
    number.len() > MAX_NUMBER_CHARACTERS || digits > MAX_EXPONENT_DIGITS
}

/// Encodes records as a dict of store keys and values. `cluster` is the key prefix: database id and
/// record cluster id.
#[pyfunction]
pub fn stored_records<'py>(
    py: Python<'py>,
    cluster: &[u8],
    kind: u8,
    positions: Vec<u64>,
    versions: Vec<u32>,
    bodies: &Bound<'py, PyList>,
) -> PyResult<Bound<'py, PyDict>> {
    let records = PyDict::new(py);
    for ((position, version), body) in positions.into_iter().zip(versions).zip(bodies.iter()) {
        let value = encode_value(py, version, kind, body.cast::<PyBytes>()?.as_bytes())?;
        records.set_item(PyBytes::new(py, &encode_key(cluster, position)), value)?;
    }
    Ok(records)
}

/// The fast path for bulk inserts: encodes the new documents of a write, at consecutive positions.
///
/// Args:
/// * `write`: an encoded WriteRequest.
/// * `class_name`: the class of the records.
/// * `cluster`: the key prefix: database id (4 bytes) and record cluster id.
/// * `position`: the position of the first record.
/// * `is_edge_class`: whether the class extends E.
///
/// Returns the store values by key, the encoded items of `WriteResponse.written`, and the `EndKeys`
/// of each edge that specifies a vertex by index key.
///
/// Returns None if the write contains anything but documents of this class, or if a document needs a
/// slower check by the caller.
#[pyfunction]
pub fn created_records<'py>(
    py: Python<'py>,
    write: &[u8],
    class_name: &str,
    cluster: &[u8],
    position: u64,
    is_edge_class: bool,
) -> PyResult<Option<CreatedRecords<'py>>> {
    let Some(documents) = extract_plain_documents(write, class_name) else {
        return Ok(None);
    };
    if !is_edge_class && documents.iter().any(CreatedDocument::needs_edge_class) {
        return Ok(None);
    }

    let records = PyDict::new(py);
    let end_keys = PyDict::new(py);
    let mut written = Vec::with_capacity(16 * documents.len());
    let cluster_id = cluster[4..]
        .iter()
        .fold(0, |id, byte| id << 8 | u64::from(*byte));
    for (position, document) in (position..).zip(documents) {
        let key = PyBytes::new(py, &encode_key(cluster, position));
        if document.end_keys != (None, None) {
            end_keys.set_item(&key, document.end_keys)?;
        }
        records.set_item(key, encode_value(py, 1, DOCUMENT, document.body)?)?;
        Record {
            cluster: cluster_id,
            position,
            version: 1,
            kind: u64::from(DOCUMENT),
            body: &[],
        }
        .write(&mut written);
    }
    Ok(Some((records, PyBytes::new(py, &written), end_keys)))
}

/// Returns the documents of a write that only creates documents of a class, if all of them are plain.
fn extract_plain_documents<'data>(
    write: &'data [u8],
    class: &str,
) -> Option<Vec<CreatedDocument<'data>>> {
    // Such a name is escaped in JSON, so a byte comparison would not work.
    if class.contains(['"', '\\']) {
        return None;
    }
    let quoted = format!("\"{class}\"");
    let documents = decode_created_documents(write)?;
    let all_are_plain = documents.iter().all(|document| {
        document.class == class.as_bytes() && is_plain(document.body, Some(quoted.as_bytes()))
    });
    all_are_plain.then_some(documents)
}

/// Returns the sizes of the documents that a write creates. None if it does anything but create
/// documents in classes. `write` is an encoded WriteRequest.
#[pyfunction]
pub fn created_sizes(write: &[u8]) -> Option<Vec<usize>> {
    let documents = decode_created_documents(write)?;
    Some(documents.iter().map(CreatedDocument::count_bytes).collect())
}

/// Decodes the documents that an encoded WriteRequest creates, without copying them. Returns None if
/// the request is malformed or contains any other operation.
fn decode_created_documents(mut write: &[u8]) -> Option<Vec<CreatedDocument<'_>>> {
    let mut documents = Vec::new();
    while !write.is_empty() {
        let (field, wire_type) = decode_key(&mut write).ok()?;
        if field != OPERATIONS {
            skip_field(wire_type, field, &mut write, DecodeContext::default()).ok()?;
            continue;
        }
        if wire_type != WireType::LengthDelimited {
            return None;
        }
        let mut operation = read_delimited(&mut write).ok()?;
        if decode_key(&mut operation).ok()? != (CREATE, WireType::LengthDelimited) {
            return None;
        }
        let create = read_delimited(&mut operation).ok()?;
        // In Protocol Buffers, a further field would replace the Create or be merged into it.
        if !operation.is_empty() {
            return None;
        }
        documents.push(decode_create(create)?);
    }
    Some(documents)
}

/// Decodes a Create message. Returns None unless it creates a document in a class, and uses only the
/// fields that the fast path supports.
fn decode_create(mut create: &[u8]) -> Option<CreatedDocument<'_>> {
    let mut document = CreatedDocument::default();
    let (out_key, in_key) = &mut document.end_keys;
    let mut kind = 0;
    while !create.is_empty() {
        match decode_key(&mut create).ok()? {
            (CREATE_CLASS, WireType::LengthDelimited) => {
                document.class = read_delimited(&mut create).ok()?
            }
            (CREATE_KIND, WireType::Varint) => kind = decode_varint(&mut create).ok()?,
            (CREATE_BODY, WireType::LengthDelimited) => {
                document.body = read_delimited(&mut create).ok()?
            }
            (CREATE_IS_EDGE, WireType::Varint) => {
                document.is_edge = decode_varint(&mut create).ok()? != 0
            }
            // A second key for the same end would have to be merged into the first one.
            (CREATE_OUT_KEY, WireType::LengthDelimited) if out_key.is_none() => {
                *out_key = Some(read_vertex_key(&mut create)?)
            }
            (CREATE_IN_KEY, WireType::LengthDelimited) if in_key.is_none() => {
                *in_key = Some(read_vertex_key(&mut create)?)
            }
            _ => return None,
        }
    }
    if document.class.is_empty() || kind != u64::from(DOCUMENT) {
        return None;
    }
    Some(document)
}

fn read_vertex_key<'data>(create: &mut &'data [u8]) -> Option<VertexKey<'data>> {
    let mut message = read_delimited(create).ok()?;
    let (mut index_name, mut values) = VertexKey::default();
    while !message.is_empty() {
        match decode_key(&mut message).ok()? {
            (VERTEX_KEY_INDEX, WireType::LengthDelimited) => {
                index_name = std::str::from_utf8(read_delimited(&mut message).ok()?).ok()?
            }
            (VERTEX_KEY_VALUES, WireType::LengthDelimited) => {
                values = read_delimited(&mut message).ok()?
            }
            _ => return None,
        }
    }
    Some((index_name, values))
}

/// Returns true if a body is certainly a valid document, and false if it needs the slower check.
/// `class` is the required class name with its quotes, or None to accept any class or no class.
fn is_plain(body: &[u8], class: Option<&[u8]>) -> bool {
    let has_class = Cell::new(false);
    // A field name with escapes could be `@class` in disguise, so it needs the slower check.
    let visit_field = |name: &[u8], value: &[u8]| {
        if name == b"\"@class\"" {
            has_class.set(true);
            return value.starts_with(class.unwrap_or(b"\""));
        }
        !name.contains(&b'\\')
    };
    (body.is_ascii() || std::str::from_utf8(body).is_ok())
        && skip_object(body, skip_space(body, 0), MAX_DEPTH, &visit_field)
            .is_some_and(|end| skip_space(body, end) == body.len())
        && (class.is_none() || has_class.get())
        && excessive_number(body).is_none()
        && reserved_key_error(body).is_none()
}

fn encode_key(cluster: &[u8], position: u64) -> Vec<u8> {
    [cluster, &position.to_be_bytes()].concat()
}

/// Returns the value of a record in the store.
fn encode_value<'py>(
    py: Python<'py>,
    version: u32,
    kind: u8,
    body: &[u8],
) -> PyResult<Bound<'py, PyBytes>> {
    PyBytes::new_with(py, HEADER_BYTES + body.len(), |bytes| {
        let (header, rest) = bytes.split_at_mut(HEADER_BYTES);
        header[..4].copy_from_slice(&version.to_be_bytes());
        header[4] = kind;
        rest.copy_from_slice(body);
        Ok(())
    })
}
