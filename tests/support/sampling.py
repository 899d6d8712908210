"""Some tests have very many cases. `make test` runs a fixed sample of them, `make test-exhaustive` all."""

import os
import random
from collections.abc import Iterable

EXHAUSTIVE = bool(os.environ.get("EXHAUSTIVE"))


def sample[Case](cases: Iterable[Case], one_in: int) -> list[Case]:
    """Return one case in so many, the same in each process of pytest-xdist; with EXHAUSTIVE=1, all of them."""
    return list(cases)[:: 1 if EXHAUSTIVE else one_in]


def choose_seeds(count: int) -> range:
    """Return the same seeds in each run; with EXHAUSTIVE=1, new ones."""
    first = random.randrange(1 << 32) if EXHAUSTIVE else 0
    return range(first, first + count)


def examples(count: int) -> int:
    """Return how many examples a property test tries: a fifth of `count`; with EXHAUSTIVE=1, all of them."""
    return count if EXHAUSTIVE else count // 5
