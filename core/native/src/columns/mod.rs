//! Turns records into columns in the memory layout of Apache Arrow, for exports to Parquet.
//!
//! docs/formats/parquet.md has the rules. A value is in its column or in the JSON of its row, and
//! never in both.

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
use crate::wire::{read_scan, Record};
use column::{ArrayBuffers, Column, StoredType};
use text::{encode_base64, push_quoted, split_object, unquote, Field};
use values::{Calendar, ValueArray, ValueType};

/// A run ends after so many records, or when it has so many bytes.
const RUN_RECORDS: usize = 512;
const RUN_BYTES: usize = 1 << 20;
const FIELD_TYPES: &str = "@fieldTypes";

/// For each run: its record cluster, the number of its records, and the records.
type Runs<'py> = Vec<(u64, usize, Bound<'py, PyBytes>)>;

/// Splits an encoded ScanResponse into short runs of records of one record cluster.
///
/// Returns the log index, and the runs. The records of a run are an encoded ScanResponse.
///
/// Raises ValueError: the message is not a ScanResponse.
#[pyfunction]
pub fn split_scan<'py>(py: Python<'py>, message: &[u8]) -> PyResult<(u64, Runs<'py>)> {
    let mut runs = Runs::new();
    let (mut run, mut cluster, mut records) = (Vec::new(), 0, 0);
    let index = read_scan(message, |record| {
        let is_full = records >= RUN_RECORDS || run.len() >= RUN_BYTES;
        if records > 0 && (is_full || record.cluster != cluster) {
            runs.push((cluster, records, PyBytes::new(py, &run)));
            run.clear();
            records = 0;
        }
        record.write(&mut run);
        (cluster, records) = (record.cluster, records + 1);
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

/// What a record has for one column.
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
/// * `columns`: for each column, the name of its field, its collection (`list`, `map` or empty),
///   and the type of its values: `JSON`, or a type of OrientDB.
/// * `find_day(milliseconds)`: returns the days since 1970 if the time is a midnight in the time
///   zone of the database, otherwise None. None: the time zone is UTC.
///
/// Raises ValueError: a collection or a type is unknown.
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
                .ok_or_else(|| PyValueError::new_err("the type of a column is unknown"))?,
        })
    }

    /// Appends a row for each record of a run of `split_scan`.
    ///
    /// Raises ValueError: the run is not a ScanResponse. Raises the errors of `find_day`.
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

    /// The memory of these rows, in bytes.
    #[getter]
    fn size(&self) -> usize {
        let arrays = [&self.ids, &self.versions, &self.classes, &self.json];
        arrays.into_iter().map(ValueArray::size).sum::<usize>()
            + self.columns.iter().map(Column::size).sum::<usize>()
    }

    /// Removes the rows, and returns the length and the buffers of each array.
    ///
    /// The array of a list is followed by its items, and that of a map by its keys and its items.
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
    /// `text` is a buffer that the rows share.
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

    /// Appends one value to each column, and all other fields to `json`.
    fn push_fields(&mut self, fields: &[Field<'_>], json: &mut String) {
        // If a name is repeated, its last value counts, as for every reader of documents.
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

    /// Gives an entry of `@fieldTypes` to the cell that it describes. Returns the number of its column.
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
            // A null stays in the JSON: only there it differs from a missing field.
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
