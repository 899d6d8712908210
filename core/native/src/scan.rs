//! Packs rows of the store into the answers of scans, and of reads by id.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};

use crate::rows::{Row, Rows};

/// Packs records from the current position of a rocksdict iterator up to the key `end`.
///
/// Args:
/// * `rows`: the iterator.
/// * `end`: the key to stop before.
/// * `most`: the maximum number of records.
/// * `enough`: stop when the bodies have this many bytes.
///
/// Returns the records as part of an encoded ScanResponse, their number, and whether there may be
/// more.
///
/// Raises ValueError: a row is not a record. Raises the error of the iterator, if it has one.
#[pyfunction]
pub fn pack_records<'py>(
    py: Python<'py>,
    rows: &Bound<'py, PyAny>,
    end: &[u8],
    most: usize,
    enough: usize,
) -> PyResult<(Bound<'py, PyBytes>, usize, bool)> {
    let rows = Rows::new(rows)?;
    let mut out = Vec::with_capacity(enough + enough / 8);
    let (mut count, mut size) = (0, 0);
    while count < most && size < enough {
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
/// * `snapshot`: the column family of the records.
/// * `ids`: yields RecordId messages. It may raise an error to end the read.
/// * `find_key_prefix`: returns how the keys of a record cluster begin, or None to skip its records.
/// * `max_bytes`: the limit for all stored values together.
///
/// Returns the records as part of an encoded GetResponse, and the ids without a record. Returns None
/// if the records exceed `max_bytes`.
///
/// Raises ValueError: a row is not a record. Raises the errors of the snapshot.
#[pyfunction]
pub fn pack_records_by_id<'py>(
    py: Python<'py>,
    snapshot: &Bound<'py, PyAny>,
    ids: &Bound<'py, PyAny>,
    find_key_prefix: &Bound<'py, PyAny>,
    max_bytes: usize,
) -> PyResult<Option<(Bound<'py, PyBytes>, Bound<'py, PyList>)>> {
    let (mut out, mut size) = (Vec::new(), 0);
    let missing = PyList::empty(py);
    let mut last_cluster = None;
    let mut prefix: Option<Vec<u8>> = None;
    for id in ids.try_iter()? {
        let id = id?;
        let cluster: u32 = id.getattr(intern!(py, "cluster"))?.extract()?;
        let position: u64 = id.getattr(intern!(py, "position"))?.extract()?;
        if last_cluster.replace(cluster) != Some(cluster) {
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
