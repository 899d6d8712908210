//! Counts the elements of an encoded message without decoding it.
//!
//! An empty element takes two bytes in the message and about a hundred in memory, so the size of a
//! request says little about its cost.

use prost::encoding::{decode_key, skip_field, DecodeContext, WireType};
use prost::DecodeError;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::collections::HashMap;

use crate::wire::read_delimited;

/// Marks a field whose value is a list of packed numbers.
const PACKED: usize = usize::MAX;
/// Protocol Buffers refuses messages with deeper nesting.
const MAX_DEPTH: usize = 100;

/// The type of a message (the first item), and the types of all messages inside it.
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

    /// Returns whether `data` has more than `most` elements. Each value of a field is an element,
    /// at every level.
    ///
    /// Raises ValueError: a field cannot be read. The caller must refuse the message, because
    /// another parser may accept that field and continue.
    fn exceeds(&self, data: &[u8], most: usize) -> PyResult<bool> {
        let mut count = 0;
        self.count_elements(0, data, &mut count, most, MAX_DEPTH)
            .map_err(|error| PyValueError::new_err(error.to_string()))?;
        Ok(count > most)
    }
}

impl MessageShape {
    /// Adds the elements of a message of type `type_index` to `count`, until that exceeds `most`.
    fn count_elements(
        &self,
        type_index: usize,
        mut data: &[u8],
        count: &mut usize,
        most: usize,
        depth: usize,
    ) -> Result<(), DecodeError> {
        let (Some(fields), 1..) = (self.0.get(type_index), depth) else {
            return Err(DecodeError::new("it is nested too deeply"));
        };
        while !data.is_empty() && *count <= most {
            *count += 1;
            let (field, wire_type) = decode_key(&mut data)?;
            match (wire_type, fields.get(&field)) {
                (WireType::LengthDelimited, Some(&PACKED)) => {
                    // The last byte of a number is below 128.
                    let numbers = read_delimited(&mut data)?;
                    *count += numbers.iter().filter(|byte| **byte < 128).count();
                }
                (WireType::LengthDelimited, Some(&inner)) => {
                    self.count_elements(inner, read_delimited(&mut data)?, count, most, depth - 1)?
                }
                // The protocol has no groups, and skipping one would hide its elements.
                (WireType::StartGroup, _) => return Err(DecodeError::new("it has a group")),
                _ => skip_field(wire_type, field, &mut data, DecodeContext::default())?,
            }
        }
        Ok(())
    }
}
