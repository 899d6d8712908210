//! Counts the elements of an encoded message without decoding it.
//!
//! An empty element takes two bytes in the message and about a hundred in memory, so the size of a
//! request says little about its cost.

use prost::encoding::{decode_key, decode_varint, skip_field, DecodeContext, WireType};
use pyo3::prelude::*;
use std::collections::HashMap;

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
    /// Counting stops at a damaged field, because a parser stops there, too.
    fn exceeds(&self, data: &[u8], most: usize) -> bool {
        let mut remaining = most;
        !self.count_elements(0, data, &mut remaining, MAX_DEPTH)
    }
}

impl MessageShape {
    /// Subtracts the number of elements in a message of type `type_index` from `remaining`. Returns false if
    /// `remaining` is too small.
    fn count_elements(
        &self,
        type_index: usize,
        mut data: &[u8],
        remaining: &mut usize,
        depth: usize,
    ) -> bool {
        let (Some(fields), 1..) = (self.0.get(type_index), depth) else {
            return true;
        };
        while !data.is_empty() {
            if *remaining == 0 {
                return false;
            }
            *remaining -= 1;
            let Ok((field, wire_type)) = decode_key(&mut data) else {
                return true;
            };
            if wire_type != WireType::LengthDelimited {
                if skip_field(wire_type, field, &mut data, DecodeContext::default()).is_err() {
                    return true;
                }
                continue;
            }
            let length = decode_varint(&mut data).map(usize::try_from);
            let Some((value, rest)) = length
                .ok()
                .and_then(Result::ok)
                .and_then(|length| data.split_at_checked(length))
            else {
                return true;
            };
            data = rest;
            let fits = match fields.get(&field) {
                None => true,
                Some(&PACKED) => {
                    // The last byte of a number is below 128.
                    let numbers = value.iter().filter(|byte| **byte < 128).count();
                    let fits = numbers <= *remaining;
                    *remaining = remaining.saturating_sub(numbers);
                    fits
                }
                Some(&inner) => self.count_elements(inner, value, remaining, depth - 1),
            };
            if !fits {
                return false;
            }
        }
        true
    }
}
