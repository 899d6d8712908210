import pytest

from tests.robustness.mutants.catalog import MUTANTS
from tests.robustness.mutants.mutant import DoesNotApply, Mutant
from tests.robustness.mutants.runner import find_inapplicable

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


def test_names_are_unique():
    assert len({one.name for one in MUTANTS}) == len(MUTANTS)


def test_each_mutant_applies_to_the_current_code():
    """CI does not run the suite, so this test tells the author of a change to adapt the mutants that quote it."""
    assert find_inapplicable(MUTANTS) == []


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
        ({"self.size": "LIMIT"}, "Log.append", "does not define LIMIT"),
        ({"a; b": "pass"}, "Log.append", "not one expression or one statement"),
        ({"self.size": "0"}, "Log.truncate", "Log.truncate does not exist"),
    ],
)
def test_inapplicable_mutant_reports_reason(changes, function, message):
    with pytest.raises(DoesNotApply, match=message):
        mutant(changes, function).plant(SOURCE)
