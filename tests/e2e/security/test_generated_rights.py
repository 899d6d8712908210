"""No method shows a user what the user must not see, after any sequence of drops, renames and recoveries.

Each customer's database contains markers. Every role asks every method for all databases, snapshots and jobs, and the
responses and errors are searched for the markers.
"""

import random
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from dev.harness.cluster import Cluster, free_ports
from dev.harness.protocol import PUBLIC_PACKAGE, list_services
from dev.harness.waiting import PATIENCE, until
from quiesce import Client
from quiesce.client import Coordinator
from quiesce.client.loop_thread import run_coroutine
from quiesce.v1.access_pb2 import RIGHT_CONNECT, RIGHT_PUBLIC, Role, right
from quiesce.v1.changes_pb2 import WatchResponse, WatchToken
from quiesce.v1.records_pb2 import CombineRequest, OpenViewResponse, ScanResponse
from quiesce.v1.snapshot_records_pb2 import ReadSnapshotSegmentsResponse
from quiesce_core.orientdb import import_database
from quiesce_core.schema.accounts import ROLE_RIGHTS
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.containers import unpack_segment
from quiesce_node.levels import LEVEL
from tests.support.core.security_classes import TEMPLATE, list_extra_statements
from tests.support.e2e.rights_probes import CHANGING_METHODS, PROBES, Fields, Secret, Target, build_default_probe
from tests.support.e2e.users import COORDINATOR_SERVICES, channel_to
from tests.support.e2e.web import running_web

METHODS = {f"{service.name}/{method.name}": method for service in list_services() for method in service.methods}
# The most that a user can do without being an administrator.
STRONGEST = ("operator", "developer")
ADMIN = ("admin",)
ROLE_SETS = [*((name.removeprefix("ROLE_").lower(),) for name, number in Role.items() if number), STRONGEST]
MARKER = re.compile(rb"(%s)mark(\d+)x" % "|".join(Secret).encode())
# These would mean that the request did not reach the method's checks.
INCONCLUSIVE = {grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.UNAUTHENTICATED}

# A marker: where it is planted, and the number of the customer whose database contains it.
Marker = tuple[Secret, int]


@dataclass(frozen=True)
class User:
    roles: tuple[str, ...]
    # The customer to whose database the user is restricted, if any.
    customer: int | None
    token: str

    def has_right(self, required_right: int) -> bool:
        rights = (ROLE_RIGHTS[Role.Value(f"ROLE_{role.upper()}")] for role in self.roles)
        return required_right in {RIGHT_PUBLIC, RIGHT_CONNECT}.union(*rights)

    def may_see(self, marker: Marker) -> bool:
        """The rule that the product must keep. It does not use the product's table of rights."""
        secret, customer = marker
        allowed_roles = {
            # The audit log shows schema changes.
            Secret.SCHEMA: {"reader", "writer", "developer", "admin", "auditor"},
            Secret.RECORD: {"reader", "writer", "developer", "admin"},
            Secret.PASSWORD: {"admin"},
            Secret.NAME: {*self.roles},
        }
        return self.customer in (None, customer) and not allowed_roles[secret].isdisjoint(self.roles)


def format_marker(secret: Secret, customer: int) -> str:
    return f"{secret}mark{customer}x"


