"""A sample of the generated histories of tests/robustness/backup_histories: P9, P17 and P19."""

from collections import Counter

import pytest

from tests.robustness.backup_histories.checks import run_history
from tests.support.sampling import choose_seeds, examples


@pytest.mark.extended
def test_restore_equals_the_model_or_is_refused() -> None:
    answers = sum(map(run_history, choose_seeds(examples(75))), Counter[str]())
    assert answers["restored"] > answers["SeveralClusters"] > 0
    assert answers["promised without a name"] > 0


@pytest.mark.extended
def test_one_history_equals_the_model() -> None:
    assert run_history(100)["restored"]
