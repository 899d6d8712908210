//! An Arrow array of scalars, and the rules for converting JSON values to its type without loss.
//!
//! `code` arguments are `@fieldTypes` codes: `b` byte or binary, `s` short, `l` long, `f` float,
//! `d` double, `c` decimal, `a` date, `t` datetime, `x` link, or empty for the plain JSON type.

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use super::column::ArrayBuffers;
use super::text::{decode_base64, unquote};

const DAY_MS: i64 = 86_400_000;
/// The years 1 to 9999, which is the range that Spark and Python support.
const TIMES_MS: std::ops::Range<i64> = -62_135_596_800_000..253_402_300_800_000;
/// Must match the decimal type in cli/quiesce_cli/parquet/files.py.
const DECIMAL_PRECISION: u32 = 38;
const DECIMAL_SCALE: i64 = 18;

#[derive(Clone, Copy, PartialEq)]
pub enum ValueType {
    Boolean,
    /// With its width in bytes.
    Integer(usize),
    Float,
    Double,
    Decimal,
    Date,
    DateTime,
    Text,
    Binary,
    Link,
    Json,
    /// A list or a map. Its items are in other arrays.
    Collection,
}

impl ValueType {
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "BOOLEAN" => Self::Boolean,
            "BYTE" => Self::Integer(1),
            "SHORT" => Self::Integer(2),
            "INTEGER" => Self::Integer(4),
            "LONG" => Self::Integer(8),
            "FLOAT" => Self::Float,
            "DOUBLE" => Self::Double,
            "DECIMAL" => Self::Decimal,
            "DATE" => Self::Date,
            "DATETIME" => Self::DateTime,
            "STRING" => Self::Text,
            "BINARY" => Self::Binary,
            "LINK" => Self::Link,
            "JSON" => Self::Json,
            _ => return None,
        })
    }

    /// Returns the size of one value in bytes, or None for a variable-length type.
    fn width(self) -> Option<usize> {
        match self {
            Self::Boolean => Some(1),
            Self::Integer(width) => Some(width),
            Self::Float | Self::Date => Some(4),
            Self::Double | Self::DateTime => Some(8),
            Self::Decimal => Some(16),
            Self::Text | Self::Binary | Self::Link | Self::Json | Self::Collection => None,
        }
    }
}

pub struct ValueArray {
    pub value_type: ValueType,
    /// One byte for each value: 0 for null. `take` packs them, and booleans, into bits.
    valid: Vec<u8>,
    /// Begins with 0. The caller takes the rows long before an offset can overflow.
    offsets: Vec<i32>,
    data: Vec<u8>,
}

