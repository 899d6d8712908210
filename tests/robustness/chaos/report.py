"""The readable report of a run, and the check that the run did enough to be meaningful."""

import itertools
import math
from collections import defaultdict
from statistics import median

from tests.robustness.chaos.nemesis import Nemesis, StepMeasurement
from tests.robustness.chaos.recorder import Recorder

_SNAPSHOTS_PER_MINUTE = 2
# Minimum number of answered operations per minute. After the faults, the clients continue until they reach it.
_MIN_PER_MINUTE = {
    ("read", "ok"): 60,
    ("write", "ok"): 30,
    ("cas", "ok"): 15,
    ("cas", "refused"): 2,
    ("insert", "ok"): 4,
    ("insert", "refused"): 2,
    ("lookup", "ok"): 10,
    ("delete", "ok"): 2,
    ("transfer", "ok"): 15,
    ("audit", "ok"): 10,
    ("sql payment", "ok"): 10,
    ("sql audit", "ok"): 4,
    ("stale read", "ok"): 30,
    ("write sent twice", "ok"): 15,
    ("write through a load balancer", "ok"): 10,
    ("burst", "ok"): 15,
}


def too_little(recorder: Recorder, minutes: float) -> list[str]:
    """Return the operations that were too rare for a meaningful run."""
    return [
        f"{kind} {outcome}: {recorder.counts[kind, outcome]}, at least {minimum * minutes:.0f} would show something"
        for (kind, outcome), minimum in _MIN_PER_MINUTE.items()
        if recorder.counts[kind, outcome] < minimum * minutes
    ]


def _count_snapshots_under_faults(recorder: Recorder, conductor: Nemesis) -> int:
    """Count the checked snapshots whose backups were running at some time between a fault's start and its healing."""
    return sum(
        any(step.begun_s < ended_s and began_s < step.healed_s for step in conductor.steps)
        for began_s, ended_s in recorder.checked_backups
    )


def too_few_snapshots(recorder: Recorder, conductor: Nemesis, max_minutes: float) -> list[str]:
    """Return a shortcoming if the run proves too little about backups. Up to `max_minutes` of faults count."""
    if not conductor.steps:
        return []
    minutes = min(max_minutes, (conductor.steps[-1].healed_s - conductor.steps[0].begun_s) / 60)
    required = math.ceil(_SNAPSHOTS_PER_MINUTE * minutes)
    count = _count_snapshots_under_faults(recorder, conductor)
    if count >= required:
        return []
    return [f"{count} snapshots were taken under faults, but {minutes:.1f} minutes of faults require {required}"]


def too_few_learner_backups(recorder: Recorder, *, with_learner: bool) -> list[str]:
    """Return a shortcoming if the run has a backup replica, but no backup has read it."""
    return ["no snapshot was read from the backup replica"] if with_learner and not recorder.learner_backups else []


def _backups(recorder: Recorder, conductor: Nemesis) -> list[str]:
    if not recorder.checked_backups and not recorder.backup_failures:
        return []
    return [
        f"{_count_snapshots_under_faults(recorder, conductor)} of the checked snapshots were taken under faults.",
        f"{recorder.learner_backups} of the checked snapshots were read from a backup replica.",
        *(f"{count} backups failed with {cause}." for cause, count in recorder.backup_failures.most_common()),
        "",
    ]


def report(recorder: Recorder, conductor: Nemesis) -> str:
    return "\n".join([*_operations(recorder), "", *_backups(recorder, conductor), *_faults(recorder, conductor)])


def _operations(recorder: Recorder) -> list[str]:
    outcomes = ["ok", "refused", "failed", "unknown"]
    kinds = sorted({kind for kind, _ in recorder.counts})
    lines = [f"{'operation':<18}" + "".join(f"{outcome:>10}" for outcome in outcomes)]
    return lines + [
        f"{kind:<18}" + "".join(f"{recorder.counts[kind, outcome]:>10}" for outcome in outcomes) for kind in kinds
    ]


def _faults(recorder: Recorder, conductor: Nemesis) -> list[str]:
    by_fault: dict[str, list[StepMeasurement]] = defaultdict(list)
    for step in conductor.steps:
        if step.ended_s > 0:
            by_fault[" + ".join(step.faults) if len(step.faults) == 1 else "two at once"].append(step)
    heads = ["times", "ops/s in it", "write after", "worst", "reads after", "worst", "gap"]
    lines = [f"{'fault':<30}" + "".join(f"{head:>13}" for head in heads)]
    for name, steps in sorted(by_fault.items()):
        held = sum(step.healed_s - step.begun_s for step in steps)
        rate = sum(step.operations for step in steps) / held if held else 0.0
        cells = [f"{len(steps)}", f"{rate:.0f}"]
        for times in ([s.written_s for s in steps], [s.read_s for s in steps]):
            known = [time for time in times if time >= 0]
            cells += [f"{median(known):.2f} s", f"{max(known):.2f} s"] if known else ["", ""]
        cells.append(f"{max(_longest_gap(recorder, step) for step in steps):.2f} s")
        lines.append(f"{name:<30}" + "".join(f"{cell:>13}" for cell in cells))
    lines += [
        "(after healing: the first acknowledged write, median and worst; every node answering linearizable reads;"
    ]
    lines += [" and the longest time without an acknowledged write until the next fault)"]
    return lines


def _longest_gap(recorder: Recorder, step: StepMeasurement) -> float:
    times = [time for time in recorder.acknowledged if step.healed_s <= time <= step.ended_s]
    edges = [step.healed_s, *times, step.ended_s]
    return max(later - earlier for earlier, later in itertools.pairwise(edges))
