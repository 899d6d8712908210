"""What must keep working during an attack: a user of another database, `quiesce status`, and backups.

with Bystanders(cluster).unharmed():
    ...  # Begin the attack. It must still be in force at the end of this block.
...  # End the attack.
"""

import json
import os
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from dev.harness.cli import quiesce, user_environment
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client, create

DATABASE = "bystanders"
# The library repeats refused calls for this long. Generous, because other tests also need the processors.
_TIMEOUT_S = 30.0
_PAUSE_S = 0.1


class Bystanders:
    """The database `bystanders`, its user, and an administrator, in a running cluster with certificates.

    Create one for each cluster. They all have tokens of users: the certificate of the tests would make them daemons.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.user_token = self.create_user("bystander", ["developer"], database=DATABASE)
        self.admin_token = self.create_user("bystanders-admin", ["admin"])
        with cluster.client() as client:
            client.database(DATABASE).create_class("Visit")
        self._rounds = 0

    def create_user(self, name: str, roles: Sequence[str], *, database: str = "") -> str:
        """Create a user, for example an attacker, and return its token. It is limited to the new `database`."""
        with self.cluster.client() as client:
            if database:
                client.create_database(database)
            client.users.create(name, roles=roles, databases=[database] if database else [])
            return client.users.create_token(name, description="a test").token

    def connect(self, token: str, *, timeout_s: float = _TIMEOUT_S) -> Client:
        """Return a client that presents a token."""
        return Client(self.cluster.addresses, ca=os.environ["QUIESCE_CA"], token=token, timeout=timeout_s)

    @contextmanager
    def unharmed(self) -> Iterator[None]:
        """Let the user work during the block, without a failed request. At its end, check everything once more."""
        stop = threading.Event()
        with ThreadPoolExecutor(1) as threads:
            working = threads.submit(self._work_until, stop)
            try:
                yield
                self.check()
                goal = self._rounds + 2
                until(lambda: self._rounds >= goal or working.done(), 120, "the bystander is served")
            finally:
                stop.set()
            working.result()

    def check(self) -> None:
        """Check that a new client of the user is served, that `quiesce status` answers, and that a backup succeeds."""
        with self.connect(self.user_token) as client:
            _use_database(client)
        environment = user_environment() | {
            "QUIESCE_CA": os.environ["QUIESCE_CA"],
            "QUIESCE_TOKEN": self.admin_token,
            "QUIESCE_CLUSTER": self.cluster.addresses,
            "QUIESCE_COORDINATOR": self.cluster.coordinator_address,
        }
        del environment["QUIESCE_CERTIFICATES"]
        backup = quiesce("backup", environment=environment, timeout_s=120)
        assert backup.code == 0, backup.error
        # Its exit code reports conditions, such as a missing policy.
        status = quiesce("status", "--output", "json", environment=environment)
        assert status.output, status.error
        report = json.loads(status.output)
        assert report["nodes"], report
        assert any(coordinator["answers"] for coordinator in report["coordinators"]), report
        self.cluster.check_alive()

    def _work_until(self, stop: threading.Event) -> None:
        with self.connect(self.user_token) as client:
            while not stop.wait(_PAUSE_S):
                _use_database(client)
                self._rounds += 1


def _use_database(client: Client) -> None:
    """Write, read, and run a query, which needs a view."""
    database = client.database(DATABASE)
    rid = database.write([create({"seen": True}, class_name="Visit")])[0].rid
    assert database.get([rid])
    assert list(database.query("SELECT FROM Visit LIMIT 1"))
