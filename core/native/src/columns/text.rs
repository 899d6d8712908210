//! Splits JSON into fields and items, and handles string escapes, Base64 and percent-encoding.

use std::borrow::Cow;
use std::fmt::Write;

use crate::json::{MAX_DEPTH, code_unit, skip_byte, skip_space, skip_string, skip_value};

const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

pub struct Field<'text> {
    pub name: Cow<'text, str>,
    pub quoted_name: &'text str,
    /// Valid JSON.
    pub value: &'text str,
}

/// Returns the fields of a JSON object, or None if the text is something else.
pub fn split_object(text: &str) -> Option<Vec<Field<'_>>> {
    let data = text.as_bytes();
    let mut fields = Vec::new();
    visit_items(data, b'{', b'}', |at| {
        let name_end = skip_string(data, at)?;
        let start = skip_space(data, skip_byte(data, name_end, b':')?);
        let end = skip_value(data, start, MAX_DEPTH)?;
        let quoted_name = text.get(at..name_end)?;
        fields.push(Field {
            name: unquote(quoted_name)?,
            quoted_name,
            value: text.get(start..end)?,
        });
        Some(end)
    })?;
    Some(fields)
}

/// Calls `visit` for each item of a JSON array. Returns None if `visit` fails or `text` is not an array.
pub fn split_array(text: &str, mut visit: impl FnMut(&str) -> Option<()>) -> Option<()> {
    visit_items(text.as_bytes(), b'[', b']', |at| {
        let end = skip_value(text.as_bytes(), at, MAX_DEPTH)?;
        visit(text.get(at..end)?).map(|()| end)
    })
}

/// Walks a bracketed, comma-separated list. `skip_item` maps the start offset of an item to its end.
fn visit_items(
    data: &[u8],
    open: u8,
    close: u8,
    mut skip_item: impl FnMut(usize) -> Option<usize>,
) -> Option<()> {
    let mut at = skip_byte(data, 0, open)?;
    if skip_byte(data, at, close).is_none() {
        at = skip_item(skip_space(data, at))?;
        while let Some(next) = skip_byte(data, at, b',') {
            at = skip_item(skip_space(data, next))?;
        }
    }
    (skip_space(data, skip_byte(data, at, close)?) == data.len()).then_some(())
}

/// Decodes a JSON string, including its escapes. Returns None for any other valid JSON value.
pub fn unquote(value: &str) -> Option<Cow<'_, str>> {
    let mut rest = value.strip_prefix('"')?.strip_suffix('"')?;
    if !rest.contains('\\') {
        return Some(Cow::Borrowed(rest));
    }
    let mut content = String::with_capacity(rest.len());
    while let Some((plain, escape)) = rest.split_once('\\') {
        let bytes = escape.as_bytes();
        // The code point, and the length of the escape after its backslash.
        let (code, length) = match *bytes.first()? {
            b'u' => match code_unit(bytes, 1)? {
                // A surrogate pair: `\uXXXX\uXXXX`.
                high @ 0xd800..=0xdbff => {
                    let low = code_unit(bytes, 7)?;
                    (0x10000 + ((high & 0x3ff) << 10 | low & 0x3ff), 11)
                }
                unit => (unit, 5),
            },
            b'b' => (0x08, 1),
            b'f' => (0x0c, 1),
            b'n' => (0x0a, 1),
            b'r' => (0x0d, 1),
            b't' => (0x09, 1),
            other => (u32::from(other), 1),
        };
        content.push_str(plain);
        content.push(char::from_u32(code)?);
        rest = escape.get(length..)?;
    }
    Some(Cow::Owned(content + rest))
}

/// Appends `text` as a JSON string.
pub fn push_quoted(text: &str, json: &mut String) {
    json.push('"');
    for character in text.chars() {
        if matches!(character, '"' | '\\' | '\0'..='\x1f') {
            // Writing to a String cannot fail.
            let _ = write!(json, "\\u{:04x}", u32::from(character));
        } else {
            json.push(character);
        }
    }
    json.push('"');
}

pub fn encode_base64(data: &[u8], out: &mut String) {
    for chunk in data.chunks(3) {
        let bits = (0..3).fold(0, |bits, at| {
            bits << 8 | usize::from(chunk.get(at).copied().unwrap_or(0))
        });
        out.extend((0..=chunk.len()).map(|at| char::from(BASE64[bits >> (18 - 6 * at) & 63])));
        out.push_str(&"=="[chunk.len() - 1..]);
    }
}

/// Decodes canonical Base64. Returns None if encoding the result would not reproduce `text`.
pub fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let digits = text.trim_end_matches('=');
    let mut data = Vec::with_capacity(digits.len() * 3 / 4);
    let mut bits = 0_u32;
    let mut bit_count = 0;
    for digit in digits.bytes() {
        let value = match digit {
            b'A'..=b'Z' => digit - b'A',
            b'a'..=b'z' => digit - b'a' + 26,
            b'0'..=b'9' => digit - b'0' + 52,
            b'+' => 62,
            b'/' => 63,
            _ => return None,
        };
        bits = bits << 6 | u32::from(value);
        bit_count += 6;
        if bit_count >= 8 {
            bit_count -= 8;
            data.push((bits >> bit_count) as u8);
            bits &= (1 << bit_count) - 1;
        }
    }
    let has_leftover_data = bits != 0 || bit_count >= 6;
    let is_padded = text.len() == data.len().div_ceil(3) * 4;
    (is_padded && !has_leftover_data).then_some(data)
}

/// Decodes the `%XX` escapes in a map key of a shape.
pub fn decode_percent(key: &str) -> Option<Vec<u8>> {
    let mut parts = key.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(code, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    Some(bytes)
}
