"""The commands that OrientDB's console adds to SQL, with the addresses of databases.

An address is `remote:HOST/NAME USER PASSWORD`, `plocal:/PATH/NAME`, or `NAME`. No part of an address is ignored
silently. Each part is used, or refused, or reported as having no effect.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TypeAlias

from quiesce.errors import InvalidStatement, StatementNotSupported
from quiesce.records import RID
from quiesce.sql.syntax import ClassTarget, ClusterTarget

# The default port of the first node.
NODE_PORT = 7101
_WORD = re.compile(r"\"[^\"]*\"|'[^']*'|`[^`]*`|\S+")
_URL = re.compile(r"([A-Za-z]+):(.*)", re.DOTALL)
_LOCAL_SCHEMES = frozenset(("plocal", "memory", "local", "embedded", "disk"))
_DATABASE_TYPES = frozenset(("graph", "document", "object"))
_CREDENTIALS = "user name and password (the shell's `quiesce users login` logs in)"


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
        InvalidStatement: a word is unexpected.
        StatementNotSupported: an argument is not supported, and the command would do something else without it.
    """
    words = [_strip_quotes(word) for word in _WORD.findall(arguments)]
    # `CONNECT ENV remote:HOST` connects to a server without opening a database.
    server_only = command == "CONNECT" and len(words) > 1 and words[0].upper() == "ENV"
    url, *rest = words[1:] if server_only else words
    name, cluster, ignored_parts = _parse_database_url(command, url, server_only=server_only)
    if rest[:1] and rest[0].upper() == "IF":
        raise StatementNotSupported(what=f"{command} … {' '.join(rest).upper()}", instead="")
    for word in rest:
        if word.startswith("-"):
            raise StatementNotSupported(what=f"{command} with {word.partition('=')[0]}", instead="")
        if word.upper().startswith("USERS"):
            raise StatementNotSupported(
                what=f"{command} … USERS", instead=": the shell's `quiesce users` creates users"
            )
    return DatabaseAddress(name, cluster, (*ignored_parts, *_describe_ignored_arguments(command, rest)))


def _parse_database_url(command: str, url: str, *, server_only: bool) -> tuple[str, str, list[str]]:
    """Return the name of the database, its cluster, and the parts of the URL that have no effect."""
    match = _URL.fullmatch(url)
    if match is None and not server_only:
        return url, "", []
    scheme, location = (match[1].lower(), match[2]) if match else ("", url)
    if scheme in _LOCAL_SCHEMES and not server_only:
        if command != "CREATE DATABASE":
            # The last part of the path could be the name of another database in the cluster.
            raise StatementNotSupported(
                what=f"{command} {scheme}:",
                instead=": databases are in a cluster, not in a local directory. Use a NAME or remote:HOST/NAME",
            )
        path, _, name = location.rstrip("/").rpartition("/")
        ignored_part = f"{scheme}:{path}" if path else f"{scheme}:"
        return name, "", [f"`{ignored_part}` (the cluster stores its databases on the disks of its nodes)"]
    hosts, _, name = location.removeprefix("//").partition("/")
    name = name.rstrip("/")
    if scheme != "remote" or not hosts or bool(name) is server_only or re.search(r"[/?]", name):
        expected = "remote:HOST" if server_only else "NAME or remote:HOST/NAME"
        raise InvalidStatement(line=1, column=1, found=url, expected=expected)
    return name, ",".join(map(_add_default_port, re.split("[;,]", hosts))), []


def _add_default_port(host: str) -> str:
    return host if re.search(r"[^:\]]:\d*\Z|\]:\d*\Z", host) else f"{host}:{NODE_PORT}"


def _describe_ignored_arguments(command: str, words: list[str]) -> list[str]:
    """Return the words after the URL without effect: user, password, and the storage and type of a new database."""
    ignored_parts = []
    if words and not (command == "CREATE DATABASE" and words[0].lower() in _LOCAL_SCHEMES):
        ignored_parts = [_CREDENTIALS]
        words = words[2:]
    if command == "CREATE DATABASE":
        for allowed_words, text in ((_LOCAL_SCHEMES, "storage type"), (_DATABASE_TYPES, "database type")):
            if words and words[0].lower() in allowed_words:
                ignored_parts.append(f"{text} `{words.pop(0)}`")
    if words:
        raise InvalidStatement(line=1, column=1, found=words[0], expected="the end")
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


ConsoleStatement: TypeAlias = (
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
