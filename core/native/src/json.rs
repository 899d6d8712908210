//! A strict JSON scanner, which validates and skips values without building them in memory.
//!
//! Each `skip_*` function expects a token at offset `at`. It returns the offset after the token, or
//! None if the token is incomplete or invalid.

use std::borrow::Cow;

/// The limit on nesting, because the functions are recursive. The caller handles deeper values.
pub const MAX_DEPTH: usize = 200;

pub fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

pub fn skip_space(data: &[u8], mut at: usize) -> usize {
    while data.get(at).is_some_and(|byte| is_space(*byte)) {
        at += 1;
    }
    at
}

/// Checks a string with its quotes. UTF-8 is not checked.
pub fn skip_string(data: &[u8], at: usize) -> Option<usize> {
    if *data.get(at)? != b'"' {
        return None;
    }
    let mut at = at + 1;
    loop {
        at = skip_plain_words(data, at);
        match *data.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at = skip_escape(data, at)?,
            0..=0x1f => return None,
            _ => at += 1,
        }
    }
}

/// Skips to the next quote, backslash or control character, or to the last seven bytes.
///
/// Most bytes of a document are in strings, so this tests eight at a time. See "Determine if a word has
/// a byte less than n" in Sean Anderson's Bit Twiddling Hacks. The lowest match is exact.
fn skip_plain_words(data: &[u8], mut at: usize) -> usize {
    let repeat = |byte: u8| u64::from_le_bytes([byte; 8]);
    let below = |word: u64, byte: u8| word.wrapping_sub(repeat(byte)) & !word & repeat(0x80);
    while let Some(bytes) = data.get(at..).and_then(<[u8]>::first_chunk) {
        let word = u64::from_le_bytes(*bytes);
        let matches =
            below(word, b' ') | below(word ^ repeat(b'"'), 1) | below(word ^ repeat(b'\\'), 1);
        if matches != 0 {
            return at + matches.trailing_zeros() as usize / 8;
        }
        at += bytes.len();
    }
    at
}

fn skip_escape(data: &[u8], at: usize) -> Option<usize> {
    match *data.get(at + 1)? {
        b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => Some(at + 2),
        b'u' => match code_unit(data, at + 2)? {
            0xd800..=0xdbff => {
                let has_low_surrogate = data.get(at + 6..at + 8)? == b"\\u"
                    && (0xdc00..=0xdfff).contains(&code_unit(data, at + 8)?);
                has_low_surrogate.then_some(at + 12)
            }
            0xdc00..=0xdfff => None,
            _ => Some(at + 6),
        },
        _ => None,
    }
}

/// Returns the value of the four hexadecimal digits of an escape.
pub fn code_unit(data: &[u8], at: usize) -> Option<u32> {
    data.get(at..at + 4)?.iter().try_fold(0, |code, byte| {
        Some(code * 16 + char::from(*byte).to_digit(16)?)
    })
}

/// Decodes a validated JSON string, given with its quotes. Returns None for any other value.
pub fn decode_string(json: &[u8]) -> Option<Cow<'_, str>> {
    let mut rest = std::str::from_utf8(json.strip_prefix(b"\"")?.strip_suffix(b"\"")?).ok()?;
    if !json.contains(&b'\\') {
        return Some(Cow::Borrowed(rest));
    }
    let mut text = String::with_capacity(rest.len());
    while let Some(at) = rest.bytes().position(|byte| byte == b'\\') {
        let end = skip_escape(rest.as_bytes(), at)?;
        text.push_str(&rest[..at]);
        text.push(decode_escape(&rest.as_bytes()[at..end])?);
        rest = &rest[end..];
    }
    text.push_str(rest);
    Some(Cow::Owned(text))
}

/// Decodes one escape, or the two escapes of a surrogate pair.
fn decode_escape(escape: &[u8]) -> Option<char> {
    match *escape.get(1)? {
        b'u' => {
            let units = escape.chunks(6).filter_map(|unit| code_unit(unit, 2));
            char::decode_utf16(units.map(|unit| unit as u16))
                .next()?
                .ok()
        }
        b'b' => Some('\x08'),
        b't' => Some('\t'),
        b'n' => Some('\n'),
        b'f' => Some('\x0c'),
        b'r' => Some('\r'),
        letter => Some(letter.into()),
    }
}