impl ValueArray {
    pub fn new(value_type: ValueType) -> Self {
        ValueArray {
            value_type,
            valid: Vec::new(),
            offsets: vec![0],
            data: Vec::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.valid.len()
    }

    pub fn size(&self) -> usize {
        self.valid.len() + self.offsets.len() * size_of::<i32>() + self.data.len()
    }

    pub fn push(&mut self, value: &[u8]) {
        self.valid.push(1);
        self.data.extend_from_slice(value);
        if self.value_type.width().is_none() {
            self.offsets.push(self.data.len() as i32);
        }
    }

    /// Appends a collection whose items end at `end`.
    pub fn push_end(&mut self, end: usize) {
        self.valid.push(1);
        self.offsets.push(end as i32);
    }

    pub fn push_null(&mut self) {
        match self.value_type.width() {
            Some(width) => self.data.resize(self.data.len() + width, 0),
            None => self.offsets.push(self.offsets[self.len()]),
        }
        self.valid.push(0);
    }

    /// Converts a JSON value to the array's type and appends it. `code` is the value's type code in
    /// `@fieldTypes`. Returns None if the types are incompatible or the conversion would be lossy.
    pub fn try_push(&mut self, value: &str, code: &str, calendar: &mut Calendar) -> Option<()> {
        match (self.value_type, code) {
            _ if value == "null" => self.push_null(),
            (ValueType::Json, _) => self.push(value.as_bytes()),
            (ValueType::Boolean, "") => self.push(&[u8::from(value.parse::<bool>().ok()?)]),
            (ValueType::Integer(width), "" | "b" | "s" | "l" | "c") => match width {
                1 => self.push(&value.parse::<i8>().ok()?.to_ne_bytes()),
                2 => self.push(&value.parse::<i16>().ok()?.to_ne_bytes()),
                4 => self.push(&value.parse::<i32>().ok()?.to_ne_bytes()),
                _ => self.push(&value.parse::<i64>().ok()?.to_ne_bytes()),
            },
            (ValueType::Float, _) => self.push(&to_float(value, code)?.to_ne_bytes()),
            (ValueType::Double, _) => self.push(&to_double(value, code)?.to_ne_bytes()),
            (ValueType::Decimal, _) => self.push(&to_decimal(value, code)?.to_ne_bytes()),
            (ValueType::DateTime, _) => {
                let time_ms = calendar.check_instant(to_time(value, code)?, code)?;
                self.push(&time_ms.to_ne_bytes());
            }
            (ValueType::Date, _) => {
                let day = calendar.compute_day(to_time(value, code)?, code)?;
                self.push(&day.to_ne_bytes());
            }
            (ValueType::Text, "") => self.push(unquote(value)?.as_bytes()),
            (ValueType::Binary, "" | "b") => self.push(&decode_base64(&unquote(value)?)?),
            (ValueType::Link, "" | "x") => {
                self.push(unquote(value).filter(|text| is_link(text))?.as_bytes())
            }
            _ => return None,
        }
        Some(())
    }

    /// Removes all values after the first `length`.
    pub fn truncate(&mut self, length: usize) {
        self.valid.truncate(length);
        self.offsets.truncate(length + 1);
        self.data.truncate(match self.value_type.width() {
            Some(width) => length * width,
            None => self.offsets[length] as usize,
        });
    }

    pub fn take<'py>(&mut self, py: Python<'py>) -> ArrayBuffers<'py> {
        let taken = std::mem::replace(self, Self::new(self.value_type));
        let mut buffers = vec![PyBytes::new(py, &pack_bits(&taken.valid))];
        if self.value_type.width().is_none() {
            let offsets = taken.offsets.iter().flat_map(|end| end.to_ne_bytes());
            buffers.push(PyBytes::new(py, &offsets.collect::<Vec<_>>()));
        }
        match self.value_type {
            ValueType::Collection => {}
            ValueType::Boolean => buffers.push(PyBytes::new(py, &pack_bits(&taken.data))),
            _ => buffers.push(PyBytes::new(py, &taken.data)),
        }
        (taken.len(), buffers)
    }
}

fn pack_bits(flags: &[u8]) -> Vec<u8> {
    let pack = |byte: &[u8]| byte.iter().rfold(0, |bits, flag| bits << 1 | flag);
    flags.chunks(8).map(pack).collect()
}

/// Converts timestamps to days. A DATE is stored as midnight in the database's time zone.
pub struct Calendar {
    /// See `ColumnBuilder`.
    pub find_day: Option<Py<PyAny>>,
    /// The exception that `find_day` raised, such as KeyboardInterrupt.
    pub error: Option<PyErr>,
}

impl Calendar {
    fn compute_day(&mut self, time_ms: i64, code: &str) -> Option<i32> {
        if is_plain_date(time_ms, code) || (time_ms % DAY_MS == 0 && self.find_day.is_none()) {
            return i32::try_from(time_ms / DAY_MS).ok();
        }
        self.find_local_day(time_ms)
    }

    /// Returns `time_ms`, or None for a date that stands for a different instant in the database's
    /// time zone.
    fn check_instant(&mut self, time_ms: i64, code: &str) -> Option<i64> {
        if is_plain_date(time_ms, code) && self.find_day.is_some() {
            self.find_local_day(time_ms)?;
        }
        Some(time_ms)
    }

    fn find_local_day(&mut self, time_ms: i64) -> Option<i32> {
        let find_day = self.find_day.as_ref()?;
        let day: PyResult<Option<i32>> =
            Python::attach(|py| find_day.bind(py).call1((time_ms,))?.extract());
        day.map_err(|error| self.error = Some(error)).ok()?
    }
}

/// Whether the value is a date stored as midnight UTC, which clients may write in any time zone.
fn is_plain_date(time_ms: i64, code: &str) -> bool {
    code == "a" && time_ms % DAY_MS == 0
}

