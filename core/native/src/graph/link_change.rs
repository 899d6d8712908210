//! Adds links to the edge fields of a vertex and removes links from them, in one pass.

use std::collections::{BTreeMap, BTreeSet};

use super::editor::{Editor, Splice};
use super::links::{iterate_items, Link};
use super::outline::{Field, Outline, EMBEDDED_SET, LINK, LINK_BAG, LINK_LIST, LINK_SET};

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

/// What one write does to the links of one vertex.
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

    /// Removes a link from all fields of a direction, because the class of the edge may have been
    /// renamed, and old versions of OrientDB named the fields after labels.
    pub fn remove(&mut self, direction: &str, link: Link) {
        match direction {
            "out" => self.removed_out.insert(link),
            _ => self.removed_in.insert(link),
        };
    }

    /// Returns the change, or the name of a field that needs a link but holds another value.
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
        for (name, field) in stored_fields.chain(new_names.map(|name| (*name, None))) {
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
                Some(field) if holds_links && field.is_array() => {
                    edit_array(&mut editor, field, &added, unwanted)
                }
                Some(field) if holds_links => {
                    let (removed, kept): (Vec<_>, Vec<_>) =
                        field.links().partition(|link| unwanted.contains(link));
                    if !(added.is_empty() && removed.is_empty()) {
                        let links = [format_links(&kept), added.clone()].concat();
                        write_field(&mut editor, name, &links, get_declared_type(name));
                    }
                    removed
                }
                Some(field) if field.text != b"null" && !field.is_empty_array() => {
                    return Err(name.to_owned());
                }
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

/// Removes the unwanted links from an array, and appends others. Returns the removed links.
fn edit_array(
    editor: &mut Editor<'_>,
    field: &Field<'_>,
    added: &[String],
    unwanted: &BTreeSet<Link>,
) -> Vec<Link> {
    let mut removed = Vec::new();
    let mut has_items = !field.is_empty_array();
    if !unwanted.is_empty() {
        has_items = false;
        let mut previous_end = field.offset + 1;
        for span in iterate_items(field.text) {
            let start = field.offset + span.start;
            let end = field.offset + span.end;
            match Link::parse(&field.text[span]) {
                Some(link) if unwanted.contains(&link) => {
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

/// Writes a whole field. Without a type, it becomes a bag.
fn write_field<'edit>(
    editor: &mut Editor<'edit>,
    name: &'edit str,
    links: &[String],
    code: Option<u8>,
) {
    let (json, code) = match (code, links.len()) {
        (Some(LINK), 0) => ("null".to_owned(), LINK),
        (Some(LINK), 1) => (quote_links("", links, ""), LINK),
        // The check of the constraints refuses a second link in a property of type LINK.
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
