//! Parses one record of an OrientDB export into its id, version and body (docs/formats/record.md).
//!
//! The methods return None for anything unusual, which leaves the record to the Python parser.

use super::field_types::contains_all_entries;
use crate::json::{
    MAX_DEPTH, integer, is_space, skip_literal, skip_number, skip_space, skip_string,
};
use crate::reserved_keys::reserved_key_error;

const MAX_CLUSTER_ID: u64 = 32_767;
const MAX_POSITION: u64 = i64::MAX as u64;
const MAX_VERSION: u64 = i32::MAX as u64;

pub struct Document {
    /// The offset of the record in the data.
    pub at: usize,
    pub cluster: u64,
    pub position: u64,
    pub version: u64,
    /// The offset where its body ends in the shared body buffer.
    pub body_end: usize,
}

/// A cursor in the data. It appends the JSON that it reads to `out`, without white space.
pub struct RecordReader<'data> {
    data: &'data [u8],
    pub at: usize,
    out: &'data mut Vec<u8>,
}

/// The values of a record's keys that start with `@`, without quotes.
#[derive(Default)]
struct ReservedKeys<'data> {
    kind: Option<&'data [u8]>,
    rid: Option<&'data [u8]>,
    version: Option<&'data [u8]>,
    class: Option<&'data [u8]>,
    class_written: bool,
    types: Option<&'data [u8]>,
}

/// Sets a value that may occur only once. Returns None if it was already set.
fn set_once<'data>(slot: &mut Option<&'data [u8]>, text: &'data [u8]) -> Option<()> {
    slot.replace(text).is_none().then_some(())
}

/// Returns None if escapes in the name may hide a key that starts with `@`.
fn reject_escaped_key(name: &[u8]) -> Option<()> {
    let disguised =
        name.contains(&b'\\') && (name.starts_with(b"@") || name.starts_with(b"\\u0040"));
    (!disguised).then_some(())
}

impl<'data> RecordReader<'data> {
    pub fn new(data: &'data [u8], at: usize, out: &'data mut Vec<u8>) -> Self {
        RecordReader { data, at, out }
    }

    /// Parses the record at the cursor, appends its body to `out`, and returns its id and version.
    ///
    /// The body omits `@type`, `@rid` and `@version`, and has `@class` first and `@fieldTypes` last.
    /// Returns None if the record needs the Python parser. `out` may then hold partial output.
    pub fn read_record(&mut self) -> Option<Document> {
        let start = self.at;
        let body_start = self.out.len();
        let mut keys = ReservedKeys::default();
        self.out.push(b'{');
        self.expect_byte(b'{')?;
        if !self.consume_bracket(b'}') {
            loop {
                self.read_field(&mut keys)?;
                if self.consume_bracket(b'}') {
                    break;
                }
                self.expect_byte(b',')?;
            }
        }
        // Only documents, vertices and edges take the fast path.
        if !matches!(keys.kind.unwrap_or(b"d"), b"d" | b"v" | b"e") {
            return None;
        }

        if let (Some(class), false) = (keys.class, keys.class_written) {
            self.insert_class_first(body_start, class);
        }
        if let Some(types) = keys.types {
            self.push_types(body_start, types);
        }
        self.out.push(b'}');

        let body = self.out.get(body_start..)?;
        let is_utf8 = body.is_ascii() || std::str::from_utf8(body).is_ok();
        if !is_utf8 || reserved_key_error(body).is_some() {
            return None;
        }

        let rid = keys.rid?.strip_prefix(b"#")?;
        let colon = rid.iter().position(|byte| *byte == b':')?;
        let document = Document {
            at: start,
            cluster: integer(rid.get(..colon)?, 5)?,
            position: integer(rid.get(colon + 1..)?, 19)?,
            version: integer(keys.version.unwrap_or(b"1"), 10)?,
            body_end: self.out.len(),
        };
        let fits = document.cluster <= MAX_CLUSTER_ID
            && document.position <= MAX_POSITION
            && document.version <= MAX_VERSION;
        fits.then_some(document)
    }

    /// Reads one top-level field. Reserved keys are collected in `keys`, and ordinary fields are
    /// copied to `out`. `@class` is also copied if it comes first, where the body needs it.
    fn read_field(&mut self, keys: &mut ReservedKeys<'data>) -> Option<()> {
        let name = self.read_string()?;
        self.expect_byte(b':')?;
        reject_escaped_key(name)?;
        match name {
            b"@type" => set_once(&mut keys.kind, self.read_string()?),
            b"@rid" => set_once(&mut keys.rid, self.read_string()?),
            b"@class" => {
                let class = self.read_string()?;
                if self.out.last() == Some(&b'{') {
                    self.push_name(name);
                    self.push_string(class);
                    keys.class_written = true;
                }
                set_once(&mut keys.class, class)
            }
            b"@version" => {
                self.at = skip_space(self.data, self.at);
                let end = skip_number(self.data, self.at)?;
                let text = self.data.get(self.at..end)?;
                self.at = end;
                set_once(&mut keys.version, text)
            }
            b"@fieldTypes" => {
                let later_types = self.read_types()?;
                // OrientDB 3.2 writes this key twice. The later list must include the earlier one.
                if let Some(earlier_types) = keys.types.replace(later_types) {
                    contains_all_entries(later_types, earlier_types).then_some(())?;
                }
                Some(())
            }
            _ => {
                if self.out.last() != Some(&b'{') {
                    self.out.push(b',');
                }
                self.push_name(name);
                self.read_value(MAX_DEPTH)
            }
        }
    }

