"""Promotion markers: small objects that inform the old primary, and later restores, that a standby has taken over.

After a primary is demoted, either the standby is promoted or the demotion is cancelled. Both outcomes try to create
the same object, so at most one succeeds. The repository is not trusted, so a primary stops only for a marker with a
valid signature. lineage_rule.py decides what a marker means for a restore. See docs/formats/archive.md.
"""

import contextlib
from typing import Annotated

import msgspec

from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce_core.repository.archive.archive_format import format_archive_folder, parse_archive_folder
from quiesce_core.repository.markers import MarkerStore
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import seal_json
from quiesce_core.snapshot.manifest import Takeover

# Markers with these names never indicate a completed promotion, even if they are damaged.
_TRIAL_PREFIX = "beside-"
_CLAIM = "claim"


def list_marked_clusters(repository: Repository) -> set[str]:
    """Return the ids of the clusters for which a repository may contain markers."""
    return set(filter(None, map(parse_archive_folder, repository.objects.list_folders(storage.PROMOTIONS))))


class PromotionMarker(msgspec.Struct, frozen=True):
    """Records that cluster `successor_id` replaced a primary or, without a successor, that a demotion was cancelled."""

    successor_id: Annotated[str, msgspec.Meta(max_length=100)] = ""
    # Empty if the successor has no certificates.
    signature: str = ""
    # None in a cancellation, and in some markers from before 0.6.0.
    takeover: Takeover | None = None
    # Set only in a standby's claim, which has no successor and therefore never stops a primary.
    claimant_id: Annotated[str, msgspec.Meta(max_length=100)] = ""


class PromotionMarkers:
    """The markers about one primary in one repository. Every method may raise RepositoryUnusable."""

    def __init__(self, repository: Repository, cluster_id: str) -> None:
        self._repository = repository
        self._prefix = f"{storage.PROMOTIONS}/{format_archive_folder(cluster_id)}"
        self._store = MarkerStore(repository.objects, PromotionMarker, self._prefix)

    def put(self, marker: PromotionMarker, demoted_at: ChangePosition | None = None) -> PromotionMarker:
        """Store a marker unless one with the same name exists, and return whichever marker is now stored.

        With `demoted_at`, the marker is named after that demotion, so the first marker decides its outcome.

        Raises:
            DamagedObject: the existing marker is unreadable.
        """
        return self._put_first(f"{self._prefix}/{demoted_at or marker.successor_id}.json", marker)

    def _put_first(self, name: str, marker: PromotionMarker) -> PromotionMarker:
        if self._repository.objects.put_if_absent(name, seal_json(marker)):
            return marker
        if (stored := self._store.read(name)) is None:
            raise self._repository.build_damage_error(name, "it was deleted concurrently")
        return stored

    def read_promotions(self) -> dict[str, PromotionMarker | None]:
        """Return the promotion markers by object name, excluding cancellations. A damaged marker maps to None."""
        markers: dict[str, PromotionMarker | None] = {
            name: None
            for name, subject in self._store.list_names()
            if subject != _CLAIM and not subject.startswith(_TRIAL_PREFIX)
        }
        if markers:
            self._repository.reload_rotated_keys()
        for name in markers:
            # A damaged marker must not hide the others.
            with contextlib.suppress(DamagedObject):
                markers[name] = self._store.read(name) or PromotionMarker()
        return {name: marker for name, marker in markers.items() if marker is None or marker.successor_id}

    def list_successors(self) -> set[str]:
        """Return the ids of the clusters that claim to be promoted. Their signatures are not checked."""
        return {marker.successor_id for marker in self.read_promotions().values() if marker is not None}

    def record_trial(self, trial_id: str) -> None:
        """Record that the primary was still running after its descendant `trial_id` took a snapshot."""
        name = f"{self._prefix}/{_TRIAL_PREFIX}{format_archive_folder(trial_id)}.json"
        self._repository.objects.put_if_absent(name, seal_json(PromotionMarker()))

    def list_trials(self) -> set[str]:
        """Return the ids that `record_trial` has stored."""
        subjects = (subject for _, subject in self._store.list_names() if subject.startswith(_TRIAL_PREFIX))
        return set(filter(None, (parse_archive_folder(subject.removeprefix(_TRIAL_PREFIX)) for subject in subjects)))

    def copy_to(self, target: Repository) -> None:
        """Copy the markers that are missing from another repository.

        Raises:
            DamagedObject: a marker is unreadable. All other markers were still copied.
        """
        damages = []
        for name, _ in self._store.list_names():
            try:
                if (marker := self._store.read(name)) is not None:
                    target.objects.put_if_absent(name, seal_json(marker))
            except DamagedObject as damage:
                damages.append(damage)
        if damages:
            raise damages[0]

    def remove_promotions(self) -> None:
        """Remove the promotion markers and the claim. Cancellations remain, because they keep old tokens invalid."""
        for name in self.read_promotions():
            self._store.remove(name)
        self._store.remove(f"{self._prefix}/{_CLAIM}.json")

    def claim_succession(self, standby_id: str) -> str:
        """Claim the promotion for a standby, and return the id of the first claimant. Raises DamagedObject."""
        return self._put_first(f"{self._prefix}/{_CLAIM}.json", PromotionMarker(claimant_id=standby_id)).claimant_id
