//! Adds links to the edge fields of a vertex and removes links from them, in one pass.

use std::collections::{BTreeMap, BTreeSet};

use super::editor::{Editor, Splice};
use super::links::{Link, iterate_items};
use super::outline::{EMBEDDED_SET, Field, LINK, LINK_BAG, LINK_LIST, LINK_SET, Outline};

/// `quiesce.v1.LinkChange`.
#[derive(prost::Message)]
pub struct LinkChange {
    #[prost(message, repeated, tag = "1")]
    fields: Vec<FieldLinks>,
    #[prost(message, repeated, tag = "2")]
    pub splices: Vec<Splice>,
    #[prost(uint32, tag = "3")]
    previous_size: u32,
}

/// `quiesce.v1.FieldLinks`.
#[derive(prost::Message)]
struct FieldLinks {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "2")]
    added: Vec<String>,
    #[prost(string, repeated, tag = "3")]
    removed: Vec<String>,
}

/// The links that one write adds to and removes from one vertex.
#[derive(Default)]
pub struct LinkEdits<'name> {
    /// The fields that get links, in the order of their first link.
    names: Vec<&'name str>,
    added: BTreeMap<&'name str, Vec<String>>,
    removed_out: BTreeSet<Link>,
    removed_in: BTreeSet<Link>,
}

impl<'name> LinkEdits<'name> {
    pub fn add(&mut self, name: &'name str, link: Link) {
        let links = self.added.entry(name).or_default();
        if links.is_empty() {
            self.names.push(name);
        }
        links.push(link.format());
    }

    /// Removes a link from all `out_*` or all `in_*` fields. The exact field is unknown, because the
    /// edge class may have been renamed, and old OrientDB versions named the fields after labels.
    pub fn remove(&mut self, direction: &str, link: Link) {
        match direction {
            "out" => self.removed_out.insert(link),
            _ => self.removed_in.insert(link),
        };
    }

    /// Applies the edits to the edge fields of a vertex, and creates missing fields.
    ///
    /// Returns the links added to and removed from each field, with the splices that produce the new
    /// body. `get_declared_type` returns the type code that the schema declares for a field. The
    /// error is the name of a field that should receive a link but contains something else.
    pub fn build_change(
        mut self,
        vertex: &Outline<'_>,
        get_declared_type: impl Fn(&str) -> Option<u8>,
    ) -> Result<LinkChange, String> {
        let mut editor = Editor::new(vertex);
        let mut fields = Vec::new();
        let stored_fields = vertex
            .fields
            .iter()
            .map(|field| (&*field.name, Some(field)));
        let new_names = self.names.iter().filter(|name| vertex.get(name).is_none());
        let new_fields = new_names.map(|name| (*name, None));
        for (name, field) in stored_fields.chain(new_fields) {
            let added = self
                .added
                .get_mut(name)
                .map(std::mem::take)
                .unwrap_or_default();
            let unwanted = if name.starts_with("out") {
                &self.removed_out
            } else {
                &self.removed_in
            };
            let holds_links = field.is_some_and(Field::holds_links);
            if added.is_empty() && (unwanted.is_empty() || !holds_links) {
                continue;
            }

            let removed = match field {
                // A collection of links is edited in place.
                Some(field) if holds_links && field.is_array() => {
                    edit_array(&mut editor, field, &added, unwanted)
                }
                // A single link is rewritten, because it may have to become a collection.
                Some(field) if holds_links => {
                    let (removed, kept): (Vec<_>, Vec<_>) =
                        field.links().partition(|link| unwanted.contains(link));
                    if !(added.is_empty() && removed.is_empty()) {
                        let links = [format_links(&kept), added.clone()].concat();
                        write_field(&mut editor, name, &links, get_declared_type(name));
                    }
                    removed
                }
                // Other data is never overwritten.
                Some(field) if field.text != b"null" && !field.is_empty_array() => {
                    return Err(name.to_owned());
                }
                // The field is missing, null or an empty array.
                _ => {
                    let code = get_declared_type(name).or(field.and_then(infer_collection_type));
                    write_field(&mut editor, name, &added, code);
                    Vec::new()
                }
            };
            if !(added.is_empty() && removed.is_empty()) {
                fields.push(FieldLinks {
                    name: name.to_owned(),
                    added,
                    removed: format_links(&removed),
                });
            }
        }
        Ok(LinkChange {
            fields,
            splices: editor.finish(),
            previous_size: vertex.body.len() as u32,
        })
    }
}

/// An empty list or set stays a list or set. OrientDB before 1.7 stored edges in sets.
fn infer_collection_type(field: &Field<'_>) -> Option<u8> {
    field.is_array().then_some(match field.type_code {
        Some(EMBEDDED_SET) => LINK_SET,
        _ => LINK_LIST,
    })
}

/// Removes the `unwanted` links from a JSON array field, and appends the `added` ones. Returns the
/// links that were found and removed.
fn edit_array(
    editor: &mut Editor<'_>,
    field: &Field<'_>,
    added: &[String],
    unwanted: &BTreeSet<Link>,
) -> Vec<Link> {
    let mut removed = Vec::new();
    // Whether any existing item remains, so that the next item needs a comma before it.
    let mut has_items = !field.is_empty_array();
    if !unwanted.is_empty() {
        has_items = false;
        let mut previous_end = field.offset + 1;
        for span in iterate_items(field.text) {
            let start = field.offset + span.start;
            let end = field.offset + span.end;
            match Link::parse(&field.text[span]) {
                Some(link) if unwanted.contains(&link) => {
                    // The range includes the comma before the item.
                    editor.replace(previous_end..end, Vec::new());
                    removed.push(link);
                }
                _ => {
                    if !has_items && !removed.is_empty() {
                        // This item is now the first, so it loses the comma before it.
                        editor.replace(previous_end..start, Vec::new());
                    }
                    has_items = true;
                }
            }
            previous_end = end;
        }
    }

    if !added.is_empty() {
        let separator = if has_items { "," } else { "" };
        let bracket = field.span().end - 1;
        editor.replace(bracket..bracket, quote_links(separator, added, "").into());
    }
    removed
}

/// Replaces or creates a field with these links. Without a type `code`, it becomes a link bag.
fn write_field<'edit>(
    editor: &mut Editor<'edit>,
    name: &'edit str,
    links: &[String],
    code: Option<u8>,
) {
    let (json, code) = match (code, links.len()) {
        (Some(LINK), 0) => ("null".to_owned(), LINK),
        (Some(LINK), 1) => (quote_links("", links, ""), LINK),
        // A second link in a LINK property is rejected later, by the constraint check.
        (Some(LINK) | None, _) => (quote_links("[", links, "]"), LINK_BAG),
        (Some(code), _) => (quote_links("[", links, "]"), code),
    };
    editor.set_value(name, json.as_bytes());
    editor.set_type(name, code);
}

fn format_links(links: &[Link]) -> Vec<String> {
    links.iter().map(Link::format).collect()
}

/// Returns the items of a JSON array, between `prefix` and `suffix`.
fn quote_links(prefix: &str, links: &[String], suffix: &str) -> String {
    let mut json = String::with_capacity(16 * (links.len() + 1));
    json.push_str(prefix);
    for (index, link) in links.iter().enumerate() {
        if index > 0 {
            json.push(',');
        }
        json.push('"');
        json.push_str(link);
        json.push('"');
    }
    json.push_str(suffix);
    json
}
