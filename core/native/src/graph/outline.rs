//! Finds the fields of a document that can link vertices and edges, without decoding the others.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

use memchr::{memchr, memchr_iter};

use super::links::{Link, iterate_items};
use crate::json::{MAX_DEPTH, decode_string, skip_byte, skip_space, skip_string, skip_value};

// The codes of @fieldTypes; docs/formats/record.md, "Types".
pub const LINK: u8 = b'x';
pub const LINK_BAG: u8 = b'g';
pub const LINK_LIST: u8 = b'z';
pub const LINK_SET: u8 = b'n';
pub const EMBEDDED_SET: u8 = b'e';

/// Bounds the work of a single operation, which no budget covers. Enough for 5,000 edge classes.
pub const MAX_FIELDS: usize = 10_000;
/// Most documents have only a few selected fields, and comparing names is faster than hashing them.
const UNINDEXED_FIELDS: usize = 4;

pub struct Field<'body> {
    pub name: Cow<'body, str>,
    /// The JSON of the value, and its offset in the body.
    pub text: &'body [u8],
    pub offset: usize,
    pub type_code: Option<u8>,
    is_compact_link_array: bool,
}

impl Field<'_> {
    pub fn span(&self) -> Range<usize> {
        self.offset..self.offset + self.text.len()
    }

    pub fn is_array(&self) -> bool {
        self.text.starts_with(b"[")
    }

    pub fn is_empty_array(&self) -> bool {
        self.is_array() && skip_byte(self.text, 1, b']').is_some()
    }

    /// Whether clients read the value as a link, or as a collection of links.
    pub fn holds_links(&self) -> bool {
        match self.type_code {
            Some(LINK) => Link::parse(self.text).is_some(),
            Some(LINK_BAG | LINK_LIST | LINK_SET) => self.is_array() && self.looks_like_links(),
            _ => false,
        }
    }

    /// Whether the value consists of record ids and nulls, whatever its type is.
    pub fn looks_like_links(&self) -> bool {
        self.is_compact_link_array
            || iterate_items(self.text)
                .map(|span| &self.text[span])
                .all(|item| item == b"null" || Link::parse(item).is_some())
    }

    /// Returns the links that can have a target. OrientDB leaves nulls and `#-1:-1` in old bags.
    pub fn links(&self) -> impl Iterator<Item = Link> + '_ {
        iterate_items(self.text)
            .filter_map(|span| Link::parse(&self.text[span]))
            .filter(Link::is_storable)
    }
}

/// The field `@fieldTypes`.
pub struct FieldTypes<'body> {
    pub entries: Cow<'body, str>,
    pub name_offset: usize,
    pub value_span: Range<usize>,
}

/// A partially parsed document: the locations of the fields that the caller selected by name.
pub struct Outline<'body> {
    pub body: &'body [u8],
    /// The selected fields in order. If a name is repeated, the last value wins, as in clients.
    pub fields: Vec<Field<'body>>,
    pub types: Option<FieldTypes<'body>>,
    /// The offset after the last value, or after the opening brace if the document is empty.
    pub end: usize,
    indexes: HashMap<Cow<'body, str>, usize>,
}

impl<'body> Outline<'body> {
    /// Returns None if the body is not a JSON object, or has more than MAX_FIELDS selected fields.
    pub fn parse(body: &'body [u8], is_selected: fn(&str) -> bool) -> Option<Self> {
        let mut at = skip_byte(body, 0, b'{')?;
        let mut outline = Self {
            body,
            fields: Vec::new(),
            types: None,
            end: at,
            indexes: HashMap::new(),
        };
        while skip_byte(body, at, b'}').is_none() {
            outline.end = outline.parse_field(skip_space(body, at), is_selected)?;
            at = skip_byte(body, outline.end, b',').unwrap_or(outline.end);
        }
        outline.assign_type_codes();
        Some(outline)
    }

    pub fn get(&self, name: &str) -> Option<&Field<'body>> {
        self.find_index(name).map(|index| &self.fields[index])
    }

    fn find_index(&self, name: &str) -> Option<usize> {
        let mut first_fields = self.fields.iter().take(UNINDEXED_FIELDS);
        first_fields
            .position(|field| field.name == name)
            .or_else(|| self.indexes.get(name).copied())
    }

    fn insert(&mut self, field: Field<'body>) {
        if let Some(index) = self.find_index(&field.name) {
            self.fields[index] = field;
            return;
        }
        if self.fields.len() >= UNINDEXED_FIELDS {
            self.indexes.insert(field.name.clone(), self.fields.len());
        }
        self.fields.push(field);
    }

    /// Parses the field at `name_offset`, and records it if it is `@fieldTypes` or is selected.
    /// Returns the offset after its value, or None for invalid JSON or too many selected fields.
    fn parse_field(&mut self, name_offset: usize, is_selected: fn(&str) -> bool) -> Option<usize> {
        let body = self.body;
        let name_end = skip_string(body, name_offset)?;
        let name = decode_string(&body[name_offset..name_end])?;
        let offset = skip_space(body, skip_byte(body, name_end, b':')?);
        let compact_end = skip_compact_link_array(body, offset);
        let end = compact_end.or_else(|| skip_value(body, offset, MAX_DEPTH))?;
        let text = &body[offset..end];
        if name == "@fieldTypes" {
            self.types = Some(FieldTypes {
                entries: decode_string(text).unwrap_or_default(),
                name_offset,
                value_span: offset..end,
            });
        } else if is_selected(&name) {
            let field = Field {
                name,
                text,
                offset,
                type_code: None,
                is_compact_link_array: compact_end.is_some(),
            };
            self.insert(field);
        }
        (self.fields.len() <= MAX_FIELDS).then_some(end)
    }

    fn assign_type_codes(&mut self) {
        let Some(types) = &self.types else { return };
        let entries = types.entries.split(',');
        for (name, code) in entries.filter_map(|entry| entry.rsplit_once('=')) {
            if let Some(index) = self.find_index(name) {
                self.fields[index].type_code = code.bytes().next().filter(|_| code.len() == 1);
            }
        }
    }
}

/// Skips an array such as `["#1:2","#1:3"]`. Returns None for any other value.
///
/// A vertex with many edges consists almost entirely of such an array, and each new edge must find
/// its end. Unlike a parser, these loops are branch-free, so the compiler can vectorize them.
fn skip_compact_link_array(body: &[u8], at: usize) -> Option<usize> {
    if !body.get(at..)?.starts_with(b"[\"#") {
        return None;
    }
    let end = at + memchr(b']', &body[at..])?;
    let items = &body[at + 1..end];
    let has_other_bytes = items.iter().fold(0, |found, byte| {
        let is_digit_or_colon = byte.wrapping_sub(b'0') <= 10;
        found | u8::from(!(is_digit_or_colon | (*byte == b'"') | (*byte == b'#') | (*byte == b',')))
    });
    let count = |byte| memchr_iter(byte, items).count();
    let links = count(b',') + 1;
    let is_compact = has_other_bytes == 0
        && count(b'"') == 2 * links
        && count(b'#') == links
        && count(b':') == links;
    is_compact.then_some(end + 1)
}
