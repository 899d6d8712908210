//! Validates OrientDB's reserved keys, such as `@class` and `@rid`, in a document body. See
//! docs/formats/record.md.
//!
//! Nodes reject a document that breaks a rule. Old snapshots may still contain such documents, so
//! readers remove the invalid keys.

use std::borrow::Cow;
use std::ops::Range;

use memchr::memchr2_iter;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::json::{MAX_DEPTH, code_unit, skip_byte, skip_space, skip_string, skip_value};

/// A key that breaks a rule.
struct InvalidKey {
    /// The bytes of the key and its value.
    span: Range<usize>,
    reason: &'static str,
}

/// Returns why a reserved key of a document is invalid, or None if all are valid.
///
/// The caller checks that the body is a JSON object. The caller's parser may be more lenient than
/// this one, so a body that may contain a reserved key but cannot be parsed here is rejected.
#[pyfunction]
pub fn reserved_key_error(body: &[u8]) -> Option<&'static str> {
    match find_invalid_keys(body) {
        Some(keys) => keys.first().map(|key| key.reason),
        None => Some("it is not strict JSON, or is nested too deeply"),
    }
}

/// Returns a document without its invalid reserved keys. All other bytes stay as they are.
#[pyfunction]
pub fn remove_invalid_keys<'py>(document: &Bound<'py, PyBytes>) -> Bound<'py, PyBytes> {
    let body = document.as_bytes();
    let keys = find_invalid_keys(body).unwrap_or_default();
    if keys.is_empty() {
        return document.clone();
    }
    let mut cleaned_body = Vec::with_capacity(body.len());
    let mut at = 0;
    for InvalidKey { span, .. } in keys {
        // The key may be inside the value of a key that was removed.
        let Some(before) = body.get(at..span.start) else {
            continue;
        };
        cleaned_body.extend_from_slice(before);
        at = skip_byte(body, span.end, b',').unwrap_or(span.end);
        let is_last_key = at == span.end;
        if is_last_key {
            // No comma follows the last key of an object, so remove the comma before it.
            let trimmed = cleaned_body.trim_ascii_end();
            cleaned_body.truncate(trimmed.strip_suffix(b",").unwrap_or(trimmed).len());
        }
    }
    cleaned_body.extend_from_slice(&body[at..]);
    PyBytes::new(document.py(), &cleaned_body)
}

/// Returns the invalid keys of a document, sorted by offset, or None if it cannot be parsed.
fn find_invalid_keys(body: &[u8]) -> Option<Vec<InvalidKey>> {
    let mut keys = Vec::new();
    if needs_parsing(body) {
        check_object(body, 0, 1, &mut keys)?;
    }
    keys.sort_by_key(|key| key.span.start);
    Some(keys)
}

/// Returns false if a body certainly has no invalid key. This is much faster than parsing it.
fn needs_parsing(body: &[u8]) -> bool {
    memchr2_iter(b'@', b'\\', body).any(|at| {
        let (before, rest) = body.split_at(at);
        if rest.starts_with(b"\\") {
            return rest.starts_with(b"\\u0040");
        }
        before.ends_with(b"\"")
            && !rest.starts_with(b"@class\":\"")
            && !rest.starts_with(b"@fieldTypes\":\"")
    })
}

/// Checks the JSON object at `at` recursively, and adds its invalid reserved keys to `keys`.
///
/// Returns the offset after the object, or None if it is invalid JSON or is nested too deeply. The
/// top-level document has `depth` 1.
fn check_object(body: &[u8], at: usize, depth: usize, keys: &mut Vec<InvalidKey>) -> Option<usize> {
    let mut at = skip_byte(body, at, b'{')?;
    if let Some(end) = skip_byte(body, at, b'}') {
        return Some(end);
    }
    // An embedded object without `@type` is a map, in which `@class` is an ordinary key.
    let mut is_document = depth == 1;
    let mut invalid_classes = Vec::new();
    loop {
        let start = skip_space(body, at);
        let name_end = skip_string(body, start)?;
        let value = skip_space(body, skip_byte(body, name_end, b':')?);
        at = check_value(body, value, depth, keys)?;
        let invalid = |reason| InvalidKey {
            span: start..at,
            reason,
        };
        // The first byte of the value identifies its type: `"` for a string, and `n` for null.
        match (&*unescape(&body[start + 1..name_end - 1]), body[value]) {
            (b"@rid", _) if depth == 1 => keys.push(invalid("@rid is not allowed in a body")),
            (b"@type", _) if depth == 1 => keys.push(invalid("@type is not allowed in a body")),
            (b"@version", _) if depth == 1 => {
                keys.push(invalid("@version is not allowed in a body"));
            }
            (b"@type", _) => is_document = true,
            (b"@fieldTypes", b'"') | (b"@class", b'"' | b'n') => {}
            (b"@fieldTypes", _) => keys.push(invalid("@fieldTypes is not a string")),
            (b"@class", _) => invalid_classes.push(invalid("@class is not a string")),
            _ => {}
        }
        if let Some(end) = skip_byte(body, at, b'}') {
            if is_document {
                keys.append(&mut invalid_classes);
            }
            return Some(end);
        }
        at = skip_byte(body, at, b',')?;
    }
}

/// Like `check_object`, but for any JSON value. `depth` is the depth of the enclosing container.
fn check_value(body: &[u8], at: usize, depth: usize, keys: &mut Vec<InvalidKey>) -> Option<usize> {
    match *body.get(at)? {
        b'{' | b'[' if depth >= MAX_DEPTH => None,
        b'{' => check_object(body, at, depth + 1, keys),
        b'[' => {
            let mut at = at + 1;
            if let Some(end) = skip_byte(body, at, b']') {
                return Some(end);
            }
            loop {
                at = check_value(body, skip_space(body, at), depth + 1, keys)?;
                if let Some(end) = skip_byte(body, at, b']') {
                    return Some(end);
                }
                at = skip_byte(body, at, b',')?;
            }
        }
        _ => skip_value(body, at, 0),
    }
}

/// Returns a name with its `\u00XX` escapes replaced. No reserved key can contain other escapes.
fn unescape(name: &[u8]) -> Cow<'_, [u8]> {
    if !name.contains(&b'\\') {
        return Cow::Borrowed(name);
    }
    let mut plain = Vec::new();
    let mut at = 0;
    while let Some(byte) = name.get(at) {
        let escaped = name[at..]
            .starts_with(b"\\u")
            .then(|| u8::try_from(code_unit(name, at + 2)?).ok())
            .flatten();
        plain.push(escaped.unwrap_or(*byte));
        at += if escaped.is_some() { 6 } else { 1 };
    }
    Cow::Owned(plain)
}
