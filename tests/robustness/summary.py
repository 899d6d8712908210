"""The loop over the cases of a suite: it prints each failure at once, and the totals at the end."""

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from tests.robustness.jobs import CaseResult, Worker, run_in_jobs
from tests.robustness.suite import ExitCode, Options

_PROGRESS_EVERY_S = 20.0


def select_seed(seed: int) -> dict[str, object]:
    """Return the options that run one seed alone."""
    return {"seed": seed, "count": 1}


def select_name(name: str) -> dict[str, object]:
    """Return the options that run one named case alone."""
    return {"only": name, "seed": None, "count": None}


class Summary:
    """The results of a run, which can consist of several calls of `run_cases`."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._began_s = self._printed_s = time.monotonic()
        self._counts = Counter[str]()
        self._passed_count = 0
        self._failures: list[str] = []

    def run_cases[Case](
        self,
        title: str,
        worker: Worker[Case],
        cases: Iterable[Case],
        select_alone: Callable[[Case], Mapping[str, object]],
    ) -> list[CaseResult[Case]]:
        """Run the cases in jobs, and return their results. `select_alone` returns the options that repeat a case."""
        if self._must_stop:
            return []
        self._print(f"{self._options.suite_name}: {title}")
        results: list[CaseResult[Case]] = []
        with contextlib.closing(run_in_jobs(worker, cases, self._options.jobs)) as arriving_results:
            for result in arriving_results:
                results.append(result)
                self._record(result, select_alone)
                if self._must_stop:
                    self._print("The run stops here, because it has reached --max-failures.")
                    break
        return results

    def finish(self) -> ExitCode:
        """Print the totals, and return the exit code of the run."""
        print(self._format_progress())
        if self._counts:
            print(", ".join(f"{count} {name}" for name, count in sorted(self._counts.items())))
        if self._failures:
            print(*self._failures, sep="\n")
            return ExitCode.FAILED
        return ExitCode.PASSED if self._passed_count else ExitCode.INCONCLUSIVE

    @property
    def _must_stop(self) -> bool:
        return len(self._failures) == self._options.max_failures

    def _record[Case](self, result: CaseResult[Case], select_alone: Callable[[Case], Mapping[str, object]]) -> None:
        self._counts += result.counts
        if result.failure is not None:
            advice = self._options.format_advice(jobs=None, max_failures=None, **select_alone(result.case))
            self._failures.append(advice)
            self._print(f"\nFAILED: {result.case}\n{result.failure}\n{advice}\n")
            return
        self._passed_count += 1
        if result.remark:
            self._print(result.remark)
        elif time.monotonic() - self._printed_s > _PROGRESS_EVERY_S:
            self._print(self._format_progress())

    def _format_progress(self) -> str:
        seconds = time.monotonic() - self._began_s
        return f"After {seconds:.0f} s: {self._passed_count} passed, {len(self._failures)} failed"

    def _print(self, text: str) -> None:
        self._printed_s = time.monotonic()
        print(text)


def format_seeds(seeds: range) -> str:
    return f"seeds {seeds[0]} to {seeds[-1]}"
