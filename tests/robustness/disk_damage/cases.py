"""Turns a seed into a case: what is damaged, how, and what happens around the damage."""

from dataclasses import dataclass, replace
from enum import StrEnum
from random import Random

from tests.robustness.disk_damage.files import Damage, Target


class NodeState(StrEnum):
    STOPPED = "stopped"
    KILLED = "killed"
    RUNNING = "running"


class Sequel(StrEnum):
    """What happens after the damaged node serves again, possibly with damage that it has not found yet."""

    NOTHING = "nothing"
    BACKUP = "a backup"
    # This moves the archiver's stream to the damaged node.
    ROLLING_RESTART = "a restart of the other nodes"
    # The only exception to "one node": applied entries must not matter on any number of nodes.
    SECOND_LOG = "the same damage on a second node"


class SecondEvent(StrEnum):
    """What happens to the rest of the cluster while the damage is still hidden, or is being repaired."""

    NOTHING = "nothing"
    # In these two, another node may need a state transfer from the damaged node.
    REPLACEMENT = "the replacement of another node"
    LONG_ABSENCE = "an absence of another node that exceeds the retained log"
    SHORT_ABSENCE = "a short absence of another node"
    ELECTION = "an election"


_SECOND_EVENT_WEIGHTS = {
    SecondEvent.NOTHING: 10,
    SecondEvent.REPLACEMENT: 3,
    SecondEvent.LONG_ABSENCE: 3,
    SecondEvent.SHORT_ABSENCE: 1,
    SecondEvent.ELECTION: 3,
}


@dataclass(frozen=True)
class Case:
    seed: int
    target: Target
    damage: Damage
    state: NodeState
    is_leader: bool = False
    sequel: Sequel = Sequel.NOTHING
    second_event: SecondEvent = SecondEvent.NOTHING

    def __str__(self) -> str:
        role = "leader" if self.is_leader else "follower"
        sequel = "" if self.sequel is Sequel.NOTHING else f", then {self.sequel}"
        second_event = "" if self.second_event is SecondEvent.NOTHING else f", with {self.second_event}"
        return f"{self.target}, {self.damage}, {self.state} {role}{second_event}{sequel}"


# If they go unnoticed, the first two make a node serve wrong records, and the third leaves a cluster without a leader.
_REGRESSIONS = (
    Case(0, Target.MANIFEST, Damage.TAIL_CUT, NodeState.STOPPED, sequel=Sequel.ROLLING_RESTART),
    Case(1, Target.OLD_WAL, Damage.EMPTIED, NodeState.KILLED),
    Case(2, Target.OLD_SEGMENT, Damage.FLIPPED, NodeState.RUNNING, sequel=Sequel.SECOND_LOG),
)
_REGRESSION_PERIOD = 100


def _list_damages(target: Target) -> list[Damage]:
    match target:
        case Target.DATA_DIRECTORY:
            # Without any file, it is a lost disk, which an operator must replace.
            return [Damage.OLDER]
        case Target.STORE_DIRECTORY | Target.LOG_DIRECTORY:
            return [Damage.EMPTIED, Damage.DELETED, Damage.OLDER]
        case Target.IDENTITY:
            # It has only one version.
            return [damage for damage in Damage if damage is not Damage.OLDER]
        case _:
            return list(Damage)


def draw_case(seed: int) -> Case:
    """Return the case of a seed. Consecutive seeds go through all pairs of target and damage before one repeats."""
    if seed % _REGRESSION_PERIOD < len(_REGRESSIONS):
        return replace(_REGRESSIONS[seed % _REGRESSION_PERIOD], seed=seed)
    pairs = [(target, damage) for target in Target for damage in _list_damages(target)]
    round_number, position = divmod(seed, len(pairs))
    Random(round_number).shuffle(pairs)
    target, damage = pairs[position]
    random = Random(f"case {seed}")
    states = list(NodeState)
    if target in (Target.OLD_WAL, Target.LAST_WAL):
        # A clean stop leaves only an empty WAL.
        states.remove(NodeState.STOPPED)
    [sequel] = random.choices([Sequel.NOTHING, Sequel.BACKUP, Sequel.ROLLING_RESTART], [8, 1, 1])
    state = random.choice(states)
    is_leader = random.random() < 0.5
    [second_event] = random.choices(list(_SECOND_EVENT_WEIGHTS), list(_SECOND_EVENT_WEIGHTS.values()))
    return Case(seed, target, damage, state, is_leader, sequel, second_event)
