"""What a user means by a request. This module knows only the facts of a history, and uses no code of the product.

A request is read in three steps: which repositories count, whose history in them, and which moment of that history.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum, auto
from itertools import pairwise
from typing import Any

from tests.robustness.recovery_choices.facts import Cluster, Contents, Facts, Mark, Snapshot, State

type View = Sequence[Contents]


class Command(StrEnum):
    RESTORE = auto()
    READ = auto()
    PIN = auto()
    # The forms of `recover`: with `--as`, with `--replace`, and with `--class` and each rule for conflicts.
    RECOVER_AS = auto()
    REPLACE = auto()
    SKIP = auto()
    OVERWRITE = auto()


class Target(StrEnum):
    LATEST = auto()
    END = auto()
    TIME = auto()
    BEFORE = auto()
    LABEL = auto()
    POINT = auto()
    ID = auto()
    SHORT_ID = auto()


@dataclass(frozen=True)
class Request:
    """`asker` is the running cluster, or None for a restore. `value` is the time, statement id, name or full id."""

    command: Command
    target: Target
    value: Any = None
    asker: Cluster | None = None
    repository: str = ""
    policy: str = ""
    source: Cluster | None = None
    # The name of a repository that cannot be reached.
    unreachable: str = ""


@dataclass
class Meaning:
    """The right answers. If there is none, the request must be refused. If it `is_clear`, it must be answered."""

    answers: list[Snapshot | State] = field(default_factory=list)
    is_clear: bool = False


def interpret(facts: Facts, request: Request) -> Meaning:
    meanings = [_interpret_in(facts, request, view) for view in _list_views(facts, request)]
    is_clear = len(meanings) == 1 and meanings[0].is_clear and not request.unreachable
    if request.asker and not request.repository and request.target is Target.END:
        # Unless the user names a repository, `end` is refused if another one reaches further.
        for cluster in facts.clusters:
            last_index = max(contents.find_last_index(cluster) for contents in facts.repositories.values())
            is_clear &= all(view[0].find_last_index(cluster) == last_index for view in _list_views(facts, request))
    return Meaning([answer for meaning in meanings for answer in meaning.answers], is_clear)


def lags_behind(facts: Facts, repository: str, cluster: Cluster) -> bool:
    """Return whether another repository can restore a newer state of a cluster."""
    own_index = facts.repositories[repository].find_last_index(cluster)
    return any(
        state.index > own_index and _has_restorable_end(contents, cluster)
        for contents in facts.repositories.values()
        for state in contents.list_stored_states(cluster)
    )


# --- which repositories


def _list_views(facts: Facts, request: Request) -> list[View]:
    """Return each set of repositories from which the request may be answered."""
    if request.repository:
        return [[facts.repositories[request.repository]]]
    everything = list(facts.repositories.values())
    if (asker := request.asker) is None:
        if not request.policy:
            return [everything]
        return [[one for one in everything if any(snapshot.policy == request.policy for snapshot in one.snapshots)]]
    policies = {request.policy} & asker.policies.keys() if request.policy else asker.active_policies
    names = {asker.policies[policy] for policy in policies} or facts.repositories
    return [[facts.repositories[name]] for name in sorted(names)]


# --- whose history


def _list_heads(facts: Facts, request: Request, view: View) -> list[Cluster]:
    """Return the clusters whose history a restore can mean: those with backups that no other cluster has replaced."""
    writers = [cluster for cluster in facts.clusters if any(contents.list_snapshots(cluster) for contents in view)]
    # An archive without a snapshot cannot be restored, but its writes must not be left out if it reaches furthest.
    furthest = max(facts.clusters, key=lambda cluster: max((one.find_last_time_ms(cluster) for one in view), default=0))
    has_writes = any(contents.list_archived_states(furthest) for contents in view)
    if request.target is Target.END and has_writes and furthest not in writers:
        writers.append(furthest)
    # A promoted standby is the successor even before its first backup.
    for cluster in facts.clusters:
        if cluster.is_promoted and cluster.parent in writers and cluster not in writers:
            writers.append(cluster)
    serious = [cluster for cluster in writers if cluster.is_confirmed or not _began_beside_parent(cluster)] or writers

    def is_replaced(old: Cluster) -> bool:
        children = (child for cluster in serious for child in cluster.history if child.parent is old)
        return any(child.is_promoted or not is_still_candidate(old, child) for child in children)

    def is_still_candidate(old: Cluster, child: Cluster) -> bool:
        # One repository alone may contain no sign that the original was still running.
        if _began_beside_parent(child) and not (request.repository or request.policy):
            return True
        states = (state for contents in view for state in contents.list_stored_states(old))
        return any(state.index > child.fork_index for state in states)

    return [cluster for cluster in serious if not is_replaced(cluster)]


def _began_beside_parent(cluster: Cluster) -> bool:
    return cluster.parent is not None and cluster.first_backup_ms < cluster.parent.lost_ms


def _is_only_history(facts: Facts, view: View, head: Cluster) -> bool:
    """Return whether the repositories themselves show that all their backups lead to one cluster."""
    writers = {cluster for cluster in facts.clusters if any(contents.has_backups(cluster) for contents in view)}
    is_whole = len(view) == len(facts.repositories)
    return writers <= head.history.keys() and all(
        cluster.is_promoted or (cluster.is_evident_successor and is_whole) or writers == {head}
        for cluster in head.history
        if cluster.parent is not None
    )


def _interpret_in(facts: Facts, request: Request, view: View) -> Meaning:
    if request.target in (Target.ID, Target.SHORT_ID):
        return _interpret_snapshot(request, view, facts.snapshots[request.value])
    if request.target is Target.LABEL:
        return _interpret_label(facts, request, view)

    if head := request.source or request.asker:
        meanings = [_interpret_in_history(facts, request, view, head)]
        # A restored cluster without snapshots may be answered from the original's backups, even from later ones.
        while not request.source and head.parent and not any(one.list_snapshots(head) for one in view):
            head = head.parent
            meanings.append(_interpret_in_history(facts, request, view, head))
        if request.asker and not any(one.list_snapshots(head) for one in view):
            # The repository contains only other histories, so the request can only mean one of these.
            meanings += (_interpret_in_history(facts, request, view, one) for one in _list_heads(facts, request, view))
        if len(meanings) > 1:
            return Meaning([answer for meaning in meanings for answer in meaning.answers])
        return meanings[0]

    heads = _list_heads(facts, request, view)
    meanings = [_interpret_in_history(facts, request, view, head) for head in heads]
    if len(heads) == 1:
        return Meaning(meanings[0].answers, meanings[0].is_clear and _is_only_history(facts, view, heads[0]))
    # With several candidates, only what they have in common is right.
    answers = (answer for meaning in meanings for answer in meaning.answers)
    return Meaning([answer for answer in answers if all(answer in meaning.answers for meaning in meanings)])


# --- which moment


def _interpret_snapshot(request: Request, view: View, snapshot: Snapshot) -> Meaning:
    is_present = any(snapshot in contents.snapshots for contents in view)
    is_own = request.asker is None or request.asker.includes(snapshot.cluster, snapshot.index)
    fits = request.policy in ("", snapshot.policy) and request.source in (None, snapshot.cluster)
    return Meaning([snapshot], is_present and is_own and fits)


def _interpret_label(facts: Facts, request: Request, view: View) -> Meaning:
    """A label means the only snapshot that has ever had it, also if the others were deleted or went elsewhere."""
    holders = [holder for holder in facts.list_holders(request.value) if request.source in (None, holder.cluster)]
    local = [holder for holder in holders if any(contents.name in holder.repositories for contents in view)]
    if len(local) != 1:
        return Meaning()
    [snapshot] = local
    if any(other is not snapshot and snapshot.cluster.includes(other.cluster, other.index) for other in holders):
        return Meaning()
    meaning = _interpret_snapshot(request, view, snapshot)
    return Meaning(meaning.answers, meaning.is_clear and len(facts.list_holders(request.value)) == 1)


def _interpret_in_history(facts: Facts, request: Request, view: View, head: Cluster) -> Meaning:
    match request.target:
        case Target.LATEST:
            meaning = _interpret_latest(request, view, head)
        case Target.END:
            meaning = _interpret_end(view, head)
        case Target.TIME:
            meaning = _interpret_time(request, view, head)
        case _:
            marks = facts.statements if request.target is Target.BEFORE else facts.restore_points
            meaning = _interpret_mark(request, view, head, marks[request.value])
    has_snapshots = any(contents.list_snapshots(head) for contents in view)
    has_policy = any(request.policy in ("", snapshot.policy) for contents in view for snapshot in contents.snapshots)
    return Meaning(meaning.answers, meaning.is_clear and has_snapshots and has_policy)


def _find_newest_state(view: View, head: Cluster) -> State | None:
    for cluster, last_index in head.history.items():
        states = (state for contents in view for state in contents.list_stored_states(cluster))
        if newest := max((state for state in states if state.index <= last_index), default=None):
            return newest
    return None


def _has_restorable_end(contents: Contents, cluster: Cluster) -> bool:
    ends = [snapshot.index for snapshot in contents.list_snapshots(cluster)]
    return contents.find_last_index(cluster) in (*ends, *(span.until for _, span in contents.iter_replays(cluster)))


def _interpret_end(view: View, head: Cluster) -> Meaning:
    if (newest := _find_newest_state(view, head)) is None:
        return Meaning()
    furthest = max(view, key=lambda contents: contents.find_last_index(head))
    return Meaning([newest], _has_restorable_end(furthest, head))


def _interpret_latest(request: Request, view: View, head: Cluster) -> Meaning:
    snapshots = [
        snapshot
        for contents in view
        for snapshot in contents.snapshots
        if head.includes(snapshot.cluster, snapshot.index) and request.policy in ("", snapshot.policy)
    ]
    if not snapshots:
        return Meaning()
    latest = max(snapshots, key=lambda snapshot: snapshot.time_ms)
    replays = [replay for contents in view for replay in contents.iter_replays(latest.cluster)]
    archived_index = min(max((span.until for _, span in replays), default=0), head.history[latest.cluster])
    if request.command is Command.RESTORE:
        # A restore would lose all later changes.
        lost = [state for state in latest.cluster.states if state.index > latest.index]
        is_clear = _find_newest_state(view, head) == latest.state and _interpret_end(view, head).is_clear
    else:
        lost = list(_list_lost_writes(request, latest))
        is_clear = not lost
    if any(state.index <= archived_index for state in lost):
        return Meaning()
    return Meaning([latest], is_clear and latest.cluster is head)


def _list_lost_writes(request: Request, snapshot: Snapshot) -> Iterator[State]:
    """Yield the writes after a snapshot whose record is now deleted, or would be overwritten by the recovery."""
    asker = request.asker
    if asker is None or request.command not in (Command.REPLACE, Command.SKIP, Command.OVERWRITE):
        return
    if not asker.includes(snapshot.cluster, snapshot.index):
        return
    current = asker.states[-1].records or {}
    recovered = snapshot.state.records or {}
    states = [
        state for cluster in reversed(asker.history) for state in cluster.states if asker.includes(cluster, state.index)
    ]
    for before, after in pairwise(states):
        if after.index > snapshot.index:
            for name, _ in (after.records or {}).items() - (before.records or {}).items():
                is_overwritten = request.command is Command.REPLACE or (
                    request.command is Command.OVERWRITE and name in recovered
                )
                if name not in current or is_overwritten:
                    yield after


def _interpret_time(request: Request, view: View, head: Cluster) -> Meaning:
    time_ms = request.value
    cluster = head
    while time_ms < cluster.born_ms and cluster.parent is not None:
        # What a replaced primary wrote after the takeover belongs to nobody's history.
        if cluster.is_promoted and cluster.parent.get_state_at(time_ms).index > cluster.fork_index:
            return Meaning()
        cluster = cluster.parent
    is_covered = any(
        snapshot.time_ms < time_ms < span.until_ms for one in view for snapshot, span in one.iter_replays(cluster)
    )
    is_inherited = any(state.time_ms > time_ms and head.includes(cluster, state.index) for state in cluster.states)
    is_clear = is_covered and (cluster is head or (is_inherited and not request.source))
    return Meaning([cluster.get_state_at(time_ms)], is_clear)


def _interpret_mark(request: Request, view: View, head: Cluster, mark: Mark) -> Meaning:
    knowing = [one for one in view if request.target is Target.BEFORE or request.value in one.point_names]
    replays = (replay for contents in knowing for replay in contents.iter_replays(mark.cluster))
    is_covered = any(snapshot.index < mark.index <= span.until for snapshot, span in replays)
    is_own = mark.cluster is head or (head.includes(mark.cluster, mark.index) and not request.source)
    return Meaning([mark.state], is_covered and is_own)
