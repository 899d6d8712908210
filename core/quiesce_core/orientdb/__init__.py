"""Reads, imports, writes and compares files in OrientDB's JSON export format.

Start with `import_database` in imports/importer.py and `export_database` in exporter.py. The names below are the
package's public interface. An import always validates the whole file before it writes to a database that clients can
see.
"""

from quiesce_core.orientdb.compare import Differences, compare_exports
from quiesce_core.orientdb.export_file import build_export_path
from quiesce_core.orientdb.exporter import ExportProgress, ExportReport, export_database
from quiesce_core.orientdb.imports.check import KeyConflict
from quiesce_core.orientdb.imports.importer import import_database
from quiesce_core.orientdb.imports.report import ImportProgress, ImportReport
from quiesce_core.orientdb.options import (
    ExportOptions,
    ImportOptions,
    OnError,
    parse_export_options,
    parse_import_options,
)
from quiesce_core.orientdb.reader import ExportReader, ExportSection
from quiesce_core.orientdb.record_text import ExportedRecord
from quiesce_core.orientdb.survey import ExportSurvey, SkippedRecord, survey_export

__all__ = [
    "Differences",
    "ExportOptions",
    "ExportProgress",
    "ExportReader",
    "ExportReport",
    "ExportSection",
    "ExportSurvey",
    "ExportedRecord",
    "ImportOptions",
    "ImportProgress",
    "ImportReport",
    "KeyConflict",
    "OnError",
    "SkippedRecord",
    "build_export_path",
    "compare_exports",
    "export_database",
    "import_database",
    "parse_export_options",
    "parse_import_options",
    "survey_export",
]
