"""Draws the steps of a history, including those that create clusters, and asks for data in between."""

import asyncio
import logging
import random
from collections import Counter
from pathlib import Path
from typing import Any

import structlog

from quiesce.errors import (
    ChangesNotArchived,
    InvalidRequest,
    PolicyNotResumed,
    RepositoryOfOriginal,
    StandbyNotReady,
    StandbyObsolete,
)
from quiesce.text import clock_ms
from tests.robustness.recovery_choices.facts import Cluster
from tests.robustness.recovery_choices.model import Command, Request, Target
from tests.robustness.recovery_choices.requests import REFUSALS, Answer, ask, build_arguments, draw_request
from tests.robustness.recovery_choices.world import STEP_MS, World, read_records
from tests.support.cluster.sites import Site, run_sites
from tests.support.memory_directory import create_temporary_directory

_ROUTINE = {"write": 4.0, "back_up": 1.5}
_AFTER_RESTORE = {"back_up": 15.0, "resume_policies": 4.0}
# Each history concentrates on two of these themes, because a short one would otherwise reach no depth in any of them.
# See "Swarm Testing" (Groce et al., 2012).
_THEMES = (
    {"back_up_with_label": 4.0, "apply_retention": 2.5, "let_days_pass": 1.5},
    {"move_policy": 2.0, "copy": 2.0, "add_policy": 0.7, "check_repositories": 0.7},
    {"write": 7.0, "drop_class": 2.0, "create_restore_point": 1.0, "copy": 0.7},
    {"restore_trial": 2.0, "replace_lost_site": 1.5, "promote_standby": 1.5, "lose_site": 0.3},
)
# After these steps, a user is likely to ask for this target.
_SEQUELS = {"drop_class": Target.LATEST, "apply_retention": Target.LABEL, "let_days_pass": Target.LABEL}
_STEPS = 12
_MAX_CLUSTERS = 3
# Long enough for the repositories to show that a cluster is lost, rather than idle.
_OUTAGE_S = 600


def run_history(seed: int) -> Counter[str]:
    """Return how often each kind of answer and refusal has occurred. Raises AssertionError."""
    with create_temporary_directory() as directory:
        return run_sites(lambda: _run_history(seed, Path(directory)))


def list_missing_events(events: Counter[str]) -> list[str]:
    """Return the kinds of answers, refusals and incidents that have not occurred."""
    ways = [*Target, "repository", "source"]
    expected = [
        *(f"{group} by {way}" for group in ("restore", "recover") for way in (*ways, "policy")),
        *(f"read by {way}" for way in ways),
        *(f"answered {command}" for command in Command),
        *(refusal.__name__ for refusal in (*REFUSALS, PolicyNotResumed, RepositoryOfOriginal)),
        *("label of a deleted snapshot", "lagging copy", "restored cluster", "promoted cluster"),
    ]
    return [name for name in expected if not events[name]]


async def _run_history(seed: int, directory: Path) -> Counter[str]:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    # The jitter of retries must follow from the seed too.
    random.seed(seed)
    world = World(seed, directory)
    try:
        await _History(world).run()
    except Exception as error:
        error.add_note("\n".join([f"Steps of seed {seed}:", *world.log, *map(str, world.facts.repositories.values())]))
        raise
    finally:
        await world.close()
    return +world.events


