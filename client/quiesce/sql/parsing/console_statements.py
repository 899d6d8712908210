"""Syntax nodes for the commands that OrientDB's console adds to SQL, and the parser for database addresses.

An address is `remote:HOST/NAME USER PASSWORD`, `plocal:/PATH/NAME`, or `NAME`. No part of an address is silently
ignored: each part is either used, rejected, or reported to the user as having no effect.
"""

import re
from dataclasses import dataclass

from quiesce.errors import StatementNotSupported
from quiesce.records import RID
from quiesce.sql.parsing.clause_error import ClauseError
from quiesce.sql.syntax import ClassTarget, ClusterTarget

# The default port of the first node.
NODE_PORT = 7101
_WORD = re.compile(r"\"[^\"]*\"|'[^']*'|`[^`]*`|\S+")
_URL = re.compile(r"([A-Za-z]+):(.*)", re.DOTALL)
_LOCAL_SCHEMES = frozenset(("plocal", "memory", "local", "embedded", "disk"))
_DATABASE_TYPES = frozenset(("graph", "document", "object"))
_CREDENTIALS = "user name and password (to log in, run `quiesce users login` in your shell)"


@dataclass(frozen=True, slots=True)
class DatabaseAddress:
    """A database, its cluster, and the parts of the address that have no effect.

    `cluster` is `host:port,…`. An empty value means the cluster that the console is connected to.
    """

    name: str
    cluster: str = ""
    ignored_parts: tuple[str, ...] = ()


def parse_database_address(command: str, arguments: str) -> DatabaseAddress:
    """Parse the arguments of CONNECT, CREATE DATABASE or DROP DATABASE.

    Raises:
        ClauseError: a word is unexpected.
        StatementNotSupported: an argument is not supported, and ignoring it would change what the command does.
    """
    words = [_strip_quotes(word) for word in _WORD.findall(arguments)]
    # `CONNECT ENV remote:HOST` connects to a server without opening a database.
    server_only = command == "CONNECT" and len(words) > 1 and words[0].upper() == "ENV"
    url, *rest = words[1:] if server_only else words
    address = _parse_database_url(command, url, server_only=server_only)

    if rest and rest[0].upper() == "IF":
        raise StatementNotSupported(what=f"{command} … {' '.join(rest).upper()}", instead="")
    for word in rest:
        if word.startswith("-"):
            raise StatementNotSupported(what=f"{command} with {word.partition('=')[0]}", instead="")
        if word.upper().startswith("USERS"):
            raise StatementNotSupported(
                what=f"{command} … USERS", instead=": create users with `quiesce users` in your shell"
            )

    ignored_parts = (*address.ignored_parts, *_describe_ignored_arguments(command, rest))
    return DatabaseAddress(address.name, address.cluster, ignored_parts)


def _parse_database_url(command: str, url: str, *, server_only: bool) -> DatabaseAddress:
    """Parse `NAME`, `remote:HOST/NAME`, or a local URL such as `plocal:/PATH/NAME`.

    Only CREATE DATABASE accepts a local URL, and it ignores the path. With `server_only`, the URL must be
    `remote:HOST`, without a database name.
    """
    match = _URL.fullmatch(url)
    if match is None and not server_only:
        return DatabaseAddress(url)
    scheme = match[1].lower() if match else ""
    location = match[2] if match else url

    if scheme in _LOCAL_SCHEMES and not server_only:
        if command != "CREATE DATABASE":
            # Ignoring the path is unsafe here, because an unrelated database in the cluster could have the same name.
            raise StatementNotSupported(
                what=f"{command} {scheme}:",
                instead=": databases are stored in the cluster, not in a local directory. Use NAME or remote:HOST/NAME",
            )
        path, _, name = location.rstrip("/").rpartition("/")
        ignored_part = f"{scheme}:{path}" if path else f"{scheme}:"
        description = f"`{ignored_part}` (databases are stored on the cluster's nodes)"
        return DatabaseAddress(name, ignored_parts=(description,))

    hosts, _, name = location.removeprefix("//").partition("/")
    name = name.rstrip("/")
    is_name_valid = not name if server_only else bool(re.fullmatch(r"[^/?]+", name))
    if scheme != "remote" or not hosts or not is_name_valid:
        expected = "remote:HOST" if server_only else "NAME or remote:HOST/NAME"
        raise ClauseError(found=url, expected=expected)
    addresses = map(_add_default_port, re.split("[;,]", hosts))
    return DatabaseAddress(name, cluster=",".join(addresses))


