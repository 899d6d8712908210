//! Encodes stored records directly into the responses to scans and to reads by id.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};

use crate::rows::{Row, Rows};

/// Encodes records from the rocksdict iterator `rows`, and advances it past them.
///
/// Stops before the key `end`, after `max_records`, or once the bodies total `target_bytes`.
///
/// Returns the records as part of an encoded ScanResponse, their number, and whether there may be
/// more.
///
/// Raises ValueError if a row is not a record. Errors from the iterator propagate.
#[pyfunction]
pub fn pack_records<'py>(
    py: Python<'py>,
    rows: &Bound<'py, PyAny>,
    end: &[u8],
    max_records: usize,
    target_bytes: usize,
) -> PyResult<(Bound<'py, PyBytes>, usize, bool)> {
    let rows = Rows::new(rows)?;
    let mut out = Vec::with_capacity(target_bytes + target_bytes / 8);
    let mut count = 0;
    let mut size = 0;
    while count < max_records && size < target_bytes {
        let Some(row) = rows.current(end)? else {
            return Ok((PyBytes::new(py, &out), count, false));
        };
        let record = row.record();
        record.write(&mut out);
        rows.advance()?;
        count += 1;
        size += record.body.len();
    }
    Ok((PyBytes::new(py, &out), count, true))
}

/// Looks up records in a rocksdict snapshot, and packs them in the order of `ids`.
///
/// Args:
/// * `snapshot`: a view of the records column family.
/// * `ids`: yields RecordId messages. It may raise an error to abort the read.
/// * `find_key_prefix`: returns a record cluster's key prefix, or None to report its ids as missing.
/// * `max_bytes`: the limit for all stored values together.
///
/// Returns the records as part of an encoded GetResponse, and the ids that were not found. Returns None
/// if the records exceed `max_bytes`.
///
/// Raises ValueError if a row is not a record. Errors from `snapshot` propagate.
#[pyfunction]
pub fn pack_records_by_id<'py>(
    py: Python<'py>,
    snapshot: &Bound<'py, PyAny>,
    ids: &Bound<'py, PyAny>,
    find_key_prefix: &Bound<'py, PyAny>,
    max_bytes: usize,
) -> PyResult<Option<(Bound<'py, PyBytes>, Bound<'py, PyList>)>> {
    let mut out = Vec::new();
    let mut size = 0;
    let missing = PyList::empty(py);
    let mut last_cluster = None;
    let mut prefix: Option<Vec<u8>> = None;
    for id in ids.try_iter()? {
        let id = id?;
        let cluster: u32 = id.getattr(intern!(py, "cluster"))?.extract()?;
        let position: u64 = id.getattr(intern!(py, "position"))?.extract()?;
        if last_cluster != Some(cluster) {
            last_cluster = Some(cluster);
            prefix = find_key_prefix.call1((cluster,))?.extract()?;
        }
        let Some(prefix) = &prefix else {
            missing.append(id)?;
            continue;
        };

        let key = PyBytes::new(py, &[&prefix[..], &position.to_be_bytes()[..]].concat());
        let value = match snapshot.get_item(&key) {
            Ok(value) => value.cast_into::<PyBytes>()?,
            // rocksdict has no type for this error.
            Err(error) if error.value(py).to_string() == "key not found" => {
                missing.append(id)?;
                continue;
            }
            Err(error) => return Err(error),
        };
        size += value.as_bytes().len();
        if size > max_bytes {
            return Ok(None);
        }
        Row::new(key, value)?.record().write(&mut out);
    }
    Ok(Some((PyBytes::new(py, &out), missing)))
}
