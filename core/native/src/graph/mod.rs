//! Reads and edits the links in the bodies of vertices and edges; docs/formats/record.md, "Graphs".
//!
//! nodes/quiesce_node/state/writes/graph.py decides which records change. All replicas must store the same bytes,
//! so another result of these functions needs a new cluster level.
//!
//! Record ids are packed as in index entries. Each function raises UneditableBody if it cannot
//! read a body.

mod editor;
mod link_change;
mod links;
mod outline;

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use pyo3::exceptions::{PyException, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};

use editor::{apply_splices, Editor};
use link_change::LinkEdits;
use links::Link;
use outline::{Field, Outline, LINK, LINK_BAG, MAX_FIELDS};

type Bytes<'py> = Bound<'py, PyBytes>;
/// The vertices `out` and `in` of an edge. None: the field is missing, or is not a record id.
type Ends<'py> = (Option<Bytes<'py>>, Option<Bytes<'py>>);

pyo3::create_exception!(
    _native,
    EdgeFieldConflict,
    PyException,
    "A field of a vertex prevents an edit. The argument is the name of the field."
);

pyo3::create_exception!(
    _native,
    UneditableBody,
    PyException,
    "The body of a vertex or an edge cannot be read. The argument is the reason."
);

pyo3::create_exception!(
    _native,
    InvalidEnd,
    PyException,
    "An end of an edge cannot be linked. The arguments are its side (0 for `out`) and the reason."
);

/// Returns the ends of an edge.
#[pyfunction]
pub fn read_edge_ends<'py>(py: Python<'py>, body: &[u8]) -> PyResult<Ends<'py>> {
    let edge = parse_edge(body)?;
    Ok((read_end(py, &edge, "out"), read_end(py, &edge, "in")))
}

/// Returns the body of an edge in which both ends have the type LINK, and the ends. An end that the
/// body omits is taken from `defaults`.
#[pyfunction]
pub fn complete_edge<'py>(
    body: &Bytes<'py>,
    defaults: Ends<'py>,
) -> PyResult<(Bytes<'py>, Ends<'py>)> {
    let edge = parse_edge(body.as_bytes())?;
    let mut editor = Editor::new(&edge);
    let mut complete_end = |name: &'static str, default: Option<Bytes<'py>>| -> PyResult<_> {
        let end = match default {
            Some(end) if edge.get(name).is_none() => {
                editor.set_value(name, unpack_link(&end)?.format_json().as_bytes());
                Some(end)
            }
            _ => read_end(body.py(), &edge, name),
        };
        if end.is_some() {
            editor.set_type(name, LINK);
        }
        Ok(end)
    };
    let ends = (
        complete_end("out", defaults.0)?,
        complete_end("in", defaults.1)?,
    );
    Ok((build_body(body, editor)?, ends))
}

/// Returns the name of an edge field that is not empty, or None if the vertex has no edges.
///
/// `names_edge_class` tells whether the name of a field ends with the name of an edge class.
#[pyfunction]
pub fn find_used_edge_field(
    body: &[u8],
    names_edge_class: &Bound<'_, PyAny>,
) -> PyResult<Option<String>> {
    for field in &parse_vertex(body)?.fields {
        if is_edge_field(field, names_edge_class)? && field.links().next().is_some() {
            return Ok(Some(field.name.to_string()));
        }
    }
    Ok(None)
}

/// Returns the new body of a vertex with the edge fields of its stored body.
///
/// Raises EdgeFieldConflict: an edge field of the new body has other links than the stored one.
#[pyfunction]
pub fn keep_edge_fields<'py>(
    body: &Bytes<'py>,
    stored_body: &[u8],
    names_edge_class: &Bound<'py, PyAny>,
) -> PyResult<Bytes<'py>> {
    let vertex = parse_vertex(body.as_bytes())?;
    let stored_vertex = parse_vertex(stored_body)?;
    for field in &vertex.fields {
        if is_edge_field(field, names_edge_class)? && field.links().next().is_some() {
            let stored = stored_vertex.get(&field.name);
            if !stored.is_some_and(|stored| stored.holds_links() && has_same_links(field, stored)) {
                return Err(EdgeFieldConflict::new_err(field.name.to_string()));
            }
        }
    }
    let mut editor = Editor::new(&vertex);
    for stored in &stored_vertex.fields {
        if !is_edge_field(stored, names_edge_class)? {
            continue;
        }
        match vertex.get(&stored.name) {
            Some(field) if !has_same_links(field, stored) => {
                if stored.links().next().is_some() {
                    return Err(EdgeFieldConflict::new_err(stored.name.to_string()));
                }
            }
            Some(field) if is_edge_field(field, names_edge_class)? => {}
            // The field is omitted, or has lost its type on the way through plain JSON.
            _ => {
                editor.set_value(&stored.name, stored.text);
                editor.set_type(&stored.name, stored.type_code.unwrap_or(LINK_BAG));
            }
        }
    }
    build_body(body, editor)
}

