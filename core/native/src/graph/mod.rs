//! Reads and edits the links in the bodies of vertices and edges; docs/formats/record.md, "Graphs".
//!
//! An edge references its two vertices, its ends, in the fields `out` and `in`. A vertex lists its
//! edges in edge fields such as `out_Knows`.
//!
//! nodes/quiesce_node/state/writes/graph.py decides which records change. All replicas must store
//! the same bytes, so any change to the output of these functions requires a new cluster level.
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

use editor::{Editor, apply_splices};
use link_change::LinkEdits;
use links::Link;
use outline::{Field, LINK, LINK_BAG, MAX_FIELDS, Outline};

type Bytes<'py> = Bound<'py, PyBytes>;
/// The `out` and `in` vertices of an edge. An end is None if it is missing or not a record id.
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

/// Fills in a missing `out` or `in` field of an edge from `defaults`, and sets the type of both
/// fields to LINK. Returns the new body, and the packed ids of the two vertices.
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
/// `names_edge_class(field name)` returns whether the name ends with the name of an edge class.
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

/// Preserves the edges of a vertex when a client replaces its body.
///
/// Returns `body` plus the edge fields of `stored_body` that the client omitted.
/// `names_edge_class(field name)` returns whether the name ends with the name of an edge class.
///
/// Raises EdgeFieldConflict if the new body changes the links in an edge field.
#[pyfunction]
pub fn keep_edge_fields<'py>(
    body: &Bytes<'py>,
    stored_body: &[u8],
    names_edge_class: &Bound<'py, PyAny>,
) -> PyResult<Bytes<'py>> {
    let vertex = parse_vertex(body.as_bytes())?;
    let stored_vertex = parse_vertex(stored_body)?;

    // The new body must not introduce links.
    for field in &vertex.fields {
        if is_edge_field(field, names_edge_class)? && field.links().next().is_some() {
            let stored = stored_vertex.get(&field.name);
            if !stored.is_some_and(|stored| stored.holds_links() && has_same_links(field, stored)) {
                return Err(EdgeFieldConflict::new_err(field.name.to_string()));
            }
        }
    }

    // It must not drop links either, but it may omit an entire field.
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
            // The field was omitted, or lost its type in a round trip through plain JSON.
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
    /// Maps (vertex, link, field name) to a sequence number, because bags keep insertion order.
    added: BTreeMap<(Link, Link, String), usize>,
    next_sequence: usize,
    /// (vertex, link, direction).
    removed: BTreeSet<(Link, Link, String)>,
}

#[pymethods]
impl LinkTable {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// Queues a new link for a field of a vertex, unless it is already queued.
    fn add(&mut self, vertex: &Bytes<'_>, name: String, link: &Bytes<'_>) -> PyResult<()> {
        let key = (unpack_link(vertex)?, unpack_link(link)?, name);
        self.added.entry(key).or_insert(self.next_sequence);
        self.next_sequence += 1;
        Ok(())
    }

    /// Queues the link from one vertex to its edge. Raises InvalidEnd if `vertex` is None.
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

    /// Queues the links from both vertices to a new edge. Returns its body with `out` and `in` set.
    ///
    /// `keyed_ends` are the vertices that the client specified by index key, if any. `names` are the
    /// vertex fields that will list the edge. Both pairs are in the order (out, in).
    ///
    /// Raises InvalidEnd if a vertex is missing, or if its key and the body disagree.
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

    /// Queues the removal of a stored link from a vertex. `direction` is "out" or "in".
    fn remove(&mut self, vertex: &Bytes<'_>, direction: String, link: &Bytes<'_>) -> PyResult<()> {
        self.removed
            .insert((unpack_link(vertex)?, unpack_link(link)?, direction));
        Ok(())
    }

    /// Returns the store keys of the vertices with queued changes, sorted and grouped by record
    /// cluster. A key is `key_prefix` followed by the packed record id.
    fn list_vertex_keys<'py>(
        &self,
        py: Python<'py>,
        key_prefix: &[u8],
    ) -> BTreeMap<i64, Vec<Bytes<'py>>> {
        let changes = self.added.keys().chain(&self.removed);
        let vertices: BTreeSet<_> = changes.map(|(vertex, _, _)| *vertex).collect();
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

    /// Applies the queued link removals, then the additions, to one vertex. Returns its new stored
    /// value and the encoded `LinkChange`, or None if nothing changes.
    ///
    /// Args:
    /// * `value`: the vertex's current stored value, which consists of a header and the body.
    /// * `header`: the header of the new value. Writing it here saves two copies of a large body.
    /// * `declared_types`: the type codes of the properties that hold links, by name.
    ///
    /// Raises EdgeFieldConflict if a field that should receive a link contains something else.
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
    /// Returns (sequence number, field name, link) for each new link of a vertex, in order.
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
    if field.type_code == Some(LINK_BAG) {
        return Ok(true);
    }
    names_edge_class.call1((&*field.name,))?.is_truthy()
}

/// Compares the links of two fields in any order, because clients do not preserve the order of a set.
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
        .ok_or_else(|| PyValueError::new_err("a packed record id has an invalid length"))
}
