"""A revocation also holds for calls that are open or queued, and the last administrator is protected."""

import contextlib
import queue
import secrets
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from dev.harness.cluster import Cluster
from dev.harness.protocol import PUBLIC_PACKAGE, list_methods
from dev.harness.waiting import until
from quiesce import Client, Coordinator
from quiesce.errors import LastAdministrator
from quiesce.v1.access_pb2 import RIGHT_PUBLIC
from quiesce.v1.orientdb_files_pb2 import ImportHeader, ImportRequest
from quiesce.v1.records_pb2 import CombineRequest, GetRequest, ScanRequest, WriteRequest
from quiesce.v1.recoveries_pb2 import UploadRequest
from quiesce_core.server.access import MethodAccess
from tests.support.e2e.people import DATABASE, write_people
from tests.support.e2e.users import COORDINATOR_SERVICES, channel_to, read_refusal, refusal

UNAUTHENTICATED = grpc.StatusCode.UNAUTHENTICATED
PERMISSION_DENIED = grpc.StatusCode.PERMISSION_DENIED
# All other methods get an empty request.
REQUESTS: dict[str, Message] = {
    "/quiesce.v1.OrientDbFiles/Import": ImportRequest(header=ImportHeader(database=DATABASE)),
    "/quiesce.v1.Recoveries/Upload": UploadRequest(header=UploadRequest.Header(file_name="file")),
    "/quiesce.v1.Records/Combine": CombineRequest(parts=[CombineRequest.Part(get=GetRequest(database=DATABASE))]),
    "/quiesce.v1.Records/Get": GetRequest(database=DATABASE),
    "/quiesce.v1.Records/Scan": ScanRequest(database=DATABASE, whole_database=True),
    "/quiesce.v1.Records/Write": WriteRequest(database=DATABASE),
}


@pytest.fixture
def user(people: Client) -> Iterator[str]:
    """The name of a new user who has every right of the public protocol."""
    name = f"user-{secrets.token_hex(4)}"
    people.users.create(name, roles=["admin", "purger"])
    yield name
    for remaining in people.users.list():
        people.users.delete(remaining.name)


def open_call(channel: grpc.Channel, method: str, token: str) -> tuple[Any, Callable[[], None]]:
    """Open a call without its request. Return the call, and a function that sends the request."""
    requests = queue.SimpleQueue[bytes | None]()
    metadata = (("authorization", f"Bearer {token}"),)
    start_call: Any = channel.stream_stream(method)
    call = start_call(iter(requests.get, None), metadata=metadata, timeout=30)

    def send_request() -> None:
        requests.put(REQUESTS[method].SerializeToString() if method in REQUESTS else b"")
        requests.put(None)

    return call, send_request


def is_coordinator_method(method: str) -> bool:
    return method.split("/")[1].rpartition(".")[2] in COORDINATOR_SERVICES


def send_request_late(
    cluster: Cluster, method: str, token: str, revoke: Callable[[], object]
) -> grpc.StatusCode | None:
    """Open a call, run `revoke` once the call is admitted, and only then send the request. Return the refusal."""
    if is_coordinator_method(method):
        address = cluster.coordinator_address
        probe = "/quiesce.v1.Snapshots/Delete"
    else:
        address = cluster.members[cluster.leader()]
        probe = "/quiesce.v1.Users/WhoAmI"
    with channel_to(address) as channel:
        call, send_request = open_call(channel, method, token)
        # The server admits the calls of a connection in order.
        assert refusal(channel, probe, token) not in (UNAUTHENTICATED, PERMISSION_DENIED)
        revoke()
        send_request()
        return read_refusal(call)


