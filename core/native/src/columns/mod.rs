//! Converts records to columns in Apache Arrow's memory layout, for Parquet exports.
//!
//! Each declared property gets a typed column. Undeclared fields, and values that do not fit their
//! column, go into the row's JSON column. Every value is stored in exactly one of the two places.
//! See docs/formats/parquet.md.

mod column;
mod text;
mod values;

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt::Write;

use prost::DecodeError;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::record::DOCUMENT;
use crate::wire::{Record, read_scan};
use column::{ArrayBuffers, Column, StoredType};
use text::{Field, encode_base64, push_quoted, split_object, unquote};
use values::{Calendar, ValueArray, ValueType};

// A run of records is closed when it reaches either limit.
const RUN_RECORDS: usize = 512;
const RUN_BYTES: usize = 1 << 20;
const FIELD_TYPES: &str = "@fieldTypes";

/// For each run: (record cluster id, record count, encoded records).
type Runs<'py> = Vec<(u64, usize, Bound<'py, PyBytes>)>;

/// Splits an encoded ScanResponse into runs: small batches of records from one record cluster.
///
/// Returns the log index and the runs. Each run is itself encoded as a ScanResponse.
///
/// Raises ValueError if the message is not a ScanResponse.
#[pyfunction]
pub fn split_scan<'py>(py: Python<'py>, message: &[u8]) -> PyResult<(u64, Runs<'py>)> {
    let mut runs = Runs::new();
    let mut run = Vec::new();
    let mut cluster = 0;
    let mut records = 0;
    let index = read_scan(message, |record| {
        let is_full = records >= RUN_RECORDS || run.len() >= RUN_BYTES;
        if records > 0 && (is_full || record.cluster != cluster) {
            runs.push((cluster, records, PyBytes::new(py, &run)));
            run.clear();
            records = 0;
        }
        record.write(&mut run);
        cluster = record.cluster;
        records += 1;
        Ok(())
    })
    .map_err(to_value_error)?;
    if records > 0 {
        runs.push((cluster, records, PyBytes::new(py, &run)));
    }
    Ok((index, runs))
}

fn to_value_error(error: DecodeError) -> PyErr {
    PyValueError::new_err(error.to_string())
}

/// A record's value for one column.
#[derive(Clone, Copy, Default)]
struct Cell<'record> {
    value: Option<&'record str>,
    stored_type: StoredType<'record>,
    is_in_column: bool,
}

/// Collects the rows of one class: record id, version, class, the properties, and the JSON.
///
/// Args:
/// * `class_name`: None for records without a class.
/// * `columns`: (field name, collection kind, value type) for each column. The kind is `list`, `map`
///   or empty, and the type is `JSON` or an OrientDB type.
/// * `find_day(milliseconds)`: returns the days since 1970 if the time is midnight in the database's
///   time zone, otherwise None. Pass None instead of a function if the time zone is UTC.
///
/// Raises ValueError if a collection kind or a type is unknown.
#[pyclass]
pub struct ColumnBuilder {
    class_name: Option<String>,
    column_numbers: HashMap<String, usize>,
    calendar: Calendar,
    ids: ValueArray,
    versions: ValueArray,
    classes: ValueArray,
    columns: Vec<Column>,
    json: ValueArray,
    /// For each column, the number of values that did not fit so far.
    #[pyo3(get)]
    unfit_values: Vec<u64>,
    /// The number of documents so far that were not valid JSON.
    #[pyo3(get)]
    invalid_documents: u64,
}

#[pymethods]
impl ColumnBuilder {
    #[new]
    fn new(
        class_name: Option<String>,
        columns: Vec<(String, String, String)>,
        find_day: Option<Py<PyAny>>,
    ) -> PyResult<Self> {
        let names = columns.iter().map(|(name, _, _)| name.clone());
        Ok(ColumnBuilder {
            class_name,
            column_numbers: names.zip(0..).collect(),
            calendar: Calendar {
                find_day,
                error: None,
            },
            ids: ValueArray::new(ValueType::Link),
            versions: ValueArray::new(ValueType::Integer(4)),
            classes: ValueArray::new(ValueType::Text),
            json: ValueArray::new(ValueType::Json),
            unfit_values: vec![0; columns.len()],
            invalid_documents: 0,
            columns: columns
                .iter()
                .map(|(_, collection, value_type)| Column::new(collection, value_type))
                .collect::<Option<_>>()
                .ok_or_else(|| PyValueError::new_err("unknown column type"))?,
        })
    }

    /// Appends one row per record of a run from `split_scan`.
    ///
    /// Raises ValueError if the run is not a ScanResponse. Errors from `find_day` propagate.
    fn append(&mut self, run: &[u8]) -> PyResult<()> {
        let mut text = String::new();
        read_scan(run, |record| {
            self.push_row(&record, &mut text);
            Ok(())
        })
        .map_err(to_value_error)?;
        self.calendar.error.take().map_or(Ok(()), Err)
    }

    /// The number of rows that `take` would return.
    #[getter]
    fn rows(&self) -> usize {
        self.ids.len()
    }

    /// The size of the buffered rows, in bytes.
    #[getter]
    fn size(&self) -> usize {
        let arrays = [&self.ids, &self.versions, &self.classes, &self.json];
        arrays.into_iter().map(ValueArray::size).sum::<usize>()
            + self.columns.iter().map(Column::size).sum::<usize>()
    }

