"""Samples of the suites tests/robustness/backup_histories (P9, P17, P19) and recovery_choices (P32)."""

from collections import Counter

import pytest

from tests.robustness.backup_histories.checks import run_history
from tests.robustness.recovery_choices import history as recovery_choices
from tests.support.sampling import choose_seeds, examples


@pytest.mark.extended
def test_restore_equals_the_model_or_is_refused() -> None:
    answers = sum(map(run_history, choose_seeds(examples(75))), Counter[str]())
    assert answers["restored"] > answers["SeveralClusters"] > 0
    assert answers["promised without a name"] > 0


@pytest.mark.extended
def test_one_history_equals_the_model() -> None:
    assert run_history(100)["restored"]


@pytest.mark.promise("P32", fault="policies move, copies lag, classes are dropped, and sites are lost or restored")
def test_each_request_gets_what_the_user_meant_or_is_refused() -> None:
    events = sum(map(recovery_choices.run_history, choose_seeds(examples(15))), Counter[str]())
    assert events["answered restore"]
    assert events["recover by latest"]
    assert events["OutsideRecoveryWindow"]
