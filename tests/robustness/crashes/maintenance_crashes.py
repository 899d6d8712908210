"""Crashes of a coordinator while it deletes the snapshots that a policy does not keep, or runs a restore drill."""

import contextlib
from pathlib import Path

from quiesce.client import Coordinator
from quiesce.errors import PolicyExists, QuiesceError
from quiesce_core.repository import open_repository
from tests.robustness.crashes.harness import CrashHarness
from tests.support.e2e.people import DATABASE
from tests.support.repository.verification import verify_snapshot

POLICY = "kept"
KEPT = 2
RUN_S = 60.0
DRILL_S = 120.0


class MaintenanceCrashes:
    """See the module. `scratch` contains the spool directories of the coordinators."""

    def __init__(self, field: CrashHarness, scratch: Path) -> None:
        self._field = field
        self._scratch = scratch

    def dies_removing(self, point: str) -> float:
        """Have it die while it carries retention out; return how long the next one took to do so."""
        field = self._field
        self._make_policy()
        while len(self._mine()) <= KEPT - 1:
            self._run()
        field.restart(field.cluster.coordinator, point)
        field.expect(field.answers, 30, "a coordinator answers")
        with Coordinator(field.cluster.coordinator_address) as coordinator:
            coordinator.backups.create(policy=POLICY)
        self._dead(point)
        field.start(field.cluster.coordinator)
        return field.expect(self._kept, RUN_S, f"{KEPT} snapshots of the policy, each whole")

    def dies_drilling(self, point: str) -> float:
        """Have it die in a drill; return how long the next drill took."""
        field = self._field
        field.expect(field.answers, 30, "a coordinator answers")
        if not field.jobs():
            # A drill needs a snapshot.
            field.back_up()
        field.restart(field.cluster.coordinator, point)
        field.expect(field.answers, 30, "a coordinator answers")
        with contextlib.suppress(QuiesceError):
            self._drill()
        self._dead(point)
        field.start(field.cluster.coordinator)
        field.expect(field.answers, 30, "a coordinator answers")
        field.expect(lambda: not self._left(), DRILL_S, "nothing left of the repeated drill on the disk")
        return field.expect(self._drills, DRILL_S, "the next drill")

    def _make_policy(self) -> None:
        self._field.expect(self._field.answers, 30, "a coordinator answers")
        with Coordinator(self._field.cluster.coordinator_address) as coordinator:
            try:
                coordinator.policies.create(POLICY, cron="0 0 1 1 *", keep_last=KEPT)
            except QuiesceError as error:
                if not isinstance(error, PolicyExists):
                    raise
                return

    def _run(self) -> None:
        """Have the policy make one more snapshot."""
        before = len(self._mine())
        with Coordinator(self._field.cluster.coordinator_address) as coordinator:
            coordinator.backups.create(policy=POLICY)
        self._field.expect(lambda: len(self._mine()) > before, RUN_S, "a run of the policy")

    def _mine(self) -> list[str]:
        manifests = open_repository(self._field.cluster.repository, create=True).list_snapshots()
        return [manifest.snapshot_id for manifest in manifests if manifest.policy == POLICY]

    def _kept(self) -> bool:
        mine = self._mine()
        repository = open_repository(self._field.cluster.repository)
        # If a process died during a removal, its note may stay for a day. It blocks nothing.
        if len(mine) != KEPT:
            return False
        for snapshot_id in mine:
            verify_snapshot(repository, snapshot_id)
        return True

    def _drill(self) -> None:
        with Coordinator(self._field.cluster.coordinator_address) as coordinator:
            assertion = (DATABASE, "SELECT count(*) >= 0 FROM V")
            coordinator.drills.run(assertions=[assertion]).wait()

    def _drills(self) -> bool:
        try:
            self._drill()
        except QuiesceError:
            return False
        return not self._left()

    def _left(self) -> list[Path]:
        return list(self._scratch.glob("spool-*/drill-*"))

    def _dead(self, point: str) -> None:
        self._field.dead(self._field.cluster.coordinator, point)