    /// Removes the rows, and returns the length and the buffers of each array.
    ///
    /// A list array is followed by its item array, and a map array by its key and item arrays.
    fn take<'py>(&mut self, py: Python<'py>) -> Vec<ArrayBuffers<'py>> {
        let mut arrays = vec![
            self.ids.take(py),
            self.versions.take(py),
            self.classes.take(py),
        ];
        arrays.extend(self.columns.iter_mut().flat_map(|column| column.take(py)));
        arrays.push(self.json.take(py));
        arrays
    }
}

impl ColumnBuilder {
    /// Appends one record to all columns. A blob or an unparsable document gets null properties, and
    /// its body goes into the JSON column as Base64. `text` is a reused scratch buffer.
    fn push_row(&mut self, record: &Record<'_>, text: &mut String) {
        text.clear();
        // Writing to a String cannot fail.
        let _ = write!(text, "#{}:{}", record.cluster, record.position);
        self.ids.push(text.as_bytes());
        self.versions.push(&(record.version as i32).to_ne_bytes());
        match &self.class_name {
            Some(name) => self.classes.push(name.as_bytes()),
            None => self.classes.push_null(),
        }

        let is_document = record.kind == u64::from(DOCUMENT);
        let body = std::str::from_utf8(record.body).ok();
        text.clear();
        text.push('{');
        if let Some(fields) = body.filter(|_| is_document).and_then(split_object) {
            self.push_fields(&fields, text);
        } else {
            self.invalid_documents += u64::from(is_document);
            self.columns.iter_mut().for_each(Column::push_null);
            text.push_str(r#""@type":"b","value":""#);
            encode_base64(record.body, text);
            text.push('"');
        }
        text.push('}');
        self.json.push(text.as_bytes());
    }

    /// Distributes the fields of a document: each property column gets one value or null, and the
    /// fields that no column stores are appended to `json`.
    fn push_fields(&mut self, fields: &[Field<'_>], json: &mut String) {
        // Fill the columns. If a name is repeated, the last value wins, as in all document readers.
        let types_field = fields.iter().rfind(|field| field.name == FIELD_TYPES);
        let field_types = types_field.and_then(|field| unquote(field.value));
        let mut cells = vec![Cell::default(); self.columns.len()];
        let field_columns: Vec<_> = fields
            .iter()
            .map(|field| self.column_numbers.get(field.name.as_ref()).copied())
            .collect();
        for (field, column) in fields.iter().zip(&field_columns) {
            if let Some(column) = column {
                cells[*column].value = Some(field.value);
            }
        }
        let entries = field_types.iter().flat_map(|types| types.split(','));
        let entries: Vec<_> = entries
            .map(|entry| (entry, self.read_type_entry(entry, &mut cells)))
            .collect();
        self.push_cells(&mut cells);

        // Copy the remaining fields. `@class` is redundant if it matches the class column.
        let class_field = fields.iter().rfind(|field| field.name == "@class");
        let class_name = class_field.and_then(|field| unquote(field.value));
        let has_own_class =
            class_name.is_some() && class_name == self.class_name.as_deref().map(Cow::Borrowed);
        for (field, column) in fields.iter().zip(field_columns) {
            let is_elsewhere = match field.name.as_ref() {
                "@class" => has_own_class,
                FIELD_TYPES => field_types.is_some(),
                _ => column.is_some_and(|column| cells[column].is_in_column),
            };
            if !is_elsewhere {
                push_name(field.quoted_name, json);
                json.push_str(field.value);
            }
        }

        // Keep the `@fieldTypes` entries of all values that are still stored as JSON.
        let has_typed_column =
            |column: usize| cells[column].is_in_column && !self.columns[column].is_json();
        let other_entries: Vec<_> = entries
            .into_iter()
            .filter(|(entry, column)| !entry.is_empty() && !column.is_some_and(has_typed_column))
            .map(|(entry, _)| entry)
            .collect();
        if !other_entries.is_empty() {
            push_name("\"@fieldTypes\"", json);
            push_quoted(&other_entries.join(","), json);
        }
    }

    /// Stores a `@fieldTypes` entry (`name=code` or `name==shape`) in its field's cell. Returns the
    /// column number, or None if the field has no column.
    fn read_type_entry<'record>(
        &self,
        entry: &'record str,
        cells: &mut [Cell<'record>],
    ) -> Option<usize> {
        if let Some((name, shape)) = entry.split_once("==") {
            let column = *self.column_numbers.get(name)?;
            cells[column].stored_type.shape = Some(shape);
            return Some(column);
        }
        let (name, code) = entry.rsplit_once('=')?;
        let column = *self.column_numbers.get(name)?;
        cells[column].stored_type.code = code;
        Some(column)
    }

    fn push_cells(&mut self, cells: &mut [Cell<'_>]) {
        let columns = self.columns.iter_mut().zip(&mut self.unfit_values);
        for ((column, unfit_values), cell) in columns.zip(cells) {
            // An explicit null stays in the JSON, because in a column it looks like a missing field.
            if let Some(value) = cell.value.filter(|value| *value != "null") {
                cell.is_in_column = column.try_push(value, cell.stored_type, &mut self.calendar);
                *unfit_values += u64::from(!cell.is_in_column);
            }
            if !cell.is_in_column {
                column.push_null();
            }
        }
    }
}

/// Begins the next field of an object.
fn push_name(quoted_name: &str, json: &mut String) {
    if json.len() > 1 {
        json.push(',');
    }
    json.push_str(quoted_name);
    json.push(':');
}
