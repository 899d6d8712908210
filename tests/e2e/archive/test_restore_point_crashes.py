"""Kills all daemons at random moments, and checks in the bucket alone what the returned calls had promised."""

import contextlib
import itertools
import json
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from dev.harness.waiting import until
from quiesce import Client
from quiesce.client import Coordinator
from quiesce.errors import QuiesceError
from quiesce.records import create
from tests.support.e2e.people import DATABASE, person
from tests.support.e2e.production import Production, turn_on_in_production

pytestmark = pytest.mark.timeout(1800)
_FIRST_NUMBER = 1_000


class Workload:
    """Clients that write numbered people, create restore points and wait for the archive, and their responses."""

    def __init__(self) -> None:
        self._numbers = itertools.count(_FIRST_NUMBER)
        # The log index of each acknowledged write, by number.
        self.log_indexes: dict[int, int] = {}
        # The writes that failed, and so may or may not have been applied.
        self.uncertain: set[int] = set()
        # The writes for which the wait has returned.
        self.awaited: set[int] = set()
        # The log index of each restore point that was returned, by name.
        self.points: dict[str, int] = {}

    def write(self, client: Client) -> int:
        number = next(self._numbers)
        self.uncertain.add(number)
        result = client.database(DATABASE).write([create(person(number), class_name="Person")])
        self.log_indexes[number] = result.log_index
        self.uncertain.remove(number)
        return number

    def write_and_wait(self, client: Client, coordinator: Coordinator) -> None:
        number = self.write(client)
        coordinator.restore_points.create()
        self.awaited.add(number)

    def write_and_mark(self, client: Client, coordinator: Coordinator) -> None:
        number = self.write(client)
        point = coordinator.restore_points.create(f"after-{number}")
        self.points[point.name] = point.proto.position.index
        assert self.points[point.name] >= self.log_indexes[number]

    def run_until_killed(self, site: Production, rng: random.Random) -> None:
        """Run the clients until both kinds of call have returned, and kill all daemons a random time later."""
        is_killed = threading.Event()
        point_count = len(self.points)
        awaited_count = len(self.awaited)

        def repeat(step: Callable[[], object], pause_s: float) -> None:
            while not is_killed.wait(pause_s):
                with contextlib.suppress(QuiesceError):
                    step()

        # The clients close first, which ends the calls that the threads are waiting for.
        with (
            ThreadPoolExecutor(4) as threads,
            site.connect_application() as client,
            Coordinator(site.coordinator_address, **site.credentials) as operator,
            Coordinator(site.coordinator_address, ca=site.application_ca, token=site.application_token) as application,
        ):
            loops = [
                threads.submit(repeat, lambda: self.write(client), 0.01),
                threads.submit(repeat, lambda: self.write_and_wait(client, application), 0.0),
                threads.submit(repeat, lambda: self.write_and_wait(client, application), 0.3),
                threads.submit(repeat, lambda: self.write_and_mark(client, operator), rng.uniform(0.3, 3)),
            ]
            try:
                until(lambda: len(self.points) > point_count and len(self.awaited) > awaited_count, 120, "calls return")
                time.sleep(rng.uniform(0, 2))
                # A false promise is most likely to show just after it was made.
                promises = rng.choice([self.points, self.awaited, None])
                if promises is not None:
                    count = len(promises)
                    until(lambda: len(promises) > count, 120, "another call returns", every_s=0.001)
                site.kill()
            finally:
                is_killed.set()
        for loop in loops:
            loop.result()


def read_numbers(site: Production, target: str) -> set[int]:
    bucket = ("--repository", site.repository, "--key-file", str(site.kit), "--database", DATABASE)
    query = f"SELECT number FROM Person WHERE number >= {_FIRST_NUMBER}"
    output = site.run("console", "--at", target, *bucket, "-c", query, "--output", "json")
    lines = map(json.loads, output.splitlines())
    return {line["fields"]["number"] for line in lines if line["type"] == "row"}


@pytest.mark.long
@pytest.mark.promise("P29", fault="all daemons are killed at random moments")
@pytest.mark.parametrize("kills", [1, 12])
def test_returned_calls_survive_the_loss_of_all_daemons(production: Production, kills: int) -> None:
    site = production
    turn_on_in_production(site)
    rng = random.Random(kills)
    workload = Workload()
    checked_names: set[str] = set()
    for kill in range(kills):
        if kill:
            site.start()
        workload.run_until_killed(site, rng)

        assert workload.awaited <= read_numbers(site, "end")
        for name in workload.points.keys() - checked_names:
            expected = {number for number, index in workload.log_indexes.items() if index <= workload.points[name]}
            assert read_numbers(site, name) - workload.uncertain == expected, name
        checked_names |= workload.points.keys()

    site.lose_site()
    options = ("--repository", site.repository, "--key-file", str(site.kit))
    listed = site.run_json("restore-points", "list", *options)["restore_points"]
    assert checked_names <= {point["name"] for point in listed}
    name = max(workload.points, key=workload.points.__getitem__)
    restored = site.run_json("restore", name, *options, "--data", "restored", "--nodes", "1")
    # Each of the two databases began with 20 people.
    assert restored["records"] == 40 + len(read_numbers(site, name))
