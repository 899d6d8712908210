"""The cheapest cluster with continuous backup: one node, and rows whose history the test knows."""

import contextlib
import json
import re
import shlex
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from dev.harness.archiving import CONTINUOUS_POLICY, turn_on, wait_until_restorable
from dev.harness.cli import Answer, quiesce, user_environment
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.text import format_exact_time


class Shop:
    """One node with continuous backup, as its operator sees it. Each row has a tag, and a class of its own."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.address = str(cluster.repository)
        self._environment = user_environment() | {
            "QUIESCE_CLUSTER": cluster.addresses,
            "QUIESCE_COORDINATOR": cluster.coordinator_address,
        }

    def try_run(self, *words: str) -> Answer:
        shutil.rmtree(self.cluster.directory / "restored", ignore_errors=True)
        return quiesce(*words, directory=self.cluster.directory, environment=self._environment, timeout_s=150)

    def run(self, *words: str) -> str:
        answer = self.try_run(*words)
        assert not answer.code, answer
        return answer.output

    def insert(self, tag: str, *, wait: bool = True) -> str:
        """Write a row, and return a true time after it."""
        with self.cluster.client() as client:
            client.database("shop").command(f"CREATE CLASS tag_{tag} EXTENDS Row")
            client.database("shop").command(f"INSERT INTO tag_{tag} SET n = 1")
        time_ms = time.clock_gettime_ns(time.CLOCK_REALTIME) // 10**6 + 20
        if wait:
            wait_until_restorable(self.cluster)
        return format_exact_time(time_ms)

    def read_tags(self, *source: str) -> str:
        output = self.run("console", *source, "--database", "shop", "-c", "SELECT FROM Row", "--output", "json")
        return "".join(sorted(set(re.findall(r"tag_(\w)", output))))

    def restore(self, *source: str) -> Answer:
        return self.try_run("restore", "--repository", self.address, "--data", "restored", "--nodes", "1", *source)

    def run_offered_restore(self, text: str) -> str:
        return self.run(*shlex.split(re.findall(r"quiesce (restore \S+ --at [^`\n]+)", text)[-1]), "--nodes", "1")

    def back_up(self) -> None:
        self.run("backup", "--policy", CONTINUOUS_POLICY)
        wait_until_restorable(self.cluster)

    def wait_for_status(self, is_expected: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        status: dict[str, Any] = {}

        def check_status() -> object:
            status.update(json.loads(self.try_run("status", "--output", "json").output))
            return is_expected(status)

        try:
            until(check_status, 20, "the expected status", every_s=0.5)
        except TimeoutError as error:
            raise TimeoutError(f"{status}\n{self.cluster.coordinator.tail()}") from error
        return status

    def wait_for_conditions(self, *expected: str) -> dict[str, Any]:
        """Wait until the status has exactly these severities and kinds. Those of the test machine do not count."""
        # The report of a weaker policy stays for a day, whatever the test does afterwards.
        ignored = {"warning drill-overdue", "warning repository-low", "warning protection-weakened"}
        return self.wait_for_status(
            lambda status: (
                {f"{entry['severity']} {entry['kind']}" for entry in status["conditions"]} - ignored == {*expected}
            )
        )


@contextlib.contextmanager
def open_shop(directory: Path, **options: Any) -> Iterator[Shop]:
    with Cluster(directory, size=1, **options) as cluster:
        (shop := Shop(cluster)).run("console", "-c", "CREATE DATABASE shop; CREATE CLASS Row")
        turn_on(cluster)
        yield shop