/// Appends `text` as a JSON string.
pub fn push_string(text: &str, json: &mut Vec<u8>) {
    json.push(b'"');
    let (plain, rest) = text
        .as_bytes()
        .split_at(skip_plain_words(text.as_bytes(), 0));
    json.extend_from_slice(plain);
    for &byte in rest {
        match byte {
            b'"' | b'\\' => json.extend([b'\\', byte]),
            0..=0x1f => json.extend(format!("\\u{byte:04x}").bytes()),
            _ => json.push(byte),
        }
    }
    json.push(b'"');
}

/// Checks a number. Returns None if it ends at the end of `data`, because more digits may follow.
pub fn skip_number(data: &[u8], at: usize) -> Option<usize> {
    let at = at + usize::from(*data.get(at)? == b'-');
    let mut end = match *data.get(at)? {
        b'0' => at + 1,
        b'1'..=b'9' => skip_digits(data, at)?,
        _ => return None,
    };
    if *data.get(end)? == b'.' {
        end = skip_digits(data, end + 1)?;
    }
    if matches!(*data.get(end)?, b'e' | b'E') {
        end += 1 + usize::from(matches!(*data.get(end + 1)?, b'+' | b'-'));
        end = skip_digits(data, end)?;
    }
    matches!(
        *data.get(end)?,
        b',' | b']' | b'}' | b' ' | b'\t' | b'\r' | b'\n'
    )
    .then_some(end)
}

/// Checks one or more digits.
fn skip_digits(data: &[u8], at: usize) -> Option<usize> {
    let mut end = at;
    while data.get(end)?.is_ascii_digit() {
        end += 1;
    }
    (end > at).then_some(end)
}

pub fn skip_literal(data: &[u8], at: usize) -> Option<usize> {
    [b"true".as_slice(), b"false", b"null"]
        .into_iter()
        .find(|word| data.get(at..).is_some_and(|rest| rest.starts_with(word)))
        .map(|word| at + word.len())
}

/// Validates the JSON object at `at`, and returns the offset after it. Its values may be nested up
/// to `remaining_depth` levels.
///
/// `visit_field` receives each quoted field name, and the rest of `data` starting at the field's
/// value. If it returns false, the object is treated as invalid.
pub fn skip_object(
    data: &[u8],
    at: usize,
    remaining_depth: usize,
    visit_field: &dyn Fn(&[u8], &[u8]) -> bool,
) -> Option<usize> {
    let mut at = skip_byte(data, at, b'{')?;
    if let Some(end) = skip_byte(data, at, b'}') {
        return Some(end);
    }
    loop {
        at = skip_space(data, at);
        let name_end = skip_string(data, at)?;
        let value = skip_space(data, skip_byte(data, name_end, b':')?);
        if !visit_field(data.get(at..name_end)?, data.get(value..)?) {
            return None;
        }
        at = skip_value(data, value, remaining_depth)?;
        if let Some(end) = skip_byte(data, at, b'}') {
            return Some(end);
        }
        at = skip_byte(data, at, b',')?;
    }
}

pub fn skip_value(data: &[u8], at: usize, remaining_depth: usize) -> Option<usize> {
    match *data.get(at)? {
        b'{' => skip_object(data, at, remaining_depth.checked_sub(1)?, &|_, _| true),
        b'[' => skip_array(data, at, remaining_depth.checked_sub(1)?),
        b'"' => skip_string(data, at),
        b't' | b'f' | b'n' => skip_literal(data, at),
        _ => skip_number(data, at),
    }
}

fn skip_array(data: &[u8], at: usize, remaining_depth: usize) -> Option<usize> {
    let mut at = skip_byte(data, at, b'[')?;
    if let Some(end) = skip_byte(data, at, b']') {
        return Some(end);
    }
    loop {
        at = skip_value(data, skip_space(data, at), remaining_depth)?;
        if let Some(end) = skip_byte(data, at, b']') {
            return Some(end);
        }
        at = skip_byte(data, at, b',')?;
    }
}

/// Checks one byte, after optional white space.
pub fn skip_byte(data: &[u8], at: usize, expected: u8) -> Option<usize> {
    let at = skip_space(data, at);
    (*data.get(at)? == expected).then_some(at + 1)
}

/// Parses a decimal number with at most `digits` digits.
pub fn integer(text: &[u8], digits: usize) -> Option<u64> {
    if text.is_empty() || text.len() > digits || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}
