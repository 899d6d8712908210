//! Rewrites JSON so that it uses only the escapes that OrientDB's importer understands. They are
//! listed at `to_ascii_json` in core/quiesce_core/orientdb/json_text.py.

use crate::json::code_unit;

/// Appends JSON as printable ASCII. Control and non-ASCII characters become `\uXXXX` escapes, and
/// unnecessary escapes are removed.
///
/// Returns None if `text` is not compact JSON in UTF-8. `out` may then hold partial output.
pub fn push_ascii(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    // Fast path: most input needs no change. The loop is branch-free so that it can be vectorized.
    let any_escape = text.iter().fold(0, |any, byte| any | needs_escape(*byte));
    if any_escape == 0 {
        out.extend_from_slice(text);
        return Some(());
    }

    let mut rest = text;
    while let Some(at) = rest.iter().position(|byte| self::needs_escape(*byte) != 0) {
        let (plain, unescaped) = rest.split_at(at);
        out.extend_from_slice(plain);
        rest = match unescaped {
            [b'\\', b'u', ..] => {
                push_code(unescaped.get(2..6)?, out)?;
                unescaped.get(6..)?
            }
            [b'\\', letter, after @ ..] => {
                out.extend_from_slice(match letter {
                    b'b' => b"\\u0008",
                    b'f' => b"\\u000c",
                    b'n' => b"\\u000a",
                    b'r' => b"\\u000d",
                    b't' => b"\\u0009",
                    b'/' => b"/",
                    b'"' => b"\\\"",
                    b'\\' => b"\\\\",
                    _ => return None,
                });
                after
            }
            [0x7f, after @ ..] => {
                push_unit(0x7f, out);
                after
            }
            [0x80..=0xff, ..] => {
                let end = unescaped
                    .iter()
                    .position(u8::is_ascii)
                    .unwrap_or(unescaped.len());
                let (non_ascii, after) = unescaped.split_at(end);
                for unit in std::str::from_utf8(non_ascii).ok()?.encode_utf16() {
                    push_unit(unit, out);
                }
                after
            }
            _ => return None,
        };
    }
    out.extend_from_slice(rest);
    Some(())
}

/// Returns 0 for a byte that needs no change.
fn needs_escape(byte: u8) -> u8 {
    u8::from(byte < 0x20) | u8::from(byte >= 0x7f) | u8::from(byte == b'\\')
}

/// Appends the character for the four hexadecimal digits of a `\u` escape.
fn push_code(digits: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let code = u16::try_from(code_unit(digits, 0)?).ok()?;
    match u8::try_from(code) {
        Ok(byte @ (b'"' | b'\\')) => out.extend_from_slice(&[b'\\', byte]),
        Ok(byte @ 0x20..0x7f) => out.push(byte),
        _ => push_unit(code, out),
    }
    Some(())
}

fn push_unit(unit: u16, out: &mut Vec<u8>) {
    out.extend_from_slice(b"\\u");
    for shift in [12, 8, 4, 0] {
        let digit = usize::from(unit >> shift & 0xf);
        out.extend(b"0123456789abcdef".get(digit));
    }
}
