//! Stores a snapshot segment as a delta against its base, an older segment of the same page.
//!
//! The writer finds the changed records from the base's small signature, so it does not need the
//! base itself. A slot is a position within the page. See docs/formats/snapshot.md, "Deltas".
//!
//! All functions raise ValueError if a segment, a signature or a delta is malformed. They release the
//! interpreter lock, because a backup calls them from several threads.

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::checksum::RecordHasher;
use crate::rows::decode_big_endian;
use crate::segment::{Columns, PAGE_POSITIONS, build_record, malformed, visit_records};

const SLOTS: usize = PAGE_POSITIONS as usize;
const VERSION_BYTES: usize = 4;
const HASH_BYTES: usize = 3;

/// Returns the signature of a segment: a version and a short hash for each position of its page.
///
/// The hashes are salted with `digest`, so no record matches the signature of the wrong segment.
#[pyfunction]
pub fn segment_signature(py: Python<'_>, segment: &[u8], digest: &[u8]) -> PyResult<Vec<u8>> {
    py.detach(|| compute_signature(segment, digest))
}

fn compute_signature(segment: &[u8], digest: &[u8]) -> PyResult<Vec<u8>> {
    let mut versions = [[0; VERSION_BYTES]; SLOTS];
    let mut hashes = [[0; HASH_BYTES]; SLOTS];
    let mut hasher = RecordHasher::default();
    visit_records(0, segment, |slot, [version, kind, body]| {
        // 0 stands for an empty position, and imported records may have version 0.
        versions[slot as usize] = ((decode_big_endian(version) + 1) as u32).to_be_bytes();
        let hash = hasher.hash(slot, &[digest, version, kind, body]);
        hashes[slot as usize].copy_from_slice(&hash.to_be_bytes()[..HASH_BYTES]);
        Ok(())
    })?;
    Ok([versions.as_flattened(), hashes.as_flattened()].concat())
}

/// Encodes `segment` as a delta against the base segment that has this `signature` and `digest`.
///
/// The delta has one flag byte per slot (1 keeps the base's record), followed by a segment with the
/// new and changed records. Changes are detected by version, so this returns None if a record has
/// the same version as in the base but different content.
#[pyfunction]
pub fn encode_delta(
    py: Python<'_>,
    segment: &[u8],
    signature: &[u8],
    digest: &[u8],
) -> PyResult<Option<Vec<u8>>> {
    py.detach(|| build_delta(segment, signature, digest))
}

fn build_delta(segment: &[u8], signature: &[u8], digest: &[u8]) -> PyResult<Option<Vec<u8>>> {
    let current = compute_signature(segment, digest)?;
    if signature.len() != current.len() {
        return Err(malformed("its signature has the wrong length"));
    }

    // A signature lists the versions of all slots, followed by their hashes.
    let differs = |start: usize, length| current[start..][..length] != signature[start..][..length];
    let mut delta = vec![0; SLOTS];
    let mut changed = Columns::default();
    let mut is_version_reused = false;
    visit_records(0, segment, |position, parts| {
        let slot = position as usize;
        if differs(slot * VERSION_BYTES, VERSION_BYTES) {
            changed.push(&build_record(position, parts));
        } else {
            delta[slot] = 1;
            is_version_reused |= differs(SLOTS * VERSION_BYTES + slot * HASH_BYTES, HASH_BYTES);
        }
        Ok(())
    })?;
    if changed.record_count() > 0 {
        changed.write(&mut delta)?;
    }
    Ok((!is_version_reused).then_some(delta))
}

/// Rebuilds a segment from its base and a delta. The caller must verify the digest of the result.
///
/// The delta has one flag byte per slot (1 keeps the base's record), followed by a segment with the
/// new and changed records, if there are any.
#[pyfunction]
pub fn apply_delta<'py>(
    py: Python<'py>,
    base: &[u8],
    delta: &[u8],
) -> PyResult<Bound<'py, PyBytes>> {
    py.detach(|| merge_delta(base, delta))?.encode(py)
}

fn merge_delta(base: &[u8], delta: &[u8]) -> PyResult<Columns> {
    let (kept, changed) = delta
        .split_at_checked(SLOTS)
        .ok_or_else(|| malformed("its delta is too short"))?;
    let mut records = [const { None }; SLOTS];
    visit_records(0, base, |slot, parts| {
        records[slot as usize] = (kept[slot as usize] == 1).then(|| build_record(slot, parts));
        Ok(())
    })?;
    if !changed.is_empty() {
        visit_records(0, changed, |slot, parts| {
            records[slot as usize] = Some(build_record(slot, parts));
            Ok(())
        })?;
    }
    let mut columns = Columns::with_body_capacity(base.len());
    for record in records.iter().flatten() {
        columns.push(record);
    }
    Ok(columns)
}