/// The links that one write adds to vertices and removes from them.
#[pyclass]
#[derive(Default)]
pub struct LinkTable {
    /// Vertex, link and field name. The value is a sequence number, because bags keep their order.
    added: BTreeMap<(Link, Link, String), usize>,
    next_sequence: usize,
    /// Vertex, link and direction.
    removed: BTreeSet<(Link, Link, String)>,
}

#[pymethods]
impl LinkTable {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// Notes a new link in a field of a vertex, unless it is noted already.
    fn add(&mut self, vertex: &Bytes<'_>, name: String, link: &Bytes<'_>) -> PyResult<()> {
        let key = (unpack_link(vertex)?, unpack_link(link)?, name);
        self.added.entry(key).or_insert(self.next_sequence);
        self.next_sequence += 1;
        Ok(())
    }

    /// Notes the link from one end of an edge. Raises InvalidEnd.
    fn add_end(
        &mut self,
        vertex: Option<Bytes<'_>>,
        name: String,
        edge: &Bytes<'_>,
        side: usize,
    ) -> PyResult<()> {
        let reason = "it is missing, or is not the id of a record";
        let vertex = vertex.ok_or_else(|| InvalidEnd::new_err((side, reason)))?;
        self.add(&vertex, name, edge)
    }

    /// Notes the links from both ends of a new edge, and returns its completed body. `names` are the
    /// fields that list it. Raises InvalidEnd.
    fn add_edge<'py>(
        &mut self,
        edge: &Bytes<'py>,
        body: &Bytes<'py>,
        keyed_ends: Ends<'py>,
        names: (String, String),
    ) -> PyResult<Bytes<'py>> {
        let (body, ends) = complete_edge(body, keyed_ends.clone())?;
        let sides = [
            (ends.0, keyed_ends.0, names.0),
            (ends.1, keyed_ends.1, names.1),
        ];
        for (side, (end, keyed_end, name)) in sides.into_iter().enumerate() {
            let packed_end = end.as_ref().map(|end| end.as_bytes());
            if keyed_end.is_some_and(|keyed_end| Some(keyed_end.as_bytes()) != packed_end) {
                let reason = "it is given both by a key and in the document";
                return Err(InvalidEnd::new_err((side, reason)));
            }
            self.add_end(end, name, edge, side)?;
        }
        Ok(body)
    }

    /// Reverts `add`, if it was called.
    fn cancel(&mut self, vertex: &Bytes<'_>, name: String, link: &Bytes<'_>) -> PyResult<()> {
        self.added
            .remove(&(unpack_link(vertex)?, unpack_link(link)?, name));
        Ok(())
    }

    /// Notes that a vertex loses a stored link in a direction, "out" or "in".
    fn remove(&mut self, vertex: &Bytes<'_>, direction: String, link: &Bytes<'_>) -> PyResult<()> {
        self.removed
            .insert((unpack_link(vertex)?, unpack_link(link)?, direction));
        Ok(())
    }

    /// Returns the vertices that have notes, sorted and grouped by record cluster. Each id follows
    /// `key_prefix`, which makes it a key of the store.
    fn list_vertex_keys<'py>(
        &self,
        py: Python<'py>,
        key_prefix: &[u8],
    ) -> BTreeMap<i64, Vec<Bytes<'py>>> {
        let notes = self.added.keys().chain(&self.removed);
        let vertices: BTreeSet<_> = notes.map(|(vertex, _, _)| *vertex).collect();
        let mut clusters = BTreeMap::<_, Vec<_>>::new();
        for vertex in vertices {
            let key = PyBytes::new(py, &[key_prefix, &vertex.pack()].concat());
            clusters.entry(vertex.cluster).or_default().push(key);
        }
        clusters
    }

    /// Returns the field that gets the first new link of a vertex, or None if it gets no link.
    fn find_added_field(&self, vertex: &Bytes<'_>) -> PyResult<Option<&str>> {
        let added = self.list_added(unpack_link(vertex)?);
        Ok(added.first().map(|(_, name, _)| *name))
    }

    /// Removes and then adds the links of a vertex. Returns its new value for the store and the
    /// encoded `LinkChange`, or None if nothing changes.
    ///
    /// Args:
    /// * `value`: the value of the vertex in the store.
    /// * `header`: replaces the header of the value. This saves two copies of a large body.
    /// * `declared_types`: the type codes of the properties that hold links, by name.
    ///
    /// Raises EdgeFieldConflict: a field that gets a link holds another value.
    fn edit_vertex<'py>(
        &self,
        vertex: &Bytes<'py>,
        value: &[u8],
        header: &[u8],
        declared_types: &Bound<'py, PyDict>,
    ) -> PyResult<Option<(Bytes<'py>, Bytes<'py>)>> {
        let py = vertex.py();
        let vertex = unpack_link(vertex)?;
        let outline = parse_vertex(value.get(header.len()..).unwrap_or_default())?;
        let mut edits = LinkEdits::default();
        for (_, name, link) in self.list_added(vertex) {
            edits.add(name, link);
        }
        let removed = self.removed.range((vertex, Link::MIN, String::new())..);
        for (_, link, direction) in removed.take_while(|(owner, _, _)| *owner == vertex) {
            edits.remove(direction, *link);
        }
        let get_declared_type = |name: &str| {
            if declared_types.is_empty() {
                return None;
            }
            declared_types.get_item(name).ok()??.extract::<u8>().ok()
        };
        let change = edits
            .build_change(&outline, get_declared_type)
            .map_err(EdgeFieldConflict::new_err)?;
        if change.splices.is_empty() {
            return Ok(None);
        }
        let new_value = apply_splices(py, header, outline.body, &change.splices)?;
        Ok(Some((new_value, PyBytes::new(py, &change.encode_to_vec()))))
    }
}

