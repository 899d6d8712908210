"""Checks the rules for names and structure that no linter has. `.importlinter` has the rules for imports.

* A class name is used once, so that a reader finds the right class. Private classes are excepted.
* Each private function is used. An unused one may be an override whose original was renamed.
* No file imports from a test file, and only tests import `tests`.
* A test imports and patches no private name. ruff finds the other uses of private names.
* In the daemons, except `raft/` and `store/`: no module starts a process, and only `THREAD_MODULES` create threads.
* Only restore drills run a child process from `quiesce_cli`. The import linter cannot see this, as it is a string.
* Below the command line, InvalidRequest names arguments, such as `since=`. Options appear only in whole commands.
* A hook that guards something cannot be forgotten: it has no default, and no placeholder that is replaced later.
  A hook that only notifies is named `on_...`.
* Only `waiting.py` sleeps in a loop, unless a comment on the sleep gives the reason, with the word "because".
"""

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

from dev.harness.paths import PACKAGE_DIRECTORIES, PACKAGE_FOLDERS, ROOT

GENERATED = (
    "client/quiesce/v1/",
    "client/quiesce/internal/",
    "client/quiesce/rpc/methods_pb2.py",
    "client/quiesce/models.py",
)
THREAD_MODULES = {
    # Reads of the store, and the files of a backup's checkpoint.
    "nodes/quiesce_node/daemon.py",
    # In the process of a worker.
    "nodes/quiesce_node/worker/heartbeat.py",
    "nodes/quiesce_node/worker/orders.py",
    "nodes/quiesce_node/worker/walk.py",
}
WAITING_MODULE = Path("core/quiesce_core/base/waiting.py")
_DAEMON_PATH = re.compile(r"coordinator/|nodes/quiesce_node/(?!raft/|store/)")
_STARTS_PROCESS = re.compile(r"subprocess|multiprocessing|ProcessPoolExecutor|^os\.(fork|system|popen|exec|\w*spawn)")
_CREATES_THREAD = re.compile(r"\b(Thread|Timer|ThreadPoolExecutor)$")
# `_native` is the module of the Rust part.
_PRIVATE_NAME = re.compile(r"([\w.]+\.)?_(?!_|native\b)[\w.]*")
_COMMAND_ENTRY = re.compile(r"quiesce_cli\.(?!children\.drill:)[\w.]+:\w+")
_WHOLE_COMMAND = re.compile(r"(`--[a-z-]+` in )?`quiesce [^`]*`")
_GUARD_NAME = re.compile(r"(accepts|admit|authorize|check|may|verify)(_\w+)?")

Trees = dict[Path, ast.Module]


def repeated_classes(trees: Trees) -> Iterator[str]:
    places = defaultdict(list)
    for path, tree in trees.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[node.name].append(f"{path}:{node.lineno}")
    for name, paths in places.items():
        if len(paths) > 1:
            yield f"{paths[1]}: class {name} is also in {paths[0]}: give each the name of what it is, or use one class"


def find_unused_functions(trees: Trees) -> Iterator[str]:
    functions = []
    used_names = defaultdict(set)
    for path, tree in trees.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and _PRIVATE_NAME.fullmatch(node.name):
                functions.append((path, node))
            elif isinstance(node, ast.Name | ast.Attribute):
                used_names[path.parent].add(node.id if isinstance(node, ast.Name) else node.attr)
    for path, function in functions:
        # Enum calls `_missing_`.
        if function.name not in used_names[path.parent] and not function.name.endswith("_"):
            yield f"{path}:{function.lineno}: nothing in its folder uses {function.name}: delete or rename it"


def find_imports_of_tests(trees: Trees) -> Iterator[str]:
    for path, tree in trees.items():
        forbidden = r"tests\b.*\.(test_|conftest)" if path.parts[0] == "tests" else r"tests\b"
        for node in ast.walk(tree):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                if any(re.match(forbidden, prefix + alias.name) for alias in node.names):
                    yield f"{path}:{node.lineno}: move the imported code to tests/support or dev/harness"


def find_private_names(trees: Trees) -> Iterator[str]:
    for path, tree in trees.items():
        for node in ast.walk(tree):
            names = []
            if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("setattr", "patch", "object"):
                names = [str(argument.value) for argument in node.args[:2] if isinstance(argument, ast.Constant)]
            elif isinstance(node, ast.ImportFrom):
                names = [alias.name for alias in node.names]
            for name in filter(_PRIVATE_NAME.fullmatch, names):
                yield f"{path}:{node.lineno}: {name} is private: test through a public name"


def find_processes_and_threads(trees: Trees) -> Iterator[str]:
    for path, tree in trees.items():
        for node in ast.walk(tree):
            names = []
            if isinstance(node, ast.Call):
                names = [ast.unparse(node.func)]
            elif isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                names = [prefix + alias.name for alias in node.names]
            for name in names:
                if _STARTS_PROCESS.search(name):
                    yield f"{path}:{node.lineno}: {name} starts a process: use `run_child`"
                elif isinstance(node, ast.Call) and _CREATES_THREAD.search(name) and str(path) not in THREAD_MODULES:
                    yield f"{path}:{node.lineno}: {name} creates threads: use those of the repository's handle"


