"""Writes the blocking clients from the asynchronous ones. `--check` fails if a written module is stale.

The class `X` gets each public method of `AsyncX`, with the same parameters and docstring. These are written as source
code, as in psycopg, because editors cannot see the signatures and docstrings of methods that are made at run time.

A method normally runs its asynchronous form in the client's event loop. A method that must run in the caller's thread
is written by hand in a class `XBase` of base.py; then `X` only adds the docstring.

The script reads the source without importing it, so it also works while the written modules are broken.
"""

import ast
import functools
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from dev.harness.paths import ROOT

CLIENT = ROOT / "client" / "quiesce" / "client"
PACKAGE = CLIENT / "blocking"
# The classes of each written module.
CLASSES = {
    "cluster": ("Client", "Database", "Admin", "Users", "AuditLog", "RawClient"),
    "coordinator": (
        "Coordinator", "JobHandle", "Backups", "Snapshots", "SnapshotRecords", "Policies", "Standby", "Drills",
        "Recoveries", "Retention", "RestorePoints", "OrientDbFiles",
    ),
}  # fmt: skip
HEADER = '''# Written by `make generate` from the asynchronous clients and base.py. Change it there.
"""The blocking client of a {subject}."""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING

from quiesce.client.blocking import base
from quiesce.client.results import Scan
'''

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class SourceClass:
    """A class of the client, and the module that defines it."""

    definition: ast.ClassDef
    module: ast.Module
    module_name: str

    @property
    def methods(self) -> dict[str, Function]:
        return {node.name: node for node in self.definition.body if isinstance(node, Function)}


@functools.cache
def read_classes() -> dict[str, SourceClass]:
    classes = {}
    for path in sorted(set(CLIENT.rglob("*.py")) - {PACKAGE / f"{name}.py" for name in CLASSES}):
        module = ast.parse(path.read_text())
        module_name = ".".join(path.relative_to(ROOT / "client").with_suffix("").parts)
        for node in module.body:
            if isinstance(node, ast.ClassDef):
                classes[node.name] = SourceClass(node, module, module_name)
    return classes


def list_async_classes(name: str) -> list[SourceClass]:
    """Return the asynchronous form of a class, after the asynchronous classes from which it inherits."""
    source = read_classes()[f"Async{name}"]
    parents = [read_classes()[parent] for parent in map(ast.unparse, source.definition.bases) if "Async" in parent]
    return [*parents, source]


def find_imports(statements: list[ast.stmt], module_name: str) -> Iterator[tuple[str, str]]:
    """Yield each name that the statements define, with its import. Imports for type checkers only are indented."""
    for node in statements:
        match node:
            case ast.Import() | ast.ImportFrom():
                prefix = f"from {node.module} " if isinstance(node, ast.ImportFrom) else ""
                for alias in node.names:
                    yield alias.asname or alias.name, f"{prefix}import {ast.unparse(alias)}"
            case ast.ClassDef(name) | ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                yield name, f"from {module_name} import {name}"
            case ast.If(ast.Name("TYPE_CHECKING"), body):
                yield from ((name, f"    {line}") for name, line in find_imports(body, module_name))


def format_docstring(node: Function | ast.ClassDef) -> str:
    text = ast.get_docstring(node)
    prefix = "r" if "\\" in text else ""
    ending = "\n" if "\n" in text else ""
    return f'{prefix}"""{text}{ending}"""'


def format_arguments(method: Function) -> str:
    """Return the arguments of a call that passes on all parameters of a method, except `self`."""
    parameters = method.args
    arguments = [parameter.arg for parameter in [*parameters.posonlyargs, *parameters.args]][1:]
    if parameters.vararg:
        arguments.append(f"*{parameters.vararg.arg}")
    arguments += [f"{parameter.arg}={parameter.arg}" for parameter in parameters.kwonlyargs]
    if parameters.kwarg:
        arguments.append(f"**{parameters.kwarg.arg}")
    return ", ".join(arguments)


def format_block(heading: str, *body: str) -> str:
    return f"{heading}:\n" + textwrap.indent("\n".join(body), "    ") + "\n"


