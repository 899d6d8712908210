"""The interactive prompt, with history, completion, and statements that span several lines."""

import os
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import click
from lark.exceptions import UnexpectedInput
from prompt_toolkit import PromptSession
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document
from prompt_toolkit.filters import Condition
from prompt_toolkit.history import FileHistory, History, InMemoryHistory
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent

from quiesce.caching import cache_once
from quiesce.errors import QuiesceError
from quiesce.sql.parsing.parser import is_incomplete_statement, parse_script, split_script
from quiesce.sql.parsing.tables import get_parser
from quiesce_cli.terminal.console.interpreter import Interpreter
from quiesce_cli.terminal.console.session import ConsoleSession
from quiesce_cli.terminal.output import Output


def run_prompt(session: ConsoleSession, output: Output) -> None:
    """Read and execute statements until EXIT or the end of the input.

    An error is printed and does not exit the console. Ctrl-C interrupts the running statement, or clears the input.
    """
    interpreter = Interpreter(session, output)
    names = _SchemaNames(session)
    prompt: PromptSession[str] = PromptSession(
        history=open_history(),
        completer=StatementCompleter(names),
        complete_while_typing=False,
        multiline=True,
        key_bindings=_build_key_bindings(),
    )
    output.print_message("Type HELP for a list of commands, or EXIT to quit.")
    while True:
        names.refresh()
        location = session.location
        if session.database is not None:
            location += f" db={session.database}"
        if session.in_transaction:
            location += " transaction"

        try:
            text = prompt.prompt(f"quiesce {{{location}}}> ", prompt_continuation=_format_continuation_prompt)
        except KeyboardInterrupt:
            continue
        except EOFError:
            text = "EXIT"
        if not _execute_input(text, interpreter, output):
            return


def _format_continuation_prompt(width: int, _line: int, _wrapped: int) -> str:
    return "> ".rjust(width)


def _execute_input(text: str, interpreter: Interpreter, output: Output) -> bool:
    """Execute the input. Return False after EXIT."""
    try:
        return all(map(interpreter.run, parse_script(text)))
    except QuiesceError as error:
        output.print_error(error)
    except KeyboardInterrupt as interrupt:
        output.print_message("Interrupted.")
        output.print_interrupt_notes(interrupt)
    except click.Abort:
        # The user did not confirm the statement.
        pass
    return True


_WORD = re.compile(r"[\w.$`@:]*\Z")
_NAME_TERMINALS = frozenset(("NAME", "CLASS_REF", "CLUSTER_REF", "INDEX_REF"))
# Completions for the grammar terminals whose name is not itself the keyword.
_KEYWORDS_BY_TERMINAL = {
    "WORD_COMPARATOR": [
        "LIKE", "CONTAINS", "CONTAINSKEY", "CONTAINSVALUE", "CONTAINSALL", "CONTAINSANY", "MATCHES", "INSTANCEOF",
    ],
    "LISTED": ["DATABASES", "CLASSES", "CLUSTERS", "INDEXES", "PROPERTIES"],
    "ASCENDING": ["ASC"],
    "DESCENDING": ["DESC"],
    "BY_KEY": ["KEY"],
    "BY_VALUE": ["VALUE"],
    "ATTRIBUTE": ["@rid", "@class", "@version"],
}  # fmt: skip


@cache_once()
def _find_keyword_terminals() -> frozenset[str]:
    """Return the grammar terminals that are named after the keyword they match."""
    return frozenset(
        terminal.name for terminal in get_parser().terminals if str(terminal.pattern.value).upper() == terminal.name
    )


def find_next_keywords(text: str) -> tuple[list[str], bool]:
    """Return the keywords that can follow the partial statement `text`, and whether an identifier can follow."""
    interactive = get_parser().parse_interactive(text)
    try:
        for _ in interactive.iter_parse():
            pass
    except UnexpectedInput:
        return [], False
    allowed: set[str] = interactive.accepts()  # type: ignore[no-untyped-call]
    keywords: list[str] = []
    for terminal in sorted(allowed):
        if terminal in _KEYWORDS_BY_TERMINAL:
            keywords += _KEYWORDS_BY_TERMINAL[terminal]
        elif terminal in _find_keyword_terminals():
            keywords.append(terminal)
    return keywords, not _NAME_TERMINALS.isdisjoint(allowed)


class StatementCompleter(Completer):
    """Completes keywords, and names in the open database."""

    def __init__(self, names: Callable[[], Iterable[str]]) -> None:
        self._names = names

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterator[Completion]:  # noqa: ARG002
        """Yield the completions at the cursor."""
        before = document.text_before_cursor
        pieces = [piece.text for piece in split_script(before)]
        statement = pieces[-1] if pieces and not before.rstrip().endswith(";") else ""
        matched = _WORD.search(statement if not before[-1:].isspace() else "")
        prefix = matched[0] if matched else ""

        choices, name_allowed = find_next_keywords(statement[: len(statement) - len(prefix)])
        if name_allowed:
            choices += sorted(set(self._names()))
        for choice in choices:
            if choice.lower().startswith(prefix.lower()):
                yield Completion(choice, start_position=-len(prefix))


def get_history_path() -> Path:
    """Return the path of the history file."""
    state = os.environ.get("XDG_STATE_HOME") or str(Path.home() / ".local" / "state")
    return Path(state) / "quiesce" / "console_history"


# OrientDB's users type a name and a password after the address.
_WITH_CREDENTIALS = re.compile(r"\b(CONNECT|(CREATE|DROP)\s+DATABASE)\s+[^\s;]+\s+[^\s;]", re.IGNORECASE)


class _HistoryWithoutPasswords(FileHistory):
    def store_string(self, string: str) -> None:
        if not _WITH_CREDENTIALS.search(string):
            super().store_string(string)


def open_history() -> History:
    """Return the history of earlier sessions. If the file cannot be written, the history covers only this session."""
    path = get_history_path()
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        # Statements can contain private data, so only the user can read the file.
        path.touch(mode=0o600)
    except OSError:
        return InMemoryHistory()
    return _HistoryWithoutPasswords(str(path))


def is_input_complete(text: str) -> bool:
    """Return whether Enter should execute the input: it ends with a semicolon or with a complete statement."""
    pieces = [piece.text for piece in split_script(text)]
    return not pieces or text.rstrip().endswith(";") or not is_incomplete_statement(pieces[-1])


def _build_key_bindings() -> KeyBindings:
    from prompt_toolkit.application.current import get_app

    bindings = KeyBindings()

    @Condition
    def is_buffer_complete() -> bool:
        return is_input_complete(get_app().current_buffer.text)

    @bindings.add("enter", filter=is_buffer_complete)
    def accept_input(event: KeyPressEvent) -> None:
        event.current_buffer.validate_and_handle()

    return bindings


class _SchemaNames:
    """Caches the class, property, record cluster and index names of the open database, for completion."""

    def __init__(self, session: ConsoleSession) -> None:
        self._session = session
        self._names: list[str] = []

    def __call__(self) -> list[str]:
        return self._names

    def refresh(self) -> None:
        if self._session.database is None:
            self._names = []
            return
        try:
            database = self._session.fetch_schema().definition
        except QuiesceError:
            return
        self._names = [
            *(definition.name for definition in database.classes),
            *(prop.name for definition in database.classes for prop in definition.properties),
            *(f"cluster:{cluster.name}" for cluster in database.clusters),
            *(f"index:{index.name}" for index in database.indexes),
        ]