class SharedCluster:
    """A cluster in which the name `shop` passes from customer to customer. Customer 0 keeps the database `other`."""

    def __init__(
        self, cluster: Cluster, client: Client, coordinator: Coordinator, role_sets: Sequence[tuple[str, ...]]
    ) -> None:
        self._cluster = cluster
        self._client = client
        self._coordinator = coordinator
        self._role_sets = role_sets
        self.users: list[User] = []
        self.steps: list[str] = []
        # The customer whose database is called `shop` now.
        self.owner: int | None = None
        # The id of each snapshot, and the owner of `shop` in it.
        self._snapshots: dict[str, int] = {}
        self._job_ids: list[str] = []
        self._customer_count = 0

        until(lambda: client.admin.members().level.level == LEVEL, 30, "the level has risen")
        coordinator.policies.create("always", every=86_400, continuous=1)
        client.create_database("first")
        until(lambda: self._read_log_end().cluster_id, 30, "the change log is on")
        self._log_start = self._read_log_end()
        self._add_users(customer=None)
        self._import("other")
        self._add_named_database()

    def _add_named_database(self) -> None:
        """Give customer 0 a database whose name is a marker, and let policies, jobs, a pin and a condition name it."""
        name = format_marker(Secret.NAME, 0)
        policies = self._coordinator.policies
        self._client.create_database(name)
        policies.create(name, every=86_400, databases=[name])
        job = self._coordinator.backups.create(policy=name).wait()
        self._coordinator.snapshots.pin(job.snapshot_id, f"for {name}")
        self._policy_snapshot_id = job.snapshot_id
        self._policy_job_ids = [job.id]

    def _read_log_end(self) -> WatchToken:
        [message] = self._client.raw.scan_packed("first")
        return ScanResponse.FromString(message).watch_token

    def _add_users(self, customer: int | None) -> None:
        for roles in self._role_sets:
            name = f"{'-'.join(roles)}-{customer}"
            self._client.users.create(name, roles=roles, databases=[] if customer is None else ["shop"])
            self.users.append(User(roles, customer, self._client.users.create_token(name).token))

    def _import(self, name: str) -> int:
        """Create the database of a new customer, and return the customer's number."""
        customer = self._customer_count
        self._customer_count += 1

        async def run_import() -> None:
            async with DaemonClient(self._cluster.addresses) as client:
                await import_database(client, TEMPLATE, name)

        run_coroutine(run_import())
        for statement in (
            *list_extra_statements(format_marker(Secret.RECORD, customer), format_marker(Secret.PASSWORD, customer)),
            f"CREATE PROPERTY Note.{format_marker(Secret.SCHEMA, customer)} STRING",
            "CREATE PROPERTY Note.name STRING",
            "UPDATE Note SET name = 'note'",
            "CREATE INDEX Note.name UNIQUE",
            "CREATE INDEX OUser.password NOTUNIQUE",
        ):
            self._client.database(name).command(statement)
        return customer

    def back_up(self) -> None:
        """Take a snapshot in which two records differ from the live ones, so that a preview has values to show."""
        assert self.owner is not None
        shop = self._client.database("shop")
        shop.command("UPDATE V SET copy = tag")
        snapshot_id = self._coordinator.backups.create().wait().snapshot_id
        self._snapshots[snapshot_id] = self.owner
        self._coordinator.snapshots.pin(snapshot_id, f"for {format_marker(Secret.NAME, 0)}")
        shop.command("UPDATE V REMOVE copy")

    def create(self) -> None:
        self.steps.append("create")
        self.owner = self._import("shop")
        self._add_users(self.owner)
        if not self._snapshots:
            self._coordinator.policies.create("both", every=86_400, databases=["shop", format_marker(Secret.NAME, 0)])
        self.back_up()

    def drop(self) -> None:
        self.steps.append("drop")
        self._client.drop_database("shop")
        self.owner = None

    def recover(self, number: int, *, as_copy: bool = False) -> None:
        """Recover `shop` from a snapshot. If it exists, it is renamed."""
        snapshot_id = list(self._snapshots)[number % len(self._snapshots)]
        customer = self._snapshots[snapshot_id]
        self.steps.append(f"{'copy' if as_copy else 'recover'} {customer}")
        options: Any = {"target_database": f"copy{len(self.steps)}"} if as_copy else {"replace": self.owner is not None}
        self._job_ids.append(self._coordinator.recoveries.run(snapshot_id, "shop", **options).wait().id)
        if not as_copy:
            self.owner = customer

    def recover_user(self) -> None:
        """Leave a job whose condition quotes a password. The newest snapshot must be of the live database."""
        assert self.owner is not None
        condition = f"password = '{format_marker(Secret.PASSWORD, self.owner)}'"
        job = self._coordinator.recoveries.run(
            list(self._snapshots)[-1], "shop", classes=["Staff"], where=condition, on_conflict="skip"
        )
        self._job_ids.append(job.wait().id)

    def build_target(self) -> Target:
        policy = format_marker(Secret.NAME, 0)
        return Target(
            list(self._snapshots),
            self._job_ids,
            self._log_start,
            policy,
            self._policy_snapshot_id,
            self._policy_job_ids,
        )

    def list_names(self) -> list[str]:
        names = {database.name for database in self._client.raw.list_databases()}
        return ["shop", *sorted(names - {"first", "shop", format_marker(Secret.NAME, 0)})]

    def read_log_index(self) -> int:
        return self._read_log_end().position.index


