"""What `help`, `dir` and editors show of the client. test_docstring_examples.py runs the examples."""

import ast
import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Iterator
from typing import Any

import jedi
import pytest

import quiesce
from dev.harness.paths import ROOT
from quiesce.client.blocking import cluster, coordinator
from quiesce.errors import list_error_classes

EXPORTED = [getattr(quiesce, name) for name in quiesce.__all__]
BLOCKING_CLASSES = [
    cls
    for module in (cluster, coordinator)
    for _, cls in inspect.getmembers(module, inspect.isclass)
    if cls.__module__ == module.__name__ and cls is not cluster.RawClient
]
CLASSES = [cls for cls in [*EXPORTED, *BLOCKING_CLASSES] if inspect.isclass(cls) and not issubclass(cls, Exception)]
# Quiesce's own tools exchange protocol messages through these methods.
INTERNAL_METHODS = {"to_proto", "list_pages", "read_pages", "get_records", "read_segments"}
FUNCTIONS = {
    member.__qualname__: member
    for member in [*EXPORTED, *(member for cls in CLASSES for member in vars(cls).values())]
    if inspect.isfunction(member) and not member.__name__.startswith("_") and member.__name__ not in INTERNAL_METHODS
}


def find_omissions(function: Callable[..., Any]) -> Iterator[str]:
    docstring = inspect.getdoc(function) or ""
    sections = dict(re.findall(r"^(\w+):\n((?: .*|\n)+)", docstring, re.MULTILINE))
    signature = inspect.signature(function)
    parameters = signature.parameters.keys() - {"self"}
    described = set(re.findall(r"^    \**(\w+):", sections.get("Args", ""), re.MULTILINE))
    if described != parameters:
        yield f"Args of {sorted(described ^ parameters)}"
    if signature.return_annotation not in ("None", None) and not sections.keys() & {"Returns", "Yields"}:
        yield "Returns"
    # A method without arguments may have only the errors of every call, which its class describes.
    if parameters and "Raises" not in sections:
        yield "Raises"
    if ">>>" not in sections.get("Example", ""):
        yield "Example"


def test_docstrings_have_arguments_result_errors_and_an_example() -> None:
    assert len(FUNCTIONS) > 100
    omissions = [f"{name}: {part}" for name, function in FUNCTIONS.items() for part in find_omissions(function)]
    assert not omissions, "\n".join(omissions)


def test_errors_and_docstrings_do_not_refer_to_files_that_a_wheel_lacks() -> None:
    texts = [kind.template for kind in list_error_classes()]
    values = [getattr(quiesce.records, name) for name in quiesce.records.__all__]
    models = [cls for _, cls in inspect.getmembers(quiesce.models, inspect.isclass)]
    texts += [public.__doc__ or "" for public in [quiesce, *EXPORTED, *CLASSES, *FUNCTIONS.values(), *values, *models]]
    # Any string that is passed to a call may become the detail of an error.
    for path in (ROOT / "client" / "quiesce").rglob("*.py"):
        if "docs/" in (source := path.read_text()):
            texts += [ast.unparse(node) for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    assert [line for text in texts for line in text.splitlines() if "docs/" in line] == []


def test_returned_types_are_public() -> None:
    private_types = set()
    for function in FUNCTIONS.values():
        signature = inspect.signature(function, annotation_format=Format.STRING)
        for name in re.findall(r"(?<![\w.])[A-Z]\w+", str(signature.return_annotation)):
            returned = function.__globals__.get(name)
            if inspect.isclass(returned) and returned.__module__.startswith(("quiesce.client", "quiesce.sql")):
                private_types |= {name} - set(quiesce.__all__)
    assert not private_types


@pytest.fixture(scope="module", autouse=True)
def private_editor_cache(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Jedi does not write its cache atomically, so parallel test processes must not share it."""
    jedi.settings.cache_directory = str(tmp_path_factory.mktemp("jedi"))


def read_as_editor(expression: str) -> Any:
    source = f"import quiesce\n{expression}"
    return jedi.Script(source, project=jedi.Project(ROOT), environment=jedi.InterpreterEnvironment())


@pytest.mark.extended
def test_dir_and_editors_show_the_public_names() -> None:
    assert dir(quiesce) == sorted(quiesce.__all__)
    offered = {completion.name for completion in read_as_editor("quiesce.").complete()}
    assert offered >= set(quiesce.__all__)
    # Editors also offer the submodules of every package.
    submodules = {path.stem for path in (ROOT / "client" / "quiesce").iterdir()}
    assert {name for name in offered - submodules if not name.startswith("_")} <= set(quiesce.__all__)


@pytest.mark.parametrize(
    ("expression", "name"),
    [
        ("Client('db').database().get", "Database.get"),
        ("Client('db').create_database().query", "Database.query"),
        ("Client('db').users.create", "Users.create"),
        ("Coordinator('db').backups.create().wait", "JobHandle.wait"),
    ],
)
@pytest.mark.extended
def test_editors_show_the_signatures_and_docstrings_of_blocking_methods(expression: str, name: str) -> None:
    [shown] = read_as_editor(f"quiesce.{expression}(").get_signatures()
    assert ["self", *(parameter.name for parameter in shown.params)] == [*inspect.signature(FUNCTIONS[name]).parameters]
    assert shown.docstring(raw=True) == inspect.getdoc(FUNCTIONS[name])