@pytest.mark.promise("P14", fault="the request arrives after its token was revoked")
def test_every_method_refuses_a_request_that_arrives_after_the_revocation(
    cluster: Cluster, people: Client, user: str
) -> None:
    for method in list_methods(PUBLIC_PACKAGE):
        access = MethodAccess(None, method)
        # A coordinator caches tokens for monitoring and repairs. `quiesce web` passes the token on to the nodes.
        is_cached = is_coordinator_method(method) and not access.needs_confirmed_token
        if access.required_right == RIGHT_PUBLIC or is_cached or ".Query/" in method:
            continue
        token = people.users.create_token(user).token
        code = send_request_late(cluster, method, token, lambda: people.users.revoke_tokens(user))
        assert code is UNAUTHENTICATED, method


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"locked": True}, UNAUTHENTICATED),
        ({"roles": []}, PERMISSION_DENIED),
        ({"databases": ["other"]}, PERMISSION_DENIED),
    ],
    ids=["locked", "role removed", "database removed"],
)
def test_request_that_arrives_after_a_change_of_its_user_is_refused(
    cluster: Cluster, people: Client, user: str, change: dict[str, Any], expected: grpc.StatusCode
) -> None:
    for method in [*REQUESTS, "/quiesce.v1.Snapshots/Delete"]:
        token = people.users.create_token(user).token
        code = send_request_late(cluster, method, token, lambda: people.users.update(user, **change))
        assert code is expected, method
        people.users.update(user, roles=["admin"], databases=[], locked=False)


def test_open_call_continues_if_its_user_keeps_what_it_needs(cluster: Cluster, people: Client, user: str) -> None:
    token = people.users.create_token(user).token

    def demote() -> None:
        people.users.update(user, roles=["reader"], databases=[DATABASE])

    assert send_request_late(cluster, "/quiesce.v1.Records/Scan", token, demote) is None


@pytest.mark.promise("P14", fault="a follower has not yet applied the revocation")
def test_follower_that_was_behind_reveals_nothing_to_a_revoked_token(
    cluster: Cluster, people: Client, user: str
) -> None:
    token = people.users.create_token(user).token
    follower = cluster.followers()[0]
    reads = [f"/quiesce.v1.{name}" for name in ("Records/Get", "Records/Scan", "Records/Combine", "Databases/List")]
    with channel_to(cluster.members[follower]) as channel, Client(cluster.members[cluster.leader()]) as leader:
        assert refusal(channel, "/quiesce.v1.Databases/List", token) is None
        cluster.nodes[follower].pause()
        try:
            # The follower applies these writes first, so it admits the calls before it knows of the revocation.
            write_people(leader, 3_000)
            leader.users.revoke_tokens(user)
            calls = {}
            # Several `Get` calls are executed as one batch.
            for method in reads * 4:
                call, send_request = open_call(channel, method, token)
                send_request()
                calls[call] = method
        finally:
            cluster.nodes[follower].resume()
        for call, method in calls.items():
            assert read_refusal(call) is UNAUTHENTICATED, method


def test_queued_backups_of_a_deleted_user_are_cancelled(cluster: Cluster, people: Client, user: str) -> None:
    write_people(people, 3_000)
    people.users.create("cron", roles=["backup"])
    with contextlib.ExitStack() as stack:
        backups = stack.enter_context(cluster.backups())
        slow = backups.create(full=True, rate_limit=1_000)
        queued = {"keys": backups.create().id}
        for name in (user, "cron"):
            token = people.users.create_token(name).token
            coordinator = stack.enter_context(Coordinator(cluster.coordinator_address, token=token))
            queued[name] = coordinator.backups.create().id

        # Logging out does not cancel a backup.
        people.users.revoke_tokens("cron")
        people.users.delete(user)
        until(lambda: backups.get(queued[user]).state == "cancelled", 30, "the backup leaves the queue")
        assert [backups.get(queued[name]).state for name in ("keys", "cron")] == ["queued", "queued"]

        # A job is also checked when its turn comes.
        people.users.update("cron", roles=["monitor"])
        backups.cancel(queued["keys"])
        slow.cancel()
        until(lambda: backups.get(queued["cron"]).state == "cancelled", 30, "the backup does not run")


def test_last_administrator_cannot_be_removed(cluster: Cluster, people: Client, user: str) -> None:
    with Client(cluster.addresses, token=people.users.create_token(user).token) as admin:
        # Neither of these users could take over.
        admin.users.create("restricted", roles=["admin"], databases=[DATABASE])
        admin.users.create_token("restricted")
        admin.users.create("successor", roles=["admin"])

        changes: list[dict[str, Any]] = [{"roles": ["operator"]}, {"databases": [DATABASE]}, {"locked": True}]
        for change in changes:
            with pytest.raises(LastAdministrator):
                admin.users.update(user, **change)
        with pytest.raises(LastAdministrator):
            admin.users.delete(user)

        admin.users.create_token("successor")
        admin.users.delete(user)
