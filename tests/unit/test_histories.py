"""A sample of the generated histories of tests/robustness/histories: P9, P17 and P19."""

from collections import Counter

import pytest

from tests.robustness.histories.checks import run_history
from tests.support.sampling import choose_seeds


@pytest.mark.parametrize("part", range(2))
def test_restore_equals_the_model_or_is_refused(part: int) -> None:
    answers = sum(map(run_history, choose_seeds(50)[part::2]), Counter[str]())
    assert answers["restored"] > answers["SeveralClusters"] > 0
