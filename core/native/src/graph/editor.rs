//! Edits the fields of a record body through splices, which replace byte ranges. All other bytes of
//! the body stay unchanged.

use std::ops::Range;

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use super::outline::Outline;
use crate::json::push_string;

/// Enough for the fields or types that an edge usually adds, so that their buffer need not grow.
const USUAL_INSERTED_BYTES: usize = 128;

/// `quiesce.v1.Splice`.
#[derive(prost::Message)]
pub struct Splice {
    #[prost(uint32, tag = "1")]
    offset: u32,
    #[prost(uint32, tag = "2")]
    removed_size: u32,
    #[prost(bytes = "vec", tag = "3")]
    inserted: Vec<u8>,
}

pub struct Editor<'edit> {
    outline: &'edit Outline<'edit>,
    splices: Vec<Splice>,
    /// The JSON of the new fields, each followed by a comma.
    new_fields: Vec<u8>,
    new_types: Vec<(&'edit str, u8)>,
}

impl<'edit> Editor<'edit> {
    pub fn new(outline: &'edit Outline<'edit>) -> Self {
        Self {
            outline,
            splices: Vec::new(),
            new_fields: Vec::new(),
            new_types: Vec::new(),
        }
    }

    /// Replaces a byte range of the body. Ranges must not overlap.
    pub fn replace(&mut self, span: Range<usize>, inserted: Vec<u8>) {
        match self.splices.last_mut() {
            Some(last) if (last.offset + last.removed_size) as usize == span.start => {
                last.removed_size += span.len() as u32;
                last.inserted.extend(inserted);
            }
            _ => self.splices.push(Splice {
                offset: span.start as u32,
                removed_size: span.len() as u32,
                inserted,
            }),
        }
    }

    /// Replaces the value of a field, or adds the field after all others.
    pub fn set_value(&mut self, name: &str, json: &[u8]) {
        match self.outline.get(name) {
            Some(field) => self.replace(field.span(), json.to_vec()),
            None => {
                if self.new_fields.is_empty() {
                    self.new_fields.reserve(USUAL_INSERTED_BYTES);
                }
                push_string(name, &mut self.new_fields);
                self.new_fields.push(b':');
                self.new_fields.extend_from_slice(json);
                self.new_fields.push(b',');
            }
        }
    }

    pub fn set_type(&mut self, name: &'edit str, code: u8) {
        if self.outline.get(name).and_then(|field| field.type_code) != Some(code) {
            self.new_types.push((name, code));
        }
    }

    /// Returns the splices, sorted by offset.
    pub fn finish(mut self) -> Vec<Splice> {
        if !self.new_types.is_empty() {
            self.write_types();
        }
        if !self.new_fields.is_empty() {
            self.write_new_fields();
        }
        self.splices.sort_by_key(|splice| splice.offset);
        self.splices
    }

    /// Rewrites `@fieldTypes`: keeps the entries of other fields, and appends those in `new_types`.
    fn write_types(&mut self) {
        let types = self.outline.types.as_ref();
        let mut retyped_names: Vec<_> = self.new_types.iter().map(|(name, _)| *name).collect();
        retyped_names.sort_unstable();

        let mut entries = String::with_capacity(USUAL_INSERTED_BYTES);
        for entry in types.iter().flat_map(|types| types.entries.split(',')) {
            // An entry is `name=code` or `name==shape`.
            let Some((name, _)) = entry.rsplit_once('=') else {
                continue;
            };
            let name = name.trim_end_matches('=');
            if retyped_names.binary_search(&name).is_err() {
                entries.extend([entry, ","]);
            }
        }
        for (name, code) in &self.new_types {
            entries.push_str(name);
            entries.extend(['=', char::from(*code), ',']);
        }
        // Remove the trailing comma.
        entries.pop();

        let mut json = Vec::with_capacity(entries.len() + 2);
        push_string(&entries, &mut json);
        match types {
            Some(types) => self.replace(types.value_span.clone(), json),
            None => self.set_value("@fieldTypes", &json),
        }
    }

    fn write_new_fields(&mut self) {
        let mut json = std::mem::take(&mut self.new_fields);
        let end = self.outline.end;
        match &self.outline.types {
            // @fieldTypes stays last, where OrientDB and the client write it.
            Some(types) if types.value_span.end == end => {
                self.replace(types.name_offset..types.name_offset, json);
            }
            _ => {
                json.pop();
                if self.outline.body[end - 1] != b'{' {
                    json.insert(0, b',');
                }
                self.replace(end..end, json);
            }
        }
    }
}

/// Returns `header`, followed by the body with the splices applied. They must be sorted by offset.
pub fn apply_splices<'py>(
    py: Python<'py>,
    header: &[u8],
    body: &[u8],
    splices: &[Splice],
) -> PyResult<Bound<'py, PyBytes>> {
    let mut parts = Vec::with_capacity(2 * splices.len() + 2);
    parts.push(header);
    let mut at = 0;
    for splice in splices {
        parts.push(&body[at..splice.offset as usize]);
        parts.push(&splice.inserted);
        at = (splice.offset + splice.removed_size) as usize;
    }
    parts.push(&body[at..]);
    PyBytes::new_with(py, parts.iter().map(|part| part.len()).sum(), |result| {
        let mut at = 0;
        for part in parts {
            result[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        Ok(())
    })
}