def _add_default_port(host: str) -> str:
    return host if re.search(r"[^:\]]:\d*\Z|\]:\d*\Z", host) else f"{host}:{NODE_PORT}"


def _describe_ignored_arguments(command: str, words: list[str]) -> list[str]:
    """Describe the ignored arguments after the URL: the credentials, and a new database's storage type and type."""
    ignored_parts = []
    if words and not (command == "CREATE DATABASE" and words[0].lower() in _LOCAL_SCHEMES):
        ignored_parts = [_CREDENTIALS]
        words = words[2:]
    if command == "CREATE DATABASE":
        for allowed_words, text in ((_LOCAL_SCHEMES, "storage type"), (_DATABASE_TYPES, "database type")):
            if words and words[0].lower() in allowed_words:
                ignored_parts.append(f"{text} `{words.pop(0)}`")
    if words:
        raise ClauseError(found=words[0], expected="the end of the statement")
    return ignored_parts


def _strip_quotes(word: str) -> str:
    return word[1:-1] if len(word) > 1 and word[0] == word[-1] and word[0] in "\"'`" else word


@dataclass(frozen=True, slots=True)
class Connect:
    """CONNECT or USE: open a database, or connect to a cluster if no database is named."""

    database: DatabaseAddress


@dataclass(frozen=True, slots=True)
class Disconnect:
    """DISCONNECT: close the database."""


@dataclass(frozen=True, slots=True)
class CreateDatabase:
    """CREATE DATABASE."""

    database: DatabaseAddress


@dataclass(frozen=True, slots=True)
class DropDatabase:
    """DROP DATABASE. Without a name, it drops the open database."""

    database: DatabaseAddress | None = None


@dataclass(frozen=True, slots=True)
class ListStatement:
    """LIST DATABASES, CLASSES, CLUSTERS, INDEXES or PROPERTIES (the settings of the console)."""

    subject: str


@dataclass(frozen=True, slots=True)
class ShowInfo:
    """INFO about the database, or about one CLASS, PROPERTY (`class.property`), CLUSTER or INDEX."""

    subject: str = ""
    name: str = ""


@dataclass(frozen=True, slots=True)
class Browse:
    """BROWSE CLASS or CLUSTER."""

    target: ClassTarget | ClusterTarget
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class LoadRecord:
    """LOAD RECORD."""

    rid: RID


@dataclass(frozen=True, slots=True)
class DisplayRecord:
    """DISPLAY RECORD: show one row of the last result. The first row is 0."""

    number: int


@dataclass(frozen=True, slots=True)
class UtilityStatement:
    """EXPORT, IMPORT, BACKUP, RESTORE or CHECK DATABASE, and EXPORT SCHEMA or RECORD.

    Each command parses its arguments.
    """

    verb: str
    subject: str
    arguments: str = ""


@dataclass(frozen=True, slots=True)
class SetSetting:
    """SET name value."""

    name: str
    value: str


@dataclass(frozen=True, slots=True)
class ShowSetting:
    """GET name."""

    name: str


@dataclass(frozen=True, slots=True)
class Help:
    """HELP, or HELP for one command."""

    topic: str = ""


@dataclass(frozen=True, slots=True)
class Exit:
    """EXIT or QUIT."""


# Not a `type` alias, because `isinstance` rejects those.
ConsoleStatement = (
    Connect
    | Disconnect
    | CreateDatabase
    | DropDatabase
    | ListStatement
    | ShowInfo
    | Browse
    | LoadRecord
    | DisplayRecord
    | UtilityStatement
    | SetSetting
    | ShowSetting
    | Help
    | Exit
)