fn to_time(value: &str, code: &str) -> Option<i64> {
    let time_ms = value.parse().ok()?;
    (matches!(code, "" | "l" | "t" | "a") && TIMES_MS.contains(&time_ms)).then_some(time_ms)
}

fn is_number(value: &str, code: &str) -> bool {
    matches!(code, "" | "b" | "s" | "l" | "f" | "d" | "c")
        && value.starts_with(|first: char| first == '-' || first.is_ascii_digit())
}

/// Converts a JSON value to a double. Returns None if an integer or decimal would lose digits.
fn to_double(value: &str, code: &str) -> Option<f64> {
    if matches!(code, "f" | "d") && value.starts_with('"') {
        // OrientDB 1.7 and earlier export these special values with a type suffix.
        return match unquote(value)?.trim_end_matches(['f', 'd']) {
            "NaN" => Some(f64::NAN),
            "Infinity" => Some(f64::INFINITY),
            "-Infinity" => Some(f64::NEG_INFINITY),
            _ => None,
        };
    }
    let number: f64 = value.parse().ok().filter(|_| is_number(value, code))?;
    let number = match code {
        "f" => f64::from(number as f32),
        _ => number,
    };
    let is_binary =
        matches!(code, "f" | "d") || (code.is_empty() && value.contains(['.', 'e', 'E']));
    (number.is_finite() && (is_binary || has_same_digits(value, number))).then_some(number)
}

fn to_float(value: &str, code: &str) -> Option<f32> {
    let double = to_double(value, code)?;
    let float = double as f32;
    // Most clients have only doubles. Their 6.4 fits, because every reader shows this float as 6.4.
    let fits = f64::from(float) == double
        || double.is_nan()
        || (float.is_finite() && has_same_digits(value, float));
    fits.then_some(float)
}

/// Whether the shortest decimal representation of a finite `number` equals the JSON number `value`.
fn has_same_digits(value: &str, number: impl std::fmt::LowerExp) -> bool {
    parse_decimal(value).is_some_and(|exact| parse_decimal(&format!("{number:e}")) == Some(exact))
}

fn to_decimal(value: &str, code: &str) -> Option<i128> {
    if !is_number(value, code) {
        return None;
    }
    let (digits, exponent) = parse_decimal(value)?;
    let factor = 10_i128.checked_pow(u32::try_from(exponent + DECIMAL_SCALE).ok()?)?;
    let scaled = digits.checked_mul(factor)?;
    (scaled.unsigned_abs() < 10_u128.pow(DECIMAL_PRECISION)).then_some(scaled)
}

/// Parses a JSON number into (significand, power of ten), without trailing zeros in the significand.
/// For example, `1.50` gives (15, -1). Returns None on overflow.
fn parse_decimal(number: &str) -> Option<(i128, i64)> {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let mut digits = 0_i128;
    // Zeros are shifted into `digits` only when a non-zero digit follows them.
    let mut pending_zeros = 0;
    let unsigned_whole = whole.trim_start_matches('-');
    for digit in unsigned_whole.bytes().chain(fraction.bytes()) {
        if digit == b'0' {
            pending_zeros += u32::from(digits != 0);
        } else {
            let shifted = digits.checked_mul(10_i128.checked_pow(pending_zeros + 1)?)?;
            digits = shifted.checked_add(i128::from(digit - b'0'))?;
            pending_zeros = 0;
        }
    }
    if digits == 0 {
        return Some((0, 0));
    }
    let exponent = i64::from(exponent.parse::<i32>().ok()?) + i64::from(pending_zeros);
    let sign = if whole.starts_with('-') { -1 } else { 1 };
    Some((sign * digits, exponent - fraction.len() as i64))
}

/// Whether a string is a record id in canonical form. Other spellings would not match in a join.
fn is_link(text: &str) -> bool {
    let is_canonical = |number: &str| {
        number.parse::<i64>().is_ok()
            && (number == "0" || !number.trim_start_matches('-').starts_with(['0', '+']))
    };
    let parts = text.strip_prefix('#').and_then(|id| id.split_once(':'));
    parts.is_some_and(|(cluster, position)| is_canonical(cluster) && is_canonical(position))
}