class _History:
    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random

    async def run(self) -> None:
        world = self.world
        weights = dict(_ROUTINE)
        for theme in self.random.sample(_THEMES, 2):
            weights |= theme
        await world.found_production()
        await self._pause()
        await self._take_step("back_up", world.facts.clusters[0])
        for number in range(1, _STEPS + 1):
            # The youngest cluster is the most interesting one.
            clusters = list(world.running)
            cluster = self.random.choice([*clusters, clusters[-1]])
            own_weights = weights if cluster.is_confirmed else weights | _AFTER_RESTORE
            [step] = self.random.choices(list(own_weights), list(own_weights.values()))
            await self._take_step(step, cluster)
            if not world.running:
                break
            if step in _SEQUELS:
                await self._ask_running_clusters(2, _SEQUELS[step])
            if number % 6 == 0:
                await self._ask_running_clusters(4)
            if number == _STEPS // 2:
                await self._ask_for_restores(3)
        for cluster in list(world.running):
            await world.lose(cluster)
        world.observe()
        await self._ask_for_restores(9)

    async def _take_step(self, name: str, cluster: Cluster) -> None:
        world = self.world
        world.log.append(f"{clock_ms()} {cluster.id:.10}: {name}")
        await (getattr(self, name, None) or getattr(world, name))(cluster)
        await self._pause()

    async def _pause(self) -> None:
        # A change file is written every two seconds, so the archive sometimes lags.
        await asyncio.sleep(STEP_MS / 1000 * self.random.choice((1, 1, 3)))
        self.world.observe()

    async def _ask_running_clusters(self, count: int, target: Target | None = None) -> None:
        world = self.world
        for _ in range(count):
            asker = self.random.choice(list(world.running))
            await ask(world, world.running[asker], draw_request(world, asker, target))

    async def _ask_for_restores(self, count: int) -> None:
        site = await self._prepare_empty_site()
        await ask(self.world, site, Request(Command.RESTORE, Target.END))
        for _ in range(count - 1):
            await ask(self.world, site, draw_request(self.world, asker=None))
        await site.stop()

    async def _prepare_empty_site(self) -> Site:
        site = self.world.create_site()
        await site.await_restore()
        return site

    async def _restore(self, request: Request, **options: Any) -> tuple[Site, Answer] | None:
        """Restore into a new site, unless that is refused. Return the site and the plan."""
        world = self.world
        world.log.append(f"  {request}")
        if len(world.facts.clusters) == _MAX_CLUSTERS:
            return None
        site = await self._prepare_empty_site()
        try:
            if not (answer := await ask(world, site, request)):
                return None
            await site.coordinator.snapshots.restore(members=site.members, **build_arguments(request), **options)
            await site.finish_restore()
        except (*REFUSALS, ChangesNotArchived, InvalidRequest):
            # A standby needs an archive to follow.
            if not options:
                raise
            return None
        finally:
            if not hasattr(site, "cluster"):
                await site.stop()
        return site, answer

    def _draw_restore(self) -> Request:
        if self.random.random() < 0.6:
            return Request(Command.RESTORE, Target.END)
        return draw_request(self.world, asker=None)

    async def _add_restored_cluster(self, site: Site) -> Cluster:
        facts = self.world.facts
        ancestor = site.cluster.lineage.ancestors[0]
        parent = facts.get_cluster(ancestor.cluster_id)
        assert read_records(site) == parent.get_state(ancestor.index).records, "the restore has other records"
        cluster = await self.world.add_cluster(site, parent=parent, fork_index=ancestor.index, is_confirmed=False)
        self.world.log.append(f"  {cluster}")
        self.world.events["restored cluster"] += 1
        return cluster

    # --- steps

    async def lose_site(self, cluster: Cluster) -> None:
        await self.world.lose(cluster)

    async def restore_trial(self, _cluster: Cluster) -> None:
        if restored := await self._restore(self._draw_restore()):
            await self._add_restored_cluster(restored[0])

    async def replace_lost_site(self, lost: Cluster) -> None:
        world = self.world
        if len(world.facts.clusters) == _MAX_CLUSTERS:
            return
        await world.lose(lost)
        if is_late := self.random.random() < 0.7:
            await world.skip_time(_OUTAGE_S)
        world.observe()
        if not (restored := await self._restore(self._draw_restore())):
            return
        site, answer = restored
        cluster = await self._add_restored_cluster(site)
        repositories = world.facts.repositories
        furthest = max(repositories.values(), key=lambda contents: contents.find_last_index(lost))
        cluster.is_evident_successor = (
            is_late
            and cluster.parent is lost
            and furthest.name == answer.origin.repository
            and not any(state.index > cluster.fork_index for state in lost.states)
            and all(any(one.iter_replays(lost)) for one in repositories.values() if one.has_backups(lost))
        )
        await self._pause()
        await world.resume_policies(cluster)

    async def promote_standby(self, old: Cluster) -> None:
        """Promote a standby by force. Its primary may write once more before it is lost."""
        world = self.world
        followable = [name for name, contents in world.facts.repositories.items() if any(contents.iter_replays(old))]
        if not followable:
            return
        request = Request(Command.RESTORE, Target.END, repository=self.random.choice(followable), source=old)
        if not (restored := await self._restore(request, standby=True)):
            return
        site = restored[0]
        try:
            promotion = await site.coordinator.standby.promote(force=True, without_catch_up=self.random.random() < 0.3)
        except StandbyNotReady, StandbyObsolete:
            await site.stop()
            return
        fork_index = promotion.proto.replication.cursor.position.index
        cluster = await world.add_cluster(site, parent=old, fork_index=fork_index, is_promoted=True)
        assert cluster.states[0].records == old.get_state(fork_index).records, "the standby has other records"
        world.log.append(f"  {cluster}")
        world.events["promoted cluster"] += 1
        await self._pause()
        if self.random.random() < 0.4:
            await world.write(old)
            await self._pause()
        await world.lose(old)
