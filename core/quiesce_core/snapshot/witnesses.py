"""The rule by which a store and its copies count as one witness when the checksums of replicas differ.

The verification of a snapshot, the confirmation of the archive and self-repair all use this rule. See section 4 of
docs/decisions/0204.
"""

from collections.abc import Collection, Iterable

from quiesce.internal.v1.provenance_pb2 import Provenance

# The origin of a store whose provenance was lost. Such a store may be a copy of any other.
UNKNOWN_ORIGIN = "unknown"


def count_witnesses(stores: Iterable[Provenance], *, against: str) -> int:
    """Return how many independent witnesses these stores are against the store with the id `against`.

    Stores with a common origin count as one, because a single fault could have made all of them wrong. They count
    separately once the opposing store has agreed with either of them, which proves that the copied state was equal to
    its own. `against` is empty if the opposing store is not known.
    """
    # The origins of each group of stores that counts as one witness.
    groups: list[set[str]] = []
    for store in stores:
        origins = {source for source, origin in store.origins.items() if against not in origin.agreed_stores.values()}
        if UNKNOWN_ORIGIN in origins:
            return 1
        related_groups = [group for group in groups if group & origins]
        groups = [group for group in groups if not group & origins]
        groups.append(origins.union(*related_groups))
    return len(groups)


def can_overrule(supporters: Collection[Provenance], opponents: Iterable[Provenance], voter_count: int) -> bool:
    """Return whether the supporters are a majority of independent witnesses against each of the opponents."""
    return all(2 * count_witnesses(supporters, against=opponent.store_id) > voter_count for opponent in opponents)


def list_tied_stores(stores: Iterable[Provenance]) -> list[Provenance]:
    """Return the stores that are known to contradict these stores, and that no operator has decided against."""
    ties = [tie for store in stores for tie in store.ties.values() if not tie.decision_index]
    return [Provenance(store_id=tie.store_id) for tie in ties]
