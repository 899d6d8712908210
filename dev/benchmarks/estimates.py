"""Ratios with confidence intervals of 95 %, and what they say about a goal. All functions are pure.

A sample must be independent of the others. So rates use Student's interval over whole rounds, and a p99 uses a
bootstrap of whole cycles, because one pause delays many requests. A bootstrap of single requests would be too narrow.
"""

import math
import random
import statistics
from collections.abc import Callable, Sequence
from enum import Enum
from itertools import chain
from typing import NamedTuple

# The 97.5 % quantiles of Student's t distribution, by degrees of freedom.
_T_QUANTILES = {
    1: 12.706, 2: 4.303, 3: 3.182, 4: 2.776, 5: 2.571, 6: 2.447, 7: 2.365, 8: 2.306, 9: 2.262, 11: 2.201, 15: 2.131,
    20: 2.086, 30: 2.042, 60: 2.0,
}  # fmt: skip
# With fewer blocks, a bootstrap has too few different samples, and its interval is too narrow.
MIN_BLOCKS = 8


class Estimate(NamedTuple):
    """A ratio, and the ends of its confidence interval. None: there are too few samples for an interval."""

    value: float
    interval: tuple[float, float] | None

    def invert(self) -> Estimate:
        """Return the estimate of the reciprocal ratio."""
        return Estimate(1 / self.value, self.interval and (1 / self.interval[1], 1 / self.interval[0]))


class Verdict(Enum):
    """Where a confidence interval lies, relative to a goal."""

    MET = "met"
    MISSED = "missed"
    UNDECIDED = "not decided"


def estimate_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> Estimate:
    """Return the geometric mean of the ratios of paired rounds, with Student's interval for their logarithms.

    A pair is measured at almost the same time, so a slow minute of the machine affects both of its values.
    """
    logarithms = [math.log(above / below) for above, below in zip(numerators, denominators, strict=True)]
    mean = statistics.fmean(logarithms)
    if len(logarithms) < 2:
        return Estimate(math.exp(mean), None)
    margin = _get_t_quantile(len(logarithms)) * statistics.stdev(logarithms) / math.sqrt(len(logarithms))
    return Estimate(math.exp(mean), (math.exp(mean - margin), math.exp(mean + margin)))


def compute_pooled_p99(blocks: Sequence[Sequence[float]]) -> float:
    """Return the smallest value that 99 % of the values in all blocks do not exceed."""
    ordered = sorted(chain.from_iterable(blocks))
    return ordered[math.ceil(len(ordered) * 99 / 100) - 1]


def find_slowest(blocks: Sequence[Sequence[float]]) -> float:
    """Return the largest value in all blocks."""
    return max(chain.from_iterable(blocks), default=0.0)


def estimate_p99_ratio(
    numerators: Sequence[Sequence[float]],
    denominators: Sequence[Sequence[float]],
    resamples: int = 2_000,
    *,
    summarize_numerators: Callable[[Sequence[Sequence[float]]], float] = compute_pooled_p99,
) -> Estimate:
    """Return the ratio of two pooled p99. The arguments are paired blocks of latencies, such as those of one backup.

    One pause delays many requests, so the latencies of a block are not independent. Therefore the bootstrap draws
    whole pairs of blocks. Its percentiles are expanded for few blocks (Hesterberg 2015, "What teachers should know
    about the bootstrap"). The same arguments give the same interval.

    With `find_slowest` as `summarize_numerators`, the interval shows how much the result depends on a few blocks. It
    says nothing about slower requests that a longer run might contain.
    """
    # Sorted blocks make each later sort a merge.
    pairs = [(sorted(above), sorted(below)) for above, below in zip(numerators, denominators, strict=True)]

    def compute_ratio(sample: Sequence[tuple[list[float], list[float]]]) -> float:
        numerator = summarize_numerators([above for above, _ in sample])
        return numerator / compute_pooled_p99([below for _, below in sample])

    count = len(pairs)
    source = random.Random(0)
    if count < MIN_BLOCKS:
        return Estimate(compute_ratio(pairs), None)
    ratios = sorted(compute_ratio(source.choices(pairs, k=count)) for _ in range(resamples))
    tail = int(resamples * statistics.NormalDist().cdf(-_get_t_quantile(count) * math.sqrt(count / (count - 1))))
    return Estimate(compute_ratio(pairs), (ratios[tail], ratios[-1 - tail]))


def judge(estimate: Estimate, goal: float) -> Verdict:
    """Return a verdict only if the whole interval lies on one side of the goal. A higher ratio is better."""
    if estimate.interval is None:
        return Verdict.UNDECIDED
    ends_meet = [end >= goal for end in estimate.interval]
    return Verdict.MET if all(ends_meet) else Verdict.UNDECIDED if any(ends_meet) else Verdict.MISSED


def is_within_noise(effect: Estimate, control: Estimate) -> bool:
    """Return whether a control, whose true ratio is 1, may be as far from 1 as the effect."""
    if control.interval is None:
        return True
    return abs(math.log(effect.value)) <= max(abs(math.log(end)) for end in control.interval)


def _get_t_quantile(samples: int) -> float:
    """Between two rows of the table, return the larger quantile. It gives the wider interval."""
    return _T_QUANTILES[max(freedom for freedom in _T_QUANTILES if freedom < samples)]
