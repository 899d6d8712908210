"""The options of imports and exports. Each is declared once, as a field of ImportOptions or ExportOptions.

A declaration contains the name of the option in OrientDB's console, its flag on the command line, and the help. So the
console, the command line and the coordinator all read the same table.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from typing import Any, Final, TypeVar

from quiesce.errors import InvalidOption
from quiesce.unicode import lower_case

_TRUTH = {"true": True, "false": False}


def truth(text: str) -> bool:
    """Read `true` or `false`. Raises ValueError."""
    if lower_case(text) not in _TRUTH:
        raise ValueError(f"`{text}` is neither true nor false")
    return _TRUTH[lower_case(text)]


def names_of(text: str) -> frozenset[str]:
    """Return the names in a list separated by blanks or commas. Raises ValueError if it is empty."""
    names = frozenset(re.split(r"[\s,]+", text.strip())) - {""}
    if not names:
        raise ValueError("it names none")
    return names


def number_in(allowed: range) -> Callable[[str], int]:
    """Return a function that reads a number from a range. It raises ValueError."""

    def read(text: str) -> int:
        if not text.isdecimal() or int(text) not in allowed:
            raise ValueError(f"use a number from {allowed[0]} to {allowed[-1]}")
        return int(text)

    return read


@dataclass(frozen=True, slots=True)
class Option:
    """How users write one field of ImportOptions or ExportOptions."""

    # The name in OrientDB's console, without the dash. Empty: only the command line has the option.
    name: str
    # The flag of the command line, without the dashes.
    flag: str
    # Empty: the command line does not have the flag.
    help: str
    # Converts the text of a value. Raises ValueError.
    read: Callable[[str], Any]
    metavar: str
    # Other fields that change as well, unless the value is false.
    sets: Mapping[str, Any]
    # Only `--help-all` lists the flag.
    rare: bool


_BETWEEN_WORDS: Final = re.compile(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


def option(
    default: Any,
    name: str,
    help: str = "",  # noqa: A002 - as click names it
    *,
    flag: str = "",
    read: Callable[[str], Any] = truth,
    metavar: str = "BOOL",
    sets: Mapping[str, Any] | None = None,
    rare: bool = False,
) -> Any:
    """Declare a field that users can set. By default, the flag is derived from the name: `--preserve-rids`."""
    flag = flag or lower_case(_BETWEEN_WORDS.sub("-", name))
    return field(default=default, metadata={"option": Option(name, flag, help, read, metavar, sets or {}, rare)})


def names_option(default: frozenset[str] | None, name: str, help: str, **more: Any) -> Any:  # noqa: A002
    """Declare a field with a set of names. The flag is repeatable and takes one name."""
    return option(default, name, help, read=names_of, metavar="NAME", **more)


Options = TypeVar("Options")


def declared(kind: type[Any]) -> Iterator[tuple[str, Any, Option]]:
    """Yield the name, the default and the declaration of each field that users can set."""
    for one in fields(kind):
        if "option" in one.metadata:
            yield one.name, one.default, one.metadata["option"]


_WORD: Final = re.compile(r"""\s*-([A-Za-z]+)(?:\s*=\s*("[^"]*"|'[^']*'|[^\s"']+))?(?=\s|$)""")


def parse_options(
    text: str, options: Options, *, presets: Mapping[str, Mapping[str, Any]], idle: Mapping[str, str]
) -> Options:
    """Parse options in the syntax of OrientDB's console, such as `-merge=true -includeClass="A B"`.

    As in OrientDB, names are not case-sensitive, and later options override earlier ones. Unlike in OrientDB, an
    unknown option is an error, and an option without a value means true.

    Args:
        text: the text after the file name.
        options: the options to start from.
        presets: options without a value that set several fields.
        idle: options that have no effect, each with the reason. They are listed in the field `without_effect`.

    Raises:
        InvalidOption: an option is unknown, or its value is invalid.
    """
    known = {lower_case(one.name): (name, one) for name, _, one in declared(type(options)) if one.name}
    changes: dict[str, Any] = {}
    without_effect: list[str] = []
    at = 0
    while text[at:].strip():
        found = _WORD.match(text, at)
        if not found:
            word = text[at:].split(maxsplit=1)[0]
            raise InvalidOption(option=word, detail="it does not have the form `-name=value`")
        at = found.end()
        name, value = found[1], (found[2] or "").strip("\"'")
        lower = lower_case(name)
        if lower in presets:
            changes |= presets[lower]
        elif lower in known:
            field_name, one = known[lower]
            try:
                # Only a list of names needs a value.
                changes[field_name] = one.read("true" if found[2] is None and one.read is not names_of else value)
            except ValueError as error:
                raise InvalidOption(option=found[0].strip(), detail=error) from error
            if changes[field_name]:
                changes |= one.sets
        elif reason := idle.get(lower) or idle.get(f"{lower}={lower_case(value)}"):
            without_effect.append(f"-{name}: {reason}")
        else:
            names = ", ".join(f"-{one.name}" for _, one in known.values())
            raise InvalidOption(option=found[0].strip(), detail=f"use one of {names}")
    return replace(options, **changes, without_effect=tuple(without_effect))  # type: ignore[type-var]


class OnError(StrEnum):
    """How to treat a record that cannot be imported."""

    STOP = "stop"
    SKIP = "skip"


def _on_error(text: str) -> OnError:
    # OrientDB's option -ignoreFailedRecords is true or false.
    return OnError({"true": "skip", "false": "stop"}.get(lower_case(text), lower_case(text)))


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """The options of an import. The defaults import the whole file as a new database. Names are not case-sensitive.

    If a caller of a coordinator must be able to set an option, `ImportSettings` in transfer.proto has it too.
    """

    merge: bool = option(False, "merge", "Add the records to an existing database.")
    # Read and check everything, and report. Write nothing.
    dry_run: bool = option(False, "dryRun", "Write nothing. Check the file, and fail as the import would.")
    on_error: OnError = option(  # noqa: RUF009 - it declares a field
        OnError.STOP, "ignoreFailedRecords", "What to do if a record cannot be imported (default: stop).",
        flag="on-error", read=_on_error, metavar="stop|skip",
    )  # fmt: skip
    # OrientDB wrote such dates in the time zone of its database.
    time_zone: str = option(
        "UTC", "timeZone", "Time zone of dates that the file has as text (default: UTC).", read=str, metavar="NAME"
    )
    # None: all classes.
    include_classes: frozenset[str] | None = names_option(
        None, "includeClass", "Import only records of this class. Repeatable."
    )
    exclude_classes: frozenset[str] = names_option(
        frozenset(), "excludeClass", "Import no records of this class. Repeatable."
    )
    include_clusters: frozenset[str] | None = names_option(
        None, "includeCluster", "Import only this record cluster. Repeatable."
    )
    exclude_clusters: frozenset[str] = names_option(
        frozenset(), "excludeCluster", "Do not import this record cluster. Repeatable."
    )
    include_records: bool = option(True, "includeRecords", "false: import only the definitions.", rare=True)
    include_indexes: bool = option(
        True, "includeIndexDefinitions", "false: import no indexes.", flag="include-indexes", rare=True
    )
    include_manual_indexes: bool = option(True, "includeManualIndexes", "false: import no manual indexes.", rare=True)
    # Keep the positions of the file. False: number the records of each record cluster from 0.
    preserve_rids: bool = option(
        True, "preserveRids", "false: number the records of each record cluster from 0.", rare=True
    )
    # Keep the cluster ids of the file if they are free.
    preserve_cluster_ids: bool = option(
        True, "preserveClusterIDs", "false: give new ids to all record clusters.", flag="preserve-cluster-ids",
        rare=True,
    )  # fmt: skip
    # Change links to records that get new ids.
    migrate_links: bool = option(
        True, "migrateLinks", "false: links keep the ids of the file, even if records get new ones.", rare=True
    )
    # False: store the changed ids in the class `___exportImportRIDMap`.
    delete_rid_mapping: bool = option(
        True, "deleteRIDMapping", "false: list the changed ids in the class `___exportImportRIDMap`.", rare=True
    )
    # First drop the remains of an interrupted import.
    discard_unfinished: bool = option(
        False, "discardUnfinished", "First delete what an interrupted import of this database has left."
    )
    # Replace an existing database that has no records. It stays as it is until the import is complete.
    replace_empty: bool = False
    # Options in OrientDB's syntax that were given but have no effect in Quiesce, each with the reason.
    without_effect: tuple[str, ...] = field(default=(), compare=False)


_WITHOUT_EFFECT: Final = {
    "rebuildindexes": "indexes are always up to date",
    "includeinfo": "the section `info` is always kept",
    "includeclusterdefinitions": "record clusters are created if records or classes need them",
    "includeschema": "the classes of the records are always created",
    "includesecurity": 'users and roles are records; leave them out with -excludeClass="OUser ORole"',
    "uselinefeedforrecords": "any white space is read",
    "backwardcompatmode": "all versions of the format are read",
    "compressionlevel": "gzip of any level is read",
    "compressionbuffer": "gzip of any level is read",
    "format=orientdb": "it is the only format",
}


def parse_import_options(text: str, options: ImportOptions | None = None) -> ImportOptions:
    """Parse the options of OrientDB's `IMPORT DATABASE`, such as `-merge=true -preserveRids=false`.

    Args:
        text: the text after the file name.
        options: the options to start from.

    Raises:
        InvalidOption: an option is unknown, or its value is invalid.
    """
    return parse_options(text, options or ImportOptions(), presets={}, idle=_WITHOUT_EFFECT)


@dataclass(frozen=True, slots=True)
class EngineVersion:
    """A version of OrientDB, with the version numbers that its exports contain."""

    version: str
    release: str
    exporter_version: int
    storage_config_version: int
    # Further record clusters that have a fixed id, because a new database of this version has them.
    fixed_clusters: tuple[tuple[str, int], ...] = ()
    # Index algorithms that this version does not have, each with the one to write in the file.
    algorithms: tuple[tuple[str, str], ...] = ()


# Record clusters that every OrientDB database has, with their ids. The importer cannot change these ids.
OWN_CLUSTERS: Final = {"internal": 0, "index": 1, "manindex": 2, "default": 3}
_BEFORE_POLICIES: Final = (("orole", 4), ("ouser", 5))
_BEFORE_CELL_BTREE: Final = (("CELL_BTREE", "SBTREE"),)

ENGINES: Final = {
    one.version: one
    for one in (
        EngineVersion("2.2", "2.2.37", 12, 18, _BEFORE_POLICIES, _BEFORE_CELL_BTREE),
        EngineVersion("3.0", "3.0.43", 12, 22, _BEFORE_POLICIES, _BEFORE_CELL_BTREE),
        EngineVersion("3.1", "3.1.20", 12, 23),
        EngineVersion("3.2", "3.2.34", 13, 23),
    )
}
DEFAULT_ENGINE: Final = ENGINES["3.2"]


def engine_version(version: str) -> EngineVersion:
    """Return an engine by its version, such as `3.2`. Raises ValueError."""
    if version not in ENGINES:
        raise ValueError(f"use one of {', '.join(ENGINES)}")
    return ENGINES[version]


# OrientDB's default, the fastest level.
DEFAULT_LEVEL: Final = 1
DEFAULT_BUFFER_BYTES: Final = 1 << 20
_LEVELS: Final = range(10)
_BUFFER_BYTES: Final = range(512, (64 << 20) + 1)
_RECORDS: Final = {"records": True}


@dataclass(frozen=True, slots=True)
class ExportOptions:
    """The content and the form of an export. Names are not case-sensitive."""

    # The sections of the file. The command line sets them with `--only` and `--without`.
    info: bool = option(True, "includeInfo")
    clusters: bool = option(True, "includeClusterDefinitions")
    # As in OrientDB, the schema turns on the sections that it needs.
    schema: bool = option(True, "includeSchema", sets={"clusters": True, "info": True})
    records: bool = option(True, "includeRecords")
    indexes: bool = option(True, "includeIndexDefinitions")
    manual_indexes: bool = option(True, "includeManualIndexes")
    # None: all classes. As in OrientDB, an include filter turns on the export of records.
    include_classes: frozenset[str] | None = names_option(
        None, "includeClass", "Export only records of this class. Repeatable.", sets=_RECORDS
    )
    exclude_classes: frozenset[str] = names_option(
        frozenset(), "excludeClass", "Export no records of this class. Repeatable."
    )
    include_clusters: frozenset[str] | None = names_option(
        None, "includeCluster", "Export only this record cluster. Repeatable.", sets=_RECORDS
    )
    exclude_clusters: frozenset[str] = names_option(
        frozenset(), "excludeCluster", "Do not export this record cluster. Repeatable."
    )
    # Users, roles and policies. None: export them if the database has them. False: leave them out. True: also create
    # the role `admin` if the database has no roles.
    security: bool | None = option(
        None, "includeSecurity", "Include users and roles (default: if the database has them).", flag="security"
    )
    # Creates the user `admin` with this password, if `security` is True and the database has no roles.
    admin_password: str | None = field(default=None, repr=False)
    engine: EngineVersion = option(  # noqa: RUF009 - it declares a field
        DEFAULT_ENGINE, "", "Version that will import the file: 2.2, 3.0, 3.1 or 3.2 (default).",
        flag="orientdb-version", read=engine_version, metavar="VERSION",
    )  # fmt: skip
    # Compression level of gzip, 0 to 9.
    level: int = option(
        DEFAULT_LEVEL, "compressionLevel", "Compression level (default: 1, the fastest).",
        flag="level", read=number_in(_LEVELS), metavar="0-9", rare=True,
    )  # fmt: skip
    # The size of the write buffer.
    buffer_bytes: int = option(DEFAULT_BUFFER_BYTES, "compressionBuffer", read=number_in(_BUFFER_BYTES))
    line_feeds: bool = option(
        False, "useLineFeedForRecords", "Write each record on its own line.", flag="line-feeds", rare=True
    )
    # Options in OrientDB's syntax that were given but have no effect in Quiesce, each with the reason.
    without_effect: tuple[str, ...] = field(default=(), compare=False)

    def __post_init__(self) -> None:
        """Convert names to lower case."""
        for name in ("include_classes", "exclude_classes", "include_clusters", "exclude_clusters"):
            names = getattr(self, name)
            if names is not None:
                object.__setattr__(self, name, frozenset(map(lower_case, names)))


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
        idle={"preserverids": "an export always keeps the record ids"},
    )
