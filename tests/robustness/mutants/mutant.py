"""A mutant, and how it is applied: it names an expression in a function, not a line number."""

import ast
import builtins
import symtable
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from dev.harness.paths import locate_module

_DEFINITIONS = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)


class DoesNotApply(Exception):
    """The code has changed: the mutant must be described again."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug in one function.

    `where` is `module:Class.method`. `changes` maps an expression or a statement of that function to its replacement;
    `pass` removes a statement. Formatting and comments do not matter, but each must occur exactly once in the function:
    if it occurs twice, write more of what surrounds it.

    `kill` follows `python -m` in the command that must fail: `pytest` or `tests.robustness simulation`, with arguments.
    """

    name: str
    breaks: str
    kill: str
    where: str
    changes: dict[str, str]

    def __str__(self) -> str:
        return self.name

    @property
    def path(self) -> Path:
        """The mutated file, relative to the root of the project."""
        return locate_module(self.where.partition(":")[0]).with_suffix(".py")

    def plant(self, source: str) -> str:
        """Return the source of the module with the bug in it, without comments.

        Raises:
            DoesNotApply: the function is missing, it does not contain what is to be replaced exactly once, or the
                replacement uses an undefined name.
        """
        module = ast.parse(source)
        replace = _Replace(self.changes)
        replace.generic_visit(self._function(module))
        for old, wanted in replace.wanted.items():
            if (count := replace.found[wanted]) != 1:
                raise DoesNotApply(f"{self.name}: {self.where} contains `{old}` {count} times, not once")
        planted = ast.unparse(module)
        # A NameError would kill the mutant, and the test would prove nothing.
        if undefined := _find_undefined_names(planted):
            raise DoesNotApply(f"{self.name}: {self.path} does not define {', '.join(sorted(undefined))}")
        return planted

    def _function(self, module: ast.Module) -> ast.AST:
        scope: ast.AST = module
        for name in self.where.partition(":")[2].split("."):
            definitions = (node for node in ast.walk(scope) if isinstance(node, _DEFINITIONS))
            found = next((node for node in definitions if node.name == name), None)
            if found is None:
                raise DoesNotApply(f"{self.name}: {self.where} does not exist")
            scope = found
        return scope


class _Replace(ast.NodeTransformer):
    """Makes all changes at once, so that two statements can change places."""

    def __init__(self, changes: dict[str, str]) -> None:
        self.wanted: dict[str, str] = {}
        self.found = Counter[str]()
        self._by: dict[str, ast.expr | list[ast.stmt]] = {}
        for old, new in changes.items():
            match ast.parse(old).body, ast.parse(new).body:
                case [ast.Expr(before)], [ast.Expr(after)]:
                    self.wanted[old] = ast.dump(before)
                    self._by[self.wanted[old]] = after
                case [before], after:
                    self.wanted[old] = ast.dump(before)
                    self._by[self.wanted[old]] = after
                case _:
                    raise DoesNotApply(f"`{old}` is not one expression or one statement")

    def visit(self, node: ast.AST) -> ast.AST | list[ast.stmt]:
        text = ast.dump(node)
        if text not in self._by:
            return self.generic_visit(node)
        self.found[text] += 1
        return self._by[text]


def _find_undefined_names(source: str) -> set[str]:
    module = symtable.symtable(source, "mutant", "exec")
    scopes = [module]
    used = set[str]()
    while scopes:
        scope = scopes.pop()
        scopes += scope.get_children()
        used |= {symbol.get_name() for symbol in scope.get_symbols() if symbol.is_global()}
    defined = {symbol.get_name() for symbol in module.get_symbols() if symbol.is_assigned() or symbol.is_imported()}
    return {name for name in used - defined - set(dir(builtins)) if not name.startswith("__")}
