"""Draws random functions, messages or paragraphs for a review by a reader who does not know the project.

Authors cannot judge the clarity of their own text, and would pick its best parts. With the same commit and seed, this
script always prints the same sample.
"""

import argparse
import ast
import random
import re
from collections.abc import Iterator

import click

from dev.harness.paths import PACKAGE_DIRECTORIES, ROOT
from dev.scripts.check_structure import GENERATED
from quiesce.errors import ERROR_CLASSES
from quiesce_cli.terminal.main import cli

_MIN_FUNCTION_LINES = 21
# Shorter paragraphs mostly introduce a command or a table.
_MIN_PARAGRAPH_WORDS = 20
_CODE_OR_COMMENT = re.compile(r"^ *```.*?^ *```|<!--.*?-->", re.MULTILINE | re.DOTALL)


def iter_functions() -> Iterator[str]:
    """Yield the location and source of each long, hand-written function of the product."""
    paths = sorted(path for directory in PACKAGE_DIRECTORIES for path in directory.rglob("*.py"))
    for path in paths:
        name = str(path.relative_to(ROOT))
        source = path.read_text()
        if name.startswith(GENERATED) or source.startswith("# Written by `make generate`"):
            continue
        lines = source.splitlines()
        for node in ast.walk(ast.parse(source)):
            if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            function_lines = lines[node.lineno - 1 : node.end_lineno]
            # A long docstring must not let a trivial function into the sample.
            docstring_lines = (ast.get_docstring(node, clean=False) or "").splitlines()
            if len(function_lines) - len(docstring_lines) >= _MIN_FUNCTION_LINES:
                # The decorators of a command declare and explain its parameters.
                first_line = node.decorator_list[0].lineno if node.decorator_list else node.lineno
                yield "\n".join([f"{name}:{first_line}", *lines[first_line - 1 : node.end_lineno]])


def collect_help_texts(context: click.Context) -> dict[str, str]:
    """Map each distinct help text of a command, its options and its subcommands to a place where it is shown."""
    command = context.command
    places = {command.help or "": context.command_path}
    for parameter in command.params:
        if record := parameter.get_help_record(context):
            option, text = record
            places[text] = f"{context.command_path} {option}"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            if subcommand := command.get_command(context, name):
                places |= collect_help_texts(click.Context(subcommand, info_name=name, parent=context))
    return places


def iter_messages() -> Iterator[str]:
    """Yield each help text and each error template."""
    for text, place in collect_help_texts(click.Context(cli, info_name="quiesce")).items():
        yield f"Help of `{place}`\n{text}"
    for reason, kind in sorted(ERROR_CLASSES.items()):
        yield f"Error {reason}\n{kind.template}"


def iter_paragraphs() -> Iterator[str]:
    """Yield each paragraph of the hand-written documentation, with its page and section."""
    for path in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        page = path.read_text()
        if page.startswith(("<!-- Generated", "<!-- Written by")):
            continue
        heading = ""
        for block in _CODE_OR_COMMENT.sub("\n", page).split("\n\n"):
            paragraph = block.strip()
            if paragraph.startswith("#"):
                heading = paragraph.lstrip("# ")
                continue
            is_table_or_list = paragraph.startswith(("|", "* ", "- ", "1. "))
            if not is_table_or_list and len(paragraph.split()) >= _MIN_PARAGRAPH_WORDS:
                yield f"{path.relative_to(ROOT)}, section {heading!r}\n{paragraph}"


def main() -> None:
    populations = {"functions": iter_functions, "messages": iter_messages, "paragraphs": iter_paragraphs}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=populations)
    parser.add_argument("count", type=int)
    parser.add_argument("--seed", type=int, required=True)
    arguments = parser.parse_args()

    population = list(populations[arguments.kind]())
    if not 0 < arguments.count <= len(population):
        parser.error(f"the count must be between 1 and {len(population)}, but is {arguments.count}")
    sample = random.Random(arguments.seed).sample(population, arguments.count)  # noqa: S311
    print(f"{len(sample)} of {len(population)} {arguments.kind}, seed {arguments.seed}")
    for number, item in enumerate(sample, start=1):
        print(f"\n=== {number}. {item}")


if __name__ == "__main__":
    main()
