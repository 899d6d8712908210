//! Converts record ids between their JSON form and the packed binary form that the store uses.

use std::ops::Range;

use crate::json::{MAX_DEPTH, decode_string, skip_byte, skip_space, skip_value};

/// A record cluster as u16 and a position as u64, both big-endian.
const PACKED_BYTES: usize = 10;
/// Enough for the text of most ids, with quotes.
const USUAL_TEXT_BYTES: usize = 24;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub cluster: i64,
    position: i64,
}

impl Link {
    pub const MIN: Self = Self {
        cluster: i64::MIN,
        position: i64::MIN,
    };

    /// Parses a JSON value such as `"#12:3"`.
    pub fn parse(json: &[u8]) -> Option<Self> {
        let unquoted = json.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
        // Try without unescaping first: escapes are rare, and deleting an edge parses all links of
        // a vertex.
        Self::parse_text(unquoted).or_else(|| Self::parse_text(decode_string(json)?.as_bytes()))
    }

    fn parse_text(text: &[u8]) -> Option<Self> {
        let mut numbers = text.strip_prefix(b"#")?.splitn(2, |byte| *byte == b':');
        Some(Self {
            cluster: parse_number(numbers.next()?, 10)?,
            position: parse_number(numbers.next()?, 19)?,
        })
    }

    /// Whether a record can have this id.
    pub fn is_storable(&self) -> bool {
        (0..=i64::from(i16::MAX)).contains(&self.cluster) && self.position >= 0
    }

    pub fn unpack(packed: &[u8]) -> Option<Self> {
        let (cluster, position) = packed.split_first_chunk()?;
        Some(Self {
            cluster: u16::from_be_bytes(*cluster).into(),
            position: i64::from_be_bytes(position.try_into().ok()?),
        })
    }

    pub fn pack(&self) -> [u8; PACKED_BYTES] {
        let mut packed = [0; PACKED_BYTES];
        packed[..2].copy_from_slice(&self.cluster.to_be_bytes()[6..]);
        packed[2..].copy_from_slice(&self.position.to_be_bytes());
        packed
    }

    /// Returns a string such as `#12:3`.
    pub fn format(&self) -> String {
        self.format_between("")
    }

    pub fn format_json(&self) -> String {
        self.format_between("\"")
    }

    /// A bulk load formats four ids for each edge, and `format!` is several times slower than this.
    fn format_between(&self, quote: &str) -> String {
        let mut text = String::with_capacity(USUAL_TEXT_BYTES);
        text.push_str(quote);
        for (prefix, number) in [('#', self.cluster), (':', self.position)] {
            text.push(prefix);
            if number < 0 {
                text.push('-');
            }
            push_digits(number.unsigned_abs(), &mut text);
        }
        text.push_str(quote);
        text
    }
}

fn push_digits(number: u64, text: &mut String) {
    if number >= 10 {
        push_digits(number / 10, text);
    }
    text.push(char::from(b'0' + (number % 10) as u8));
}

/// Parses a signed number. Accepts the same input as the client's `RID` class.
fn parse_number(text: &[u8], max_digits: usize) -> Option<i64> {
    let (sign, digits) = text
        .strip_prefix(b"-")
        .map_or((1, text), |digits| (-1, digits));
    if digits.is_empty() || digits.len() > max_digits {
        return None;
    }
    let magnitude = digits.iter().try_fold(0, |number: u64, digit| {
        digit
            .is_ascii_digit()
            .then(|| number * 10 + u64::from(digit - b'0'))
    })?;
    Some(sign * i64::try_from(magnitude).ok()?)
}

/// Yields the byte range of each item of a JSON array. Any other value is treated as a single item.
pub fn iterate_items(json: &[u8]) -> impl Iterator<Item = Range<usize>> + '_ {
    let mut next = Some(usize::from(json.starts_with(b"[")));
    std::iter::from_fn(move || {
        let start = skip_space(json, next.take()?);
        if start == 0 {
            return Some(0..json.len());
        }
        let end = skip_value(json, start, MAX_DEPTH)?;
        next = skip_byte(json, end, b',');
        Some(start..end)
    })
}
