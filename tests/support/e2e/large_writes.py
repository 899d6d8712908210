"""Writes large log entries, for the scenarios with slow or cut links."""

from dev.harness.links import LinkedCluster
from dev.harness.waiting import until
from quiesce import Client, create
from quiesce.records import encode_document

RECORD_BYTES = 64 << 10
# The JSON syntax and the field names take the rest of the record.
BODY = encode_document({"@class": "Page", "text": "x" * (RECORD_BYTES - 64)})


def create_pages(client: Client) -> None:
    client.create_database("pages")
    client.database("pages").create_class("Page")


def write_pages(client: Client, size: int) -> None:
    """Write `size` bytes in one transaction, which becomes one log entry."""
    client.database("pages").write([create(BODY, class_name="Page")] * (size // RECORD_BYTES))


def wait_until_replicated(cluster: LinkedCluster, client: Client) -> None:
    index = client.admin.status(cluster.members[cluster.leader()]).proto.commit_index
    for address in cluster.members.values():
        until(lambda: client.admin.status(address).proto.applied_index >= index, 60, address)  # noqa: B023