class Prober:
    """Calls the methods with raw requests, and returns the markers that come back."""

    def __init__(self, site: SharedCluster, channels: dict[str, grpc.Channel]) -> None:
        self._site = site
        self._channels = channels
        self._target = site.build_target()
        self._names = site.list_names()
        self._log_index = site.read_log_index()

    def ask(self, user: User, name: str) -> set[Marker]:
        method = METHODS[name]
        probe = PROBES.get(name) or build_default_probe(method)
        # The first requests are for `shop`. Slow methods are not asked for the copies and the renamed databases.
        databases = ["shop", "other"] if probe.is_slow else self._names
        requests = [
            build_request(method, fields, database) for database in databases for fields in probe.build(self._target)
        ]
        payloads = list(dict.fromkeys(request.SerializeToString() for request in requests))
        if not user.has_right(method.GetOptions().Extensions[right]):
            del payloads[1:]
        received = b" ".join(part for payload in payloads for part in self._call(user, method, payload))
        return {(Secret(secret.decode()), int(customer)) for secret, customer in MARKER.findall(received)}

    def _call(self, user: User, method: MethodDescriptor, payload: bytes) -> Iterator[bytes]:
        """Yield all that the user receives: the responses, and the error with its details."""
        service = method.containing_service
        channel = self._channels.get(service.name, self._channels["node"])
        start_call: Any = channel.stream_stream(f"/{service.full_name}/{method.name}")
        call = start_call(iter([payload]), metadata=[("authorization", f"Bearer {user.token}")], timeout=PATIENCE * 30)
        try:
            for encoded in call:
                yield encoded
                response = GetMessageClass(method.output_type).FromString(encoded)
                if isinstance(response, ReadSnapshotSegmentsResponse):
                    yield from (unpack_segment(part.frame, part.raw_length, part.digest) for part in response.segments)
                has_caught_up = isinstance(response, WatchResponse) and response.token.position.index >= self._log_index
                if has_caught_up or isinstance(response, OpenViewResponse):
                    break
        except grpc.RpcError:
            assert call.code() not in INCONCLUSIVE, f"{method.full_name}, {user.roles}: {call.details()}"
            error = repr((call.details(), call.trailing_metadata())).encode()
            # An error may repeat the name of the policy in the request.
            policy = self._target.policy.encode()
            yield error.replace(policy, b"") if policy in payload else error
        finally:
            call.cancel()

    def check(self, users: Iterable[User], names: Iterable[str]) -> None:
        """Fail if one of the users gets a marker that is not allowed, or an entitled user does not get one."""
        problems = []
        for name in names:
            for user in users:
                if name in CHANGING_METHODS and user.has_right(METHODS[name].GetOptions().Extensions[right]):
                    continue
                markers = self.ask(user, name)
                who = f"{name} for {user.roles} of customer {user.customer}"
                problems += [f"{who} leaks {marker}" for marker in markers if not user.may_see(marker)]
                problems += [f"{who} lacks {marker}" for marker in self._list_expected(user, name) - markers]
        assert not problems, "\n".join([f"After {self._site.steps}:", *problems])

    def _list_expected(self, user: User, name: str) -> set[Marker]:
        owner = self._site.owner
        probe = PROBES.get(name)
        if probe is None or owner is None or user.customer not in (None, owner):
            return set()
        if user.roles not in (ADMIN, STRONGEST) or (probe.is_only_for_administrators and user.roles != ADMIN):
            return set()
        return set(filter(user.may_see, ((secret, 0 if secret is Secret.NAME else owner) for secret in probe.shows)))


