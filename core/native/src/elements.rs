//! Counts the elements of a Protocol Buffers message without decoding it, for admission control.
//!
//! An empty element takes two bytes on the wire and about a hundred in memory, so the size of a
//! request is a poor measure of its cost.

use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::collections::HashMap;

use crate::wire::read_delimited;

/// Marks a field whose value is a list of packed numbers.
const PACKED: usize = usize::MAX;
/// Protocol Buffers refuses messages with deeper nesting.
const MAX_DEPTH: usize = 100;

/// The type of a message (at index 0), and the types of all messages nested in it.
///
/// Each type maps field numbers to the index of the field's type in this list, or to `PACKED`.
/// Other fields are left out.
#[pyclass(frozen)]
pub struct MessageShape(Vec<HashMap<u32, usize>>);

#[pymethods]
impl MessageShape {
    #[new]
    fn new(types: Vec<HashMap<u32, Option<usize>>>) -> Self {
        let packed =
            |(field, type_index): (u32, Option<usize>)| (field, type_index.unwrap_or(PACKED));
        MessageShape(
            types
                .into_iter()
                .map(|fields| fields.into_iter().map(packed).collect())
                .collect(),
        )
    }

    /// Returns whether `data` has more than `limit` elements. Each value of a field is an element,
    /// at every level.
    ///
    /// Raises ValueError if a field cannot be parsed. The caller must reject the message, because
    /// another parser may accept that field and continue.
    fn exceeds(&self, data: &[u8], limit: usize) -> PyResult<bool> {
        let mut count = 0;
        self.count_elements(0, data, &mut count, limit, MAX_DEPTH)
            .map_err(|error| PyValueError::new_err(error.to_string()))?;
        Ok(count > limit)
    }
}

impl MessageShape {
    /// Adds the field values in `data`, a message of type `type_index`, to `count`. Recurses into
    /// nested messages for at most `depth` levels, and stops early once `count` exceeds `limit`.
    fn count_elements(
        &self,
        type_index: usize,
        mut data: &[u8],
        count: &mut usize,
        limit: usize,
        depth: usize,
    ) -> Result<(), DecodeError> {
        let Some(fields) = self.0.get(type_index).filter(|_| depth > 0) else {
            return Err(DecodeError::new("it is nested too deeply"));
        };
        while !data.is_empty() && *count <= limit {
            *count += 1;
            let (field, wire_type) = decode_key(&mut data)?;
            match (wire_type, fields.get(&field)) {
                (WireType::LengthDelimited, Some(&PACKED)) => {
                    // Only the last byte of a varint is below 128.
                    let numbers = read_delimited(&mut data)?;
                    *count += numbers.iter().filter(|byte| **byte < 128).count();
                }
                (WireType::LengthDelimited, Some(&inner)) => {
                    self.count_elements(inner, read_delimited(&mut data)?, count, limit, depth - 1)?
                }
                // The protocol has no groups, and skipping one would hide its elements.
                (WireType::StartGroup, _) => {
                    return Err(DecodeError::new("groups are not supported"));
                }
                _ => skip_field(wire_type, field, &mut data, DecodeContext::default())?,
            }
        }
        Ok(())
    }
}
