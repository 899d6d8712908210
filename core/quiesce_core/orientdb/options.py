"""Import and export options. Each option is declared once, as a field of ImportOptions or ExportOptions.

A declaration contains the option's name in OrientDB's console, its command-line flag and its help text, so that the
console, the command line and the coordinator all share one definition.
"""

import re
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from typing import Any, Final

from quiesce.errors import InvalidOption
from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce_core.schema.class_filter import ClassFilter, ExactNames

_BOOLEANS = {"true": True, "false": False}


def parse_bool(text: str) -> bool:
    """Parse `true` or `false`, ignoring case. Raises ValueError."""
    if to_lower_case(text) not in _BOOLEANS:
        raise ValueError(f"`{text}` is neither true nor false")
    return _BOOLEANS[to_lower_case(text)]


def parse_name_list(text: str) -> ExactNames:
    """Parse OrientDB's list of names, separated by spaces or commas. Raises ValueError if the list is empty."""
    names = frozenset(re.split(r"[\s,]+", text.strip())) - {""}
    if not names:
        raise ValueError("specify at least one name")
    return ExactNames(names)


def build_range_parser(allowed: range) -> Callable[[str], int]:
    """Return a parser for the integers in `allowed`. The parser raises ValueError for anything else."""

    def parse_number(text: str) -> int:
        if not text.isdecimal() or int(text) not in allowed:
            raise ValueError(f"use a number from {allowed[0]} to {allowed[-1]}")
        return int(text)

    return parse_number


@dataclass(frozen=True, slots=True)
class OptionSpec:
    """How users specify one field of ImportOptions or ExportOptions."""

    # The name in OrientDB's console, without the dash. Empty if the option exists only on the command line.
    name: str
    # The command-line flag, without the dashes.
    flag: str
    # Empty if the option is not available on the command line.
    help: str
    # Parses the option's value. Raises ValueError.
    parse: Callable[[str], Any]
    metavar: str
    # Other fields that this option also sets, unless its value is false.
    implies: Mapping[str, Any]
    # Only `--help-all` lists the flag.
    advanced: bool