def build_request(method: MethodDescriptor, fields: Fields, database: str) -> Message:
    """Return a request with these fields, for this database."""
    request: Any = GetMessageClass(method.input_type)(**fields)
    if isinstance(request, CombineRequest):
        for part in request.parts:
            getattr(part, part.WhichOneof("request")).database = database
    elif "database" in method.input_type.fields_by_name:
        request.database = database
    elif method.containing_service.name == "Databases" and "name" in method.input_type.fields_by_name:
        request.name = database
    return request  # type: ignore[no-any-return]


@contextmanager
def open_site(
    directory: Path, role_sets: Sequence[tuple[str, ...]], *, with_web: bool
) -> Iterator[tuple[SharedCluster, dict[str, grpc.Channel]]]:
    """Yield the cluster, and the channels by service name. Only `quiesce web` offers the service Query."""
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(directory, size=1))
        client = stack.enter_context(cluster.client())
        coordinator = stack.enter_context(Coordinator(cluster.coordinator_address, **cluster.credentials))
        channels = dict.fromkeys(COORDINATOR_SERVICES, stack.enter_context(channel_to(cluster.coordinator_address)))
        channels["node"] = stack.enter_context(channel_to(cluster.addresses))
        if with_web:
            http_address, query_address = (f"127.0.0.1:{port}" for port in free_ports(2))
            options = ("--cluster", cluster.addresses, "--grpc", query_address)
            stack.enter_context(running_web(http_address, directory / "web.log", *options))
            channels["Query"] = stack.enter_context(grpc.insecure_channel(query_address))
        yield SharedCluster(cluster, client, coordinator, role_sets), channels


def list_public_methods() -> list[str]:
    return [name for name, method in METHODS.items() if method.containing_service.file.package == PUBLIC_PACKAGE]


def test_every_method_with_side_effects_is_classified() -> None:
    read_only = {
        name
        for name, method in METHODS.items()
        if method.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS
    }
    public = set(list_public_methods())
    assert public - read_only == (PROBES.keys() - read_only) | CHANGING_METHODS
    assert PROBES.keys() <= public - CHANGING_METHODS


@pytest.mark.long
@pytest.mark.promise("P14", fault="a database's name passes to another customer")
def test_no_method_shows_other_customers_or_passwords(tmp_path: Path) -> None:
    with open_site(tmp_path, [STRONGEST, ADMIN], with_web=False) as (site, channels):
        site.create()
        site.recover_user()
        site.drop()
        site.create()
        site.recover(0)
        prober = Prober(site, channels)
        # The unrestricted administrator may see everything.
        users = [user for user in site.users if user.customer is not None or user.roles != ADMIN]
        slow_names = {name for name, probe in PROBES.items() if probe.is_slow}
        names = set(list_public_methods()) - CHANGING_METHODS - slow_names - {"Query/Select", "Query/Command"}
        prober.check(users, sorted(names))
        prober.check([user for user in users if user.roles == STRONGEST and user.customer], ["OrientDbFiles/Export"])


@pytest.mark.long
@pytest.mark.timeout(PATIENCE * 600)
@pytest.mark.parametrize("seed", [9, 14])
def test_no_role_sees_forbidden_data_after_random_steps(tmp_path: Path, seed: int) -> None:
    choices = random.Random(seed)
    with open_site(tmp_path, ROLE_SETS, with_web=True) as (site, channels):
        site.create()
        site.recover_user()
        for _ in range(4):
            step = choices.choice(["create", "recover"] if site.owner is None else ["drop", "drop", "recover", "copy"])
            if step == "create":
                site.create()
                site.recover_user()
            elif step == "drop":
                site.drop()
            else:
                site.recover(choices.randrange(100), as_copy=step == "copy")
                site.back_up()
            # After each step, ask as the users who can see the most.
            administrators = [user for user in site.users if user.roles == ADMIN and user.customer is not None]
            Prober(site, channels).check(administrators, [name for name in PROBES if not PROBES[name].is_slow])
        Prober(site, channels).check(site.users, [name for name in METHODS if not name.startswith("NodeRestore/")])