def format_method(method: Function, override: Function | None) -> str:
    """Return the blocking form of a method. `override` is its hand-written form, if it has one."""
    declared = override or method
    return_type = ast.unparse(declared.returns)
    is_property = "property" in map(ast.unparse, method.decorator_list)
    access = method.name if is_property else f"{method.name}({format_arguments(declared)})"
    result = f"self._async_client.{access}"
    if override:
        result = f"super().{access}"
    elif stream := re.fullmatch(r"Async(?:Iterator|Generator)\[(.*?)(?:, None)?\]", return_type):
        return_type = f"Generator[{stream[1]}]"
        result = f"self._thread.iterate({result})"
    elif isinstance(method, ast.AsyncFunctionDef):
        result = f"self._thread.run({result})"

    if return_type == "AsyncScan":
        # Each batch, not each record, takes a step in the event loop.
        result = f"Scan(self._thread.iterate({result}.batches))"
    elif return_type.startswith("Async"):
        result = f"{return_type.removeprefix('Async')}(self._thread, {result})"
    decorator = "@property\n" if is_property else ""
    type_parameters = f"[{', '.join(map(ast.unparse, declared.type_params))}]" if declared.type_params else ""
    signature = f"{type_parameters}({ast.unparse(declared.args)}) -> {return_type.removeprefix('Async')}"
    heading = f"{decorator}def {method.name}{signature}"
    return format_block(heading, format_docstring(method), result if return_type == "None" else f"return {result}")


def format_constructor(name: str, constructor: Function) -> str:
    """Return a constructor that creates the asynchronous client, and wraps its services, such as `admin`."""
    body = [f"super().__init__(Async{name}({format_arguments(constructor)}))"]
    for service, class_name in re.findall(r"self\.([a-z]\w*) = Async(\w+)\(", ast.unparse(constructor)):
        body.append(f"self.{service} = {class_name}(self._thread, self._async_client.{service})")
    return format_block(f"def __init__({ast.unparse(constructor.args)}) -> None", format_docstring(constructor), *body)


def format_class(name: str) -> str:
    sources = list_async_classes(name)
    methods = {method.name: method for source in sources for method in source.methods.values()}
    members = [format_docstring(sources[-1].definition)]
    parent = f"Blocking[Async{name}]"
    overrides = {}
    if "close" in methods:
        parent = f"BlockingClient[Async{name}]"
        overrides = read_classes()["BlockingClient"].methods
        members.append(format_constructor(name, methods["__init__"]))
    if f"{name}Base" in read_classes():
        parent = f"{name}Base"
        overrides = overrides | read_classes()[parent].methods
    public_methods = [method for method in methods.values() if not method.name.startswith("_")]
    # A method named `list` comes last, because it hides the type `list` from the annotations that follow it.
    public_methods.sort(key=lambda method: method.name == "list")
    members += [format_method(method, overrides.get(method.name)) for method in public_methods]
    return format_block(f"class {name}(base.{parent})", *members)


def format_module(subject: str) -> str:
    classes = "\n".join(map(format_class, CLASSES[subject]))
    sources = [source for name in CLASSES[subject] for source in list_async_classes(name)]
    imports = {}
    for source in [*sources, read_classes()["Blocking"]]:
        imports.update(find_imports(source.module.body, source.module_name))
    used_names = {node.id for node in ast.walk(ast.parse(classes)) if isinstance(node, ast.Name)}
    lines = [imports[name] for name in sorted(used_names & imports.keys())]
    runtime_imports = [line for line in lines if not line.startswith(" ")]
    typing_imports = [line for line in lines if line.startswith(" ")]
    if typing_imports:
        typing_imports.insert(0, "if TYPE_CHECKING:")
    return "\n".join([HEADER.format(subject=subject), *runtime_imports, *typing_imports, classes])


def run_ruff(text: str, path: Path) -> str:
    """Sort the imports, remove the unused ones, and format the code."""
    for arguments in (["check", "--select=I,F401", "--fix"], ["format"]):
        command = [sys.executable, "-m", "ruff", *arguments, "--quiet", f"--stdin-filename={path}"]
        text = subprocess.check_output(command, input=text, text=True, cwd=ROOT)
    return text


def main() -> None:
    for subject in CLASSES:
        path = PACKAGE / f"{subject}.py"
        text = run_ruff(format_module(subject), path)
        if sys.argv[1:] != ["--check"]:
            path.write_text(text)
        elif path.read_text() != text:
            sys.exit(f"{path.relative_to(ROOT)} is stale; run `make generate`")


if __name__ == "__main__":
    main()
