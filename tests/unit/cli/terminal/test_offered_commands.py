"""Every command in an error, a message or the status page is complete, so that it works if pasted into a shell.

A page may name only a part of a command, so there only the names of commands and options are checked.
"""

import ast
import re
import shlex
from collections.abc import Iterator

import click
import pytest

from dev.harness.paths import PACKAGE_DIRECTORIES, ROOT
from quiesce.errors import ChecksumMismatch, list_error_classes
from quiesce_cli.terminal.main import cli

# Between backticks, or after a colon until the end of the sentence.
_COMMAND = re.compile(r"`(quiesce [^`]+)`|: (quiesce [a-z].*?)(?:\. |$)", re.MULTILINE)
# Stands for a value that the program inserts.
_VALUE = "{}"
# Between backticks, or at the start of a line in a block. `quiesce repository 2026-12` begins a key derivation context.
_PAGE_COMMAND = re.compile(r"`(quiesce\s(?!repository \d)[^`]+)`|^[ $]*(quiesce (?:.*\\\n)*.*)", re.MULTILINE)


def is_documentation(node: ast.AST) -> bool:
    match node:
        case ast.Expr(ast.Constant()) | ast.keyword("help") | ast.Call(ast.Name("ConfigKey")):
            return True
    return False


def iter_texts(node: ast.AST) -> Iterator[str]:
    """Yield the texts in code, without docstrings and the help of options."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else _VALUE for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    elif not is_documentation(node):
        for child in ast.iter_child_nodes(node):
            yield from iter_texts(child)


def iter_offered_commands() -> Iterator[tuple[str, str]]:
    """Yield each command with its origin."""
    texts = [(kind.name, re.sub(r"\{[\w:]+\}", _VALUE, kind.template)) for kind in list_error_classes()]
    for path in (path for directory in PACKAGE_DIRECTORIES for path in directory.rglob("*.py")):
        # Their templates are in the list already, with the fields replaced.
        if path.parent == ROOT / "client" / "quiesce" / "errors":
            continue
        if re.search(r"(`|: |\")quiesce [a-z]", source := path.read_text()):
            texts += [(str(path.relative_to(ROOT)), text) for text in iter_texts(ast.parse(source))]
    for origin, text in texts:
        yield from ((origin, "".join(groups)) for groups in _COMMAND.findall(text))
    for path in (ROOT / "cli" / "quiesce_cli" / "web" / "page").glob("*.js"):
        yield from ((path.name, command) for command in re.findall(r'[`">](quiesce [^`"<]+)', path.read_text()))


def find_mistake(line: str) -> str:
    """Return why a command would be refused before it starts; empty if it is complete."""
    _, *words = shlex.split(line)
    if placeholders := [word for word in words if word.isupper()]:
        return f"placeholder {placeholders[0]}"
    command: click.Command = cli
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        if (subcommand := command.get_command(click.Context(command), words.pop(0))) is None:
            return "no such command"
        command = subcommand
    if "--help" in words:
        return ""
    try:
        values, extra_words, _ = command.make_parser(click.Context(command)).parse_args(words)
    except click.UsageError as error:
        return error.format_message()
    if isinstance(command, click.Group) and not command.invoke_without_command:
        return "no subcommand"
    if extra_words := [word for word in extra_words if word != _VALUE]:
        return f"unexpected {extra_words[0]}"
    is_given = {name: isinstance(value, str | list | tuple) and bool(value) for name, value in values.items()}
    missing = [
        parameter.name for parameter in command.params if parameter.required and not is_given.get(parameter.name)
    ]
    return f"missing {missing[0]}" if missing else ""


def find_unknown_name(line: str) -> str:
    """Return the first subcommand or option that does not exist; empty if all exist."""
    # A quoted text may continue in the next line of the page.
    without_texts = re.sub(r"""(["']).*?(\1|$)""", _VALUE, line)
    words = iter(re.split(r";| [|#&>]", without_texts)[0].split()[1:])
    command: click.Command = cli
    for word in words:
        context = click.Context(command)
        if word.startswith("--"):
            name, has_value, _ = word.partition("=")
            options = (option for option in command.get_params(context) if name in option.opts + option.secondary_opts)
            if not isinstance(option := next(options, None), click.Option):
                return name
            if not option.is_flag and not has_value:
                next(words, None)
        elif isinstance(command, click.Group) and word[0].islower():
            if (subcommand := command.get_command(context, word)) is None:
                return word
            command = subcommand
    return ""


@pytest.mark.parametrize(
    "line",
    ["quiesce nodes remove", "quiesce users login USER", "quiesce bakup", "quiesce backup --fast", "quiesce certs"],
)
def test_incomplete_command_is_found(line: str) -> None:
    assert find_mistake(line)


def test_path_in_a_command_is_quoted() -> None:
    assert "`quiesce nodes check '/my data'`" in ChecksumMismatch(node_id=1, detail="x", path="/my data").message()


@pytest.mark.extended
def test_offered_commands_are_complete() -> None:
    commands = list(iter_offered_commands())
    assert len(commands) > 50
    assert not "\n".join(f"{origin}: {line}: {mistake}" for origin, line in commands if (mistake := find_mistake(line)))


def test_unknown_name_is_found() -> None:
    assert find_unknown_name("quiesce --context shop snapshots collect") == "collect"
    assert find_unknown_name("quiesce restore --at end --fast") == "--fast"


def test_pages_name_only_existing_commands_and_options() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    commands = [(page, "".join(groups)) for page in pages for groups in _PAGE_COMMAND.findall(page.read_text())]
    assert len(commands) > 500
    assert not "\n".join(f"{page}: {line}: {name}" for page, line in commands if (name := find_unknown_name(line)))