def find_children_from_commands(trees: Trees) -> Iterator[str]:
    for path, tree in trees.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant) and _COMMAND_ENTRY.fullmatch(str(node.value)):
                yield f"{path}:{node.lineno}: a daemon depends on the command line: move {node.value} into a library"


def find_options_in_refusals(trees: Trees) -> Iterator[str]:
    for path, tree in trees.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "InvalidRequest":
                text = _WHOLE_COMMAND.sub("", ast.unparse(node))
                if option := re.search(r"(?<![\w-])--[a-z-]+", text):
                    yield f"{path}:{node.lineno}: Python callers have no {option[0]}: name the argument, as in `since=`"


def find_optional_guards(trees: Trees) -> Iterator[str]:
    for path, tree in trees.items():
        for node in ast.walk(tree):
            for name, annotation, default in _list_defaults(node):
                is_guard = _GUARD_NAME.fullmatch(name) and annotation and ast.unparse(annotation).startswith("Callable")
                if is_guard:
                    yield f"{path}:{default.lineno}: the guard {name} has a default: make every caller pass it"
            if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Lambda):
                target = node.targets[0] if isinstance(node, ast.Assign) else node.target
                if isinstance(target, ast.Attribute) and not target.attr.startswith(("_", "on_")):
                    yield f"{path}:{node.lineno}: the hook {target.attr} is bound late: pass it to the constructor"


def find_unexplained_sleeps(trees: Trees, sources: dict[Path, str]) -> Iterator[str]:
    for path, tree in trees.items():
        lines = sources[path].splitlines()
        loops = (node for node in ast.walk(tree) if isinstance(node, ast.While | ast.For | ast.AsyncFor))
        for line_number in sorted({node.lineno for loop in loops for node in ast.walk(loop) if _is_sleep(node)}):
            if path != WAITING_MODULE and "because" not in _read_comment_above(lines, line_number):
                yield f"{path}:{line_number}: this loop sleeps: use {WAITING_MODULE}, or give the reason in a comment"


def _is_sleep(node: ast.AST) -> bool:
    """Return whether a node is a call of `sleep`. `sleep(0)` does not count, because it only lets other tasks run."""
    if not isinstance(node, ast.Call):
        return False
    return ast.unparse(node.func) in ("asyncio.sleep", "time.sleep", "sleep") and ast.unparse(node.args[0]) != "0"


def _read_comment_above(lines: list[str], line_number: int) -> str:
    earlier_lines = reversed(lines[: line_number - 1])
    return " ".join(takewhile(lambda line: line.lstrip().startswith("#"), earlier_lines))


def _list_defaults(node: ast.AST) -> Iterator[tuple[str, ast.expr | None, ast.expr]]:
    """Yield the name, type and default value of each optional parameter of a function, or field of a class."""
    if isinstance(node, ast.arguments):
        positional = zip(reversed(node.args), reversed(node.defaults), strict=False)
        for argument, default in (*positional, *zip(node.kwonlyargs, node.kw_defaults, strict=True)):
            if default is not None:
                yield argument.arg, argument.annotation, default
    elif isinstance(node, ast.ClassDef):
        for field in node.body:
            if isinstance(field, ast.AnnAssign) and field.value is not None:
                yield ast.unparse(field.target), field.annotation, field.value


def complaints(sources: dict[Path, str]) -> list[str]:
    """Return the faults of the given modules as `path:line: text`. The paths are relative to the project's folder."""
    parsed = {path: ast.parse(source, str(path)) for path, source in sources.items()}
    tests = {path: tree for path, tree in parsed.items() if path.parts[0] == "tests"}
    trees = {path: tree for path, tree in parsed.items() if path.parts[0] in PACKAGE_FOLDERS.values()}
    daemons = {path: tree for path, tree in trees.items() if _DAEMON_PATH.match(str(path))}
    # It patches Hypothesis, not the product.
    tests.pop(Path("tests/conftest.py"), None)
    return [
        *repeated_classes(trees),
        *find_unused_functions(trees),
        *find_imports_of_tests(parsed),
        *find_private_names(tests),
        *find_processes_and_threads(daemons),
        *find_children_from_commands(daemons),
        *find_options_in_refusals({path: tree for path, tree in trees.items() if path.parts[0] != "cli"}),
        *find_optional_guards(trees),
        *find_unexplained_sleeps(trees, sources),
    ]


def main() -> int:
    paths = (
        path.relative_to(ROOT)
        for top in (*PACKAGE_DIRECTORIES, ROOT / "tests", ROOT / "dev")
        for path in sorted(top.rglob("*.py"))
    )
    problems = complaints({path: (ROOT / path).read_text() for path in paths if not str(path).startswith(GENERATED)})
    for text in problems:
        print(text, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
