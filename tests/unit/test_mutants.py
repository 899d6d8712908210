import builtins
import symtable

import pytest

from tests.robustness.mutants.catalog import MUTANTS
from tests.robustness.mutants.mutant import DoesNotApply, Mutant

SOURCE = """
class Log:
    def append(self, entry):
        self.write(entry)  # a comment
        self.sync(
            self.file,
        )
        return self.size + 1

    def close(self):
        self.sync(self.file)
        self.sync(self.file)
"""


def mutant(changes, function="Log.append"):
    return Mutant("forgets", breaks="it", kill="pytest", where=f"a.log:{function}", changes=changes)


def find_undefined_names(source):
    module = symtable.symtable(source, "mutant", "exec")
    scopes, used = [module], set()
    while scopes:
        scope = scopes.pop()
        scopes += scope.get_children()
        used |= {symbol.get_name() for symbol in scope.get_symbols() if symbol.is_global()}
    defined = {symbol.get_name() for symbol in module.get_symbols() if symbol.is_assigned() or symbol.is_imported()}
    return {name for name in used - defined - set(dir(builtins)) if not name.startswith("__")}


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_mutant_applies_to_the_code(mutant, project_root):
    planted = mutant.plant((project_root / mutant.path).read_text())
    # A NameError would kill the mutant, and the tests would prove nothing.
    assert not find_undefined_names(planted)
    assert mutant.kill.split()[0] in ("pytest", "tests.robustness.simulation")


def test_names_are_unique():
    assert len({one.name for one in MUTANTS}) == len(MUTANTS)


def test_expressions_and_statements_are_replaced_at_once_whatever_their_formatting():
    changes = {"self.write(entry)": "self.sync(self.file)", "self.sync(self.file)": "pass", "self.size + 1": "0"}
    planted = mutant(changes).plant(SOURCE)
    assert planted.split("def close")[0].split() == (
        ["class", "Log:", "def", "append(self,", "entry):", "self.sync(self.file)", "pass", "return", "0"]
    )


@pytest.mark.parametrize(
    ("changes", "function", "message"),
    [
        ({"self.flush()": "pass"}, "Log.append", "contains `self.flush\\(\\)` 0 times"),
        ({"self.sync(self.file)": "pass"}, "Log.close", "2 times"),
        ({"a; b": "pass"}, "Log.append", "not one expression or one statement"),
        ({"self.size": "0"}, "Log.truncate", "Log.truncate does not exist"),
    ],
)
def test_inapplicable_mutant_reports_reason(changes, function, message):
    with pytest.raises(DoesNotApply, match=message):
        mutant(changes, function).plant(SOURCE)