    fn read_types(&mut self) -> Option<&'data [u8]> {
        let text = self.read_string()?;
        // An entry `name==b` changes the value of that field: see core/quiesce_core/orientdb/json_text.py.
        let has_quiesce_entry = text.windows(3).any(|part| part == b"==b");
        (!has_quiesce_entry && !text.contains(&b'\\')).then_some(text)
    }

    fn read_value(&mut self, remaining_depth: usize) -> Option<()> {
        self.at = skip_space(self.data, self.at);
        let end = match *self.data.get(self.at)? {
            b'{' => return self.read_object(remaining_depth.checked_sub(1)?),
            b'[' => return self.read_array(remaining_depth.checked_sub(1)?),
            b'"' => skip_string(self.data, self.at)?,
            b't' | b'f' | b'n' => skip_literal(self.data, self.at)?,
            _ => skip_number(self.data, self.at)?,
        };
        self.out.extend_from_slice(self.data.get(self.at..end)?);
        self.at = end;
        Some(())
    }

    fn read_array(&mut self, remaining_depth: usize) -> Option<()> {
        self.expect_byte(b'[')?;
        self.out.push(b'[');
        if !self.consume_bracket(b']') {
            loop {
                self.read_value(remaining_depth)?;
                if self.consume_bracket(b']') {
                    break;
                }
                self.expect_byte(b',')?;
                self.out.push(b',');
            }
        }
        self.out.push(b']');
        Some(())
    }

    /// Copies an embedded document or a map to `out`, with its `@fieldTypes` moved to the end.
    ///
    /// Returns None if the JSON is invalid or too deep, or if a repeated `@fieldTypes` drops entries.
    fn read_object(&mut self, remaining_depth: usize) -> Option<()> {
        self.expect_byte(b'{')?;
        let start = self.out.len();
        self.out.push(b'{');
        let mut types: Option<&'data [u8]> = None;
        if !self.consume_bracket(b'}') {
            loop {
                let name = self.read_string()?;
                self.expect_byte(b':')?;
                reject_escaped_key(name)?;
                if name == b"@fieldTypes" {
                    let later_types = self.read_types()?;
                    if let Some(earlier_types) = types.replace(later_types) {
                        contains_all_entries(later_types, earlier_types).then_some(())?;
                    }
                } else {
                    if self.out.len() > start + 1 {
                        self.out.push(b',');
                    }
                    self.push_name(name);
                    self.read_value(remaining_depth)?;
                }
                if self.consume_bracket(b'}') {
                    break;
                }
                self.expect_byte(b',')?;
            }
        }
        if let Some(types) = types {
            self.push_types(start, types);
        }
        self.out.push(b'}');
        Some(())
    }

    fn push_name(&mut self, name: &[u8]) {
        self.out.push(b'"');
        self.out.extend_from_slice(name);
        self.out.extend_from_slice(b"\":");
    }

    /// Writes `@fieldTypes` as the last key of the object that starts at `start`.
    fn push_types(&mut self, start: usize, types: &[u8]) {
        if self.out.len() > start + 1 {
            self.out.push(b',');
        }
        self.push_name(b"@fieldTypes");
        self.push_string(types);
    }

    fn push_string(&mut self, text: &[u8]) {
        self.out.push(b'"');
        self.out.extend_from_slice(text);
        self.out.push(b'"');
    }

    /// Inserts `@class` before the other fields of the body that starts at `start`.
    fn insert_class_first(&mut self, start: usize, class: &[u8]) {
        let comma: &[u8] = if self.out.len() > start + 1 {
            b","
        } else {
            b""
        };
        let class_entry = [b"\"@class\":\"".as_slice(), class, b"\"", comma].concat();
        self.out.splice(start + 1..start + 1, class_entry);
    }

    /// Reads a string and returns the text between its quotes.
    fn read_string(&mut self) -> Option<&'data [u8]> {
        self.at = skip_space(self.data, self.at);
        let end = skip_string(self.data, self.at)?;
        let text = self.data.get(self.at + 1..end - 1)?;
        self.at = end;
        Some(text)
    }

    /// Skips white space and consumes `expected`. Returns None if a different byte follows.
    fn expect_byte(&mut self, expected: u8) -> Option<()> {
        if self.data.get(self.at).copied().is_some_and(is_space) {
            self.at = skip_space(self.data, self.at);
        }
        (*self.data.get(self.at)? == expected).then(|| self.at += 1)
    }

    /// Reads a closing bracket, if it is the next byte.
    fn consume_bracket(&mut self, bracket: u8) -> bool {
        self.expect_byte(bracket).is_some()
    }
}