_BETWEEN_WORDS: Final = re.compile(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


def declare_option(
    default: Any,
    name: str,
    help: str = "",  # noqa: A002 - the name that click uses
    *,
    flag: str = "",
    parse: Callable[[str], Any] = parse_bool,
    metavar: str = "BOOL",
    implies: Mapping[str, Any] | None = None,
    advanced: bool = False,
) -> Any:
    """Declare a dataclass field that users can set. See `OptionSpec` for the arguments.

    By default, the flag is derived from the name: `preserveRids` becomes `--preserve-rids`.
    """
    spec = OptionSpec(
        name=name,
        flag=flag or to_lower_case(_BETWEEN_WORDS.sub("-", name)),
        help=help,
        parse=parse,
        metavar=metavar,
        implies=implies or {},
        advanced=advanced,
    )
    return field(default=default, metadata={"option": spec})


def declare_name_list_option(default: frozenset[str] | None, name: str, help: str, **kwargs: Any) -> Any:  # noqa: A002
    """Declare a field with a set of names. The flag is repeatable and takes one name."""
    return declare_option(default, name, help, parse=parse_name_list, metavar="NAME", **kwargs)


def list_declared_options(options_class: type[Any]) -> Iterator[tuple[str, Any, OptionSpec]]:
    """Yield the name, the default and the declaration of each field that users can set."""
    for option_field in fields(options_class):
        if "option" in option_field.metadata:
            yield option_field.name, option_field.default, option_field.metadata["option"]


_OPTION_TOKEN: Final = re.compile(r"""\s*-([A-Za-z]+)(?:\s*=\s*("[^"]*"|'[^']*'|[^\s"']+))?(?=\s|$)""")


def parse_options[OptionsT](
    text: str, options: OptionsT, *, presets: Mapping[str, Mapping[str, Any]], ineffective: Mapping[str, str]
) -> OptionsT:
    """Parse options in the syntax of OrientDB's console, such as `-merge=true -includeClass="A B"`.

    As in OrientDB, names are not case-sensitive, and later options override earlier ones. Unlike in OrientDB, an
    unknown option is an error, and an option without a value means true.

    Args:
        text: the text after the file name.
        options: the options to start from.
        presets: shortcuts such as `-excludeAll`, by lower-case name, with the field values that each one sets.
        ineffective: options that are accepted but ignored, by lower-case `name` or `name=value`, with the reason.
            Any that occur in `text` are listed in the result's `without_effect`.

    Raises:
        InvalidOption: an option is unknown, or its value is invalid.
    """
    specs_by_name = {
        to_lower_case(spec.name): (name, spec) for name, _, spec in list_declared_options(type(options)) if spec.name
    }
    changes: dict[str, Any] = {}
    without_effect: list[str] = []
    offset = 0
    while text[offset:].strip():
        match = _OPTION_TOKEN.match(text, offset)
        if not match:
            word = text[offset:].split(maxsplit=1)[0]
            raise InvalidOption(option=word, detail="expected the form `-name=value`")
        offset = match.end()
        option_text = match[0].strip()
        name, quoted_value = match.groups()
        value = (quoted_value or "").strip("\"'")
        lower_name = to_lower_case(name)

        if lower_name in presets:
            changes |= presets[lower_name]
        elif lower_name in specs_by_name:
            field_name, spec = specs_by_name[lower_name]
            # A missing value means true, except for a list of names.
            if quoted_value is None and spec.parse is not parse_name_list:
                value = "true"
            try:
                changes[field_name] = spec.parse(value)
            except ValueError as error:
                raise InvalidOption(option=option_text, detail=error) from error
            if changes[field_name]:
                changes |= spec.implies
        elif reason := ineffective.get(lower_name) or ineffective.get(f"{lower_name}={to_lower_case(value)}"):
            without_effect.append(f"-{name}: {reason}")
        else:
            names = ", ".join(f"-{spec.name}" for _, spec in specs_by_name.values())
            raise InvalidOption(option=option_text, detail=f"use one of {names}")
    return replace(options, **changes, without_effect=tuple(without_effect))  # type: ignore[type-var]


class OnError(StrEnum):
    """How to treat a record that cannot be imported."""

    STOP = "stop"
    SKIP = "skip"


def _parse_on_error(text: str) -> OnError:
    # OrientDB's option -ignoreFailedRecords is true or false.
    return OnError({"true": "skip", "false": "stop"}.get(to_lower_case(text), to_lower_case(text)))


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """The options of an import. The defaults import the whole file as a new database. Names are not case-sensitive.

    An option that can be set through a coordinator must also be added to `ImportSettings` in orientdb_files.proto.
    """

    merge: bool = declare_option(False, "merge", "Add the records to an existing database.")
    dry_run: bool = declare_option(False, "dryRun", "Check the file for errors without importing it.")
    on_error: OnError = declare_option(  # noqa: RUF009 - it declares a field
        OnError.STOP,
        "ignoreFailedRecords",
        "What to do if a record cannot be imported (default: stop).",
        flag="on-error",
        parse=_parse_on_error,
        metavar="stop|skip",
    )
    # OrientDB's DATEs and date strings depend on its database's time zone, which the file does not record.
    time_zone: str | None = declare_option(
        None,
        "timeZone",
        "Time zone of the OrientDB database. Required if its DATE values are not midnight in UTC.",
        parse=str,
        metavar="NAME",
    )
    # None: all classes.
    include_classes: frozenset[str] | None = declare_name_list_option(
        None, "includeClass", "Import only records of this class and its subclasses. Can be repeated."
    )
    exclude_classes: frozenset[str] = declare_name_list_option(
        frozenset(), "excludeClass", "Skip the records of this class and its subclasses. Can be repeated."
    )
    include_clusters: frozenset[str] | None = declare_name_list_option(
        None, "includeCluster", "Import only this record cluster. Can be repeated."
    )
    exclude_clusters: frozenset[str] = declare_name_list_option(
        frozenset(), "excludeCluster", "Do not import this record cluster. Can be repeated."
    )
    include_records: bool = declare_option(
        True, "includeRecords", "Set to false to import only the schema, without records.", advanced=True
    )
    include_indexes: bool = declare_option(
        True, "includeIndexDefinitions", "Set to false to skip indexes.", flag="include-indexes", advanced=True
    )
    include_manual_indexes: bool = declare_option(
        True, "includeManualIndexes", "Set to false to skip manual indexes.", advanced=True
    )
    preserve_rids: bool = declare_option(
        True, "preserveRids", "Set to false to renumber the records in each record cluster from 0.", advanced=True
    )
    # Keep the file's record cluster ids where they are free.
    preserve_cluster_ids: bool = declare_option(
        True,
        "preserveClusterIDs",
        "Set to false to assign new record cluster ids.",
        flag="preserve-cluster-ids",
        advanced=True,
    )
    migrate_links: bool = declare_option(
        True, "migrateLinks", "Set to false to leave links unchanged when records get new ids.", advanced=True
    )
    delete_rid_mapping: bool = declare_option(
        True,
        "deleteRIDMapping",
        "Set to false to save old and new ids in class `___exportImportRIDMap`.",
        advanced=True,
    )
    discard_unfinished: bool = declare_option(
        False, "discardUnfinished", "First delete any data left by an interrupted import of this database."
    )
    allow_restricted: bool = declare_option(
        False, "allowRestricted", "Import ORestricted records, although every user of the database can access them."
    )
    allow_unknown_version: bool = declare_option(
        False, "allowUnknownVersion", "Import the file even if Quiesce does not know its format version.", advanced=True
    )
    # Replace an existing database that has no records. It is left untouched until the import is complete.
    replace_empty: bool = False
    # Options in OrientDB's syntax that were given but have no effect in Quiesce, each with the reason.
    without_effect: tuple[str, ...] = field(default=(), compare=False)

    @property
    def needs_cluster(self) -> bool:
        """Whether the cluster must be reachable. Without it, a dry run into a new database still checks the file."""
        return self.merge or not self.dry_run


_WITHOUT_EFFECT: Final = {
    "rebuildindexes": "indexes are always up to date",
    "includeinfo": "the `info` section is always kept",
    "includeclusterdefinitions": "record clusters are created if records or classes need them",
    "includeschema": "the records' classes are always created",
    "includesecurity": 'users and roles are imported; skip them with -excludeClass="OUser ORole OSecurityPolicy"',
    "uselinefeedforrecords": "any whitespace between records is accepted",
    "backwardcompatmode": "the format version is detected automatically",
    "compressionlevel": "compression is detected automatically",
    "compressionbuffer": "compression is detected automatically",
    "format=orientdb": "this is the only supported format",
}


def parse_import_options(text: str, options: ImportOptions | None = None) -> ImportOptions:
    """Parse the options of OrientDB's `IMPORT DATABASE`, such as `-merge=true -preserveRids=false`.

    Args:
        text: the text after the file name.
        options: the options to start from.

    Raises:
        InvalidOption: an option is unknown, or its value is invalid.
    """
    return parse_options(text, options or ImportOptions(), presets={}, ineffective=_WITHOUT_EFFECT)


@dataclass(frozen=True, slots=True)
class EngineVersion:
    """A version of OrientDB, with the version numbers that its exports contain."""

    version: str
    release: str
    exporter_version: int
    storage_config_version: int
    # (name, id) of the record clusters that every new database of this version has, besides BUILTIN_CLUSTER_IDS.
    fixed_clusters: tuple[tuple[str, int], ...] = ()
    # (algorithm, replacement) for each index algorithm that this version does not support.
    algorithms: tuple[tuple[str, str], ...] = ()


# Record clusters that every OrientDB database has, with their ids. The importer cannot change these ids.
BUILTIN_CLUSTER_IDS: Final = {"internal": 0, "index": 1, "manindex": 2, "default": 3}
_BEFORE_POLICIES: Final = (("orole", 4), ("ouser", 5))
_BEFORE_CELL_BTREE: Final = (("CELL_BTREE", "SBTREE"),)

ENGINES: Final = {
    engine.version: engine
    for engine in (
        EngineVersion("2.2", "2.2.37", 12, 18, _BEFORE_POLICIES, _BEFORE_CELL_BTREE),
        EngineVersion("3.0", "3.0.43", 12, 22, _BEFORE_POLICIES, _BEFORE_CELL_BTREE),
        EngineVersion("3.1", "3.1.20", 12, 23),
        EngineVersion("3.2", "3.2.34", 13, 23),
    )
}
DEFAULT_ENGINE: Final = ENGINES["3.2"]


def parse_engine_version(version: str) -> EngineVersion:
    """Return an engine by its version, such as `3.2`. Raises ValueError."""
    if version not in ENGINES:
        raise ValueError(f"use one of {', '.join(ENGINES)}")
    return ENGINES[version]


# OrientDB's default, the fastest level.
DEFAULT_LEVEL: Final = 1
DEFAULT_BUFFER_BYTES: Final = 1 << 20
_LEVELS: Final = range(10)
_BUFFER_BYTES: Final = range(512, (64 << 20) + 1)
_IMPLIES_RECORDS: Final = {"records": True}


@dataclass(frozen=True, slots=True)
class ExportOptions:
    """The content and format of an export. Class and record cluster names are case-insensitive."""

    # The sections of the file. The command line sets them with `--only` and `--without`.
    info: bool = declare_option(True, "includeInfo")
    clusters: bool = declare_option(True, "includeClusterDefinitions")
    # As in OrientDB, the schema turns on the sections that it needs.
    schema: bool = declare_option(True, "includeSchema", implies={"clusters": True, "info": True})
    records: bool = declare_option(True, "includeRecords")
    indexes: bool = declare_option(True, "includeIndexDefinitions")
    manual_indexes: bool = declare_option(True, "includeManualIndexes")
    # None: all classes. As in OrientDB, an include filter turns on the export of records.
    include_classes: frozenset[str] | None = declare_name_list_option(
        None,
        "includeClass",
        "Export only records of this class and its subclasses. Can be repeated.",
        implies=_IMPLIES_RECORDS,
    )
    exclude_classes: frozenset[str] = declare_name_list_option(
        frozenset(), "excludeClass", "Skip the records of this class and its subclasses. Can be repeated."
    )
    include_clusters: frozenset[str] | None = declare_name_list_option(
        None, "includeCluster", "Export only this record cluster. Can be repeated.", implies=_IMPLIES_RECORDS
    )
    exclude_clusters: frozenset[str] = declare_name_list_option(
        frozenset(), "excludeCluster", "Do not export this record cluster. Can be repeated."
    )
    # Users, roles and policies. None: export them if the database has them. False: leave them out. True: also create
    # the role `admin` if the database has no roles.
    security: bool | None = declare_option(
        None, "includeSecurity", "Include users and roles (included by default, if there are any).", flag="security"
    )
    # Creates the user `admin` with this password, if `security` is True and the database has no roles.
    admin_password: str | None = field(default=None, repr=False)
    engine: EngineVersion = declare_option(  # noqa: RUF009 - it declares a field
        DEFAULT_ENGINE,
        "",
        "Target OrientDB version: 2.2, 3.0, 3.1 or 3.2 (default).",
        flag="orientdb-version",
        parse=parse_engine_version,
        metavar="VERSION",
    )
    level: int = declare_option(
        DEFAULT_LEVEL,
        "compressionLevel",
        "Compression level (default: 1, the fastest).",
        flag="level",
        parse=build_range_parser(_LEVELS),
        metavar="0-9",
        advanced=True,
    )
    # The size of the write buffer.
    buffer_bytes: int = declare_option(
        DEFAULT_BUFFER_BYTES, "compressionBuffer", parse=build_range_parser(_BUFFER_BYTES)
    )
    line_feeds: bool = declare_option(
        False, "useLineFeedForRecords", "Write each record on its own line.", flag="line-feeds", advanced=True
    )
    # Options in OrientDB's syntax that were given but have no effect in Quiesce, each with the reason.
    without_effect: tuple[str, ...] = field(default=(), compare=False)

    def __post_init__(self) -> None:
        """Convert names to lower case."""
        for name in ("include_classes", "exclude_classes", "include_clusters", "exclude_clusters"):
            names = getattr(self, name)
            if names is not None:
                object.__setattr__(self, name, type(names)(map(to_lower_case, names)))


SECTIONS: Final = ("info", "clusters", "schema", "records", "indexes", "manual_indexes")


def parse_export_options(text: str, options: ExportOptions | None = None) -> ExportOptions:
    """Parse the options of OrientDB's `EXPORT DATABASE`, such as `-excludeAll -includeSchema=true`.

    Args:
        text: the text after the file name.
        options: the options to start from.

    Raises:
        InvalidOption: an option is unknown, or its value is invalid.
    """
    return parse_options(
        text,
        options or ExportOptions(),
        presets={"excludeall": dict.fromkeys(SECTIONS, False)},
        ineffective={"preserverids": "an export always keeps the record ids"},
    )


def build_class_filter(options: ExportOptions | ImportOptions) -> ClassFilter:
    """Return the selection of classes that the options of an export or an import describe."""
    return ClassFilter(options.include_classes, options.exclude_classes)


def is_cluster_selected(
    cluster_id: int, schema: Schema, classes: Container[str], options: ExportOptions | ImportOptions
) -> bool:
    """Return whether the filters select a record cluster, and its class is one of `classes` (in lower case)."""
    if not _passes_filters(schema.clusters[cluster_id].name, options.include_clusters, options.exclude_clusters):
        return False
    owner = schema.owners.get(cluster_id)
    if owner is None:
        return options.include_classes is None
    return to_lower_case(owner.name) in classes


def _passes_filters(name: str, included: frozenset[str] | None, excluded: frozenset[str]) -> bool:
    name = to_lower_case(name)
    return (included is None or name in map(to_lower_case, included)) and name not in map(to_lower_case, excluded)
