"""Compares the policies that a coordinator loads with the ones that it last saw, and reports each weakening.

A node's key can write policies directly, so the confirmation of a request is not enough. The comparison is part of
every load, so a coordinator never acts on settings that it has not compared. Its memory is the only baseline, because
anything that is stored in the cluster could be forged together with the policy.
"""

import contextlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from quiesce.text import format_time
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.incidents import Incident, IncidentLog
from quiesce_coordinator.scheduling.cadence import measure_cadence
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.spec import build_schedule
from quiesce_coordinator.scheduling.weakening import describe_weakening

_REMEDY = "If the change was not intended, undo it, and look for its author in the audit log."


class _SeenPolicy(NamedTuple):
    """The parts of a stored policy that determine its future backups. Times are Unix milliseconds."""

    spec: PolicySpec
    paused: bool
    last_success_ms: int
    # When the schedule was last restarted.
    since_ms: int


# By policy name. Only a forged document can give a name more than one entry.
SeenPolicies = Mapping[str, Sequence[_SeenPolicy]]


class PolicyWatch:
    """Reports weaker policies to `incidents`. One watch lasts as long as the process, even if the cluster is replaced.

    Attributes:
        seen: the policies of the latest load. It is replaced when they change, and never modified.
    """

    def __init__(self, incidents: IncidentLog) -> None:
        self.seen: SeenPolicies = {}
        self._incidents = incidents
        # By policy name: when the next backup was due before the schedule was first restarted.
        self._original_due_ms: dict[str, int] = {}

    def compare(self, policies: Iterable[BackupPolicy], seen_before_load: SeenPolicies) -> None:
        """Report how the loaded policies are weaker than `seen_before_load`, which was `seen` when the load began."""
        loaded = defaultdict(list)
        for policy in policies:
            runs = policy.backups
            loaded[policy.spec.name].append(
                _SeenPolicy(policy.spec, policy.paused, runs.last_success_ms, runs.since_ms)
            )

        for name, old_policies in seen_before_load.items():
            new_policies = loaded.get(name, [])
            # A concurrent load may have reported this state already.
            if new_policies not in (old_policies, self.seen.get(name, [])):
                self._report(name, list(self._describe_change(name, old_policies, new_policies)))
        # If a concurrent load has seen a change, this one may be older. As a baseline, it would cause false reports.
        if self.seen is seen_before_load and loaded != self.seen:
            self.seen = dict(loaded)

    def _report(self, name: str, sentences: Sequence[str]) -> None:
        if sentences:
            summary = f"Policy {name} protects less than it did before."
            self._incidents.report(Incident(f"policy/{name}", summary, _REMEDY, detail=" ".join(sentences)))

    def _describe_change(
        self, name: str, old_policies: Sequence[_SeenPolicy], new_policies: Sequence[_SeenPolicy]
    ) -> Iterator[str]:
        original_due_ms = self._original_due_ms.pop(name, 0)
        if not new_policies:
            yield f"Policy `{name}` was deleted, or can no longer be read."
            return
        if len(old_policies) > 1 or len(new_policies) > 1:
            if [(new.spec, new.paused) for new in new_policies] != [(old.spec, old.paused) for old in old_policies]:
                yield f"Policy `{name}` has been stored more than once, which no command does."
            return

        [old] = old_policies
        [new] = new_policies
        if new.spec != old.spec:
            yield from describe_weakening(old.spec, new.spec)
        if new.paused and not old.paused:
            yield f"Policy `{name}` was paused."
        if not old.paused and not new.paused and new.last_success_ms <= old.last_success_ms:
            # A forged time that no calendar can hold must not cost the report of the other changes.
            with contextlib.suppress(OverflowError, ValueError, OSError):
                yield from self._describe_postponement(new, original_due_ms or _find_due_ms(old))

    def _describe_postponement(self, policy: _SeenPolicy, original_due_ms: int) -> Iterator[str]:
        """Yield a sentence if restarts of the schedule have cost a whole run.

        Moving a nightly backup to another hour is harmless. Moving it each day, just before it is due, stops all
        backups without making one overdue.
        """
        name = policy.spec.name
        due_ms = _find_due_ms(policy)
        if due_ms - original_due_ms >= measure_cadence(policy.spec.schedule).longest_gap_ms:
            yield (
                f"The backup of policy `{name}` that was due at {format_time(original_due_ms)} was postponed until "
                f"{format_time(due_ms)}."
            )
        else:
            self._original_due_ms[name] = min(original_due_ms, due_ms)


def _find_due_ms(policy: _SeenPolicy) -> int:
    """Return when the first backup after the last successful one is due."""
    schedule = build_schedule(policy.spec.schedule, policy.spec.name)
    return schedule.find_next_ms(max(policy.last_success_ms, policy.since_ms))