impl LinkTable {
    /// Returns sequence number, field name and link of the new links of a vertex, in order.
    fn list_added(&self, vertex: Link) -> Vec<(usize, &str, Link)> {
        let mut links: Vec<_> = self
            .added
            .range((vertex, Link::MIN, String::new())..)
            .take_while(|((owner, _, _), _)| *owner == vertex)
            .map(|((_, link, name), sequence)| (*sequence, name.as_str(), *link))
            .collect();
        links.sort_unstable();
        links
    }
}

fn parse_edge(body: &[u8]) -> PyResult<Outline<'_>> {
    Outline::parse(body, |name| name == "out" || name == "in")
        .ok_or_else(|| UneditableBody::new_err("it is not strict JSON"))
}

fn parse_vertex(body: &[u8]) -> PyResult<Outline<'_>> {
    Outline::parse(body, |name| {
        name.starts_with("out_") || name.starts_with("in_")
    })
    .ok_or_else(|| {
        UneditableBody::new_err(format!(
            "it has over {MAX_FIELDS} fields named out_* or in_*, or is not strict JSON"
        ))
    })
}

fn read_end<'py>(py: Python<'py>, edge: &Outline<'_>, name: &str) -> Option<Bytes<'py>> {
    let link = Link::parse(edge.get(name)?.text).filter(Link::is_storable)?;
    Some(PyBytes::new(py, &link.pack()))
}

/// A link such as `in_reply_to` is an ordinary field, unless there is an edge class `reply_to`.
fn is_edge_field(field: &Field<'_>, names_edge_class: &Bound<'_, PyAny>) -> PyResult<bool> {
    if !field.holds_links() {
        return Ok(false);
    }
    Ok(
        field.type_code == Some(LINK_BAG)
            || names_edge_class.call1((&*field.name,))?.is_truthy()?,
    )
}

/// The order does not count, because clients do not keep the order of a set.
fn has_same_links(field: &Field<'_>, stored: &Field<'_>) -> bool {
    let sort_links = |field: &Field<'_>| {
        let mut links: Vec<_> = field.links().collect();
        links.sort_unstable();
        links
    };
    field.text == stored.text
        || (field.looks_like_links() && sort_links(field) == sort_links(stored))
}

fn build_body<'py>(body: &Bytes<'py>, editor: Editor<'_>) -> PyResult<Bytes<'py>> {
    let splices = editor.finish();
    if splices.is_empty() {
        return Ok(body.clone());
    }
    apply_splices(body.py(), &[], body.as_bytes(), &splices)
}

fn unpack_link(packed: &Bytes<'_>) -> PyResult<Link> {
    Link::unpack(packed.as_bytes())
        .ok_or_else(|| PyValueError::new_err("a record id is not packed"))
}
