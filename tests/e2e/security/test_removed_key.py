"""The key of a removed node loses its rights on the nodes, on the coordinator, and on the internal port."""

import os
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.addresses import to_internal_address
from quiesce.client import Coordinator
from quiesce.client.loop_thread import run_coroutine
from quiesce.errors import CertificateRejected, NodeRemoved, Unavailable
from quiesce.internal.v1.peer_pb2 import GetAcknowledgedRequest, GetAcknowledgedResponse, PeerHello
from quiesce_core.server.certificates import issue_certificate
from quiesce_core.server.signed_tokens import sign_token
from quiesce_node.raft.transport import call_peer


@pytest.mark.long
def test_key_of_a_removed_node_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = Path(os.environ["QUIESCE_CA"])
    directory = tmp_path / "node-3-certificate"
    issue_certificate(authority.parent, "node-3", directory, days=1)
    token = sign_token(directory / "tls.crt", directory / "tls.key")
    cluster = Cluster(tmp_path)
    cluster.nodes[3].arguments += ["--certificates", str(directory)]
    with (
        cluster,
        cluster.client() as admin,
        Client(cluster.members[1], ca=authority, token=token) as client,
        Coordinator(cluster.coordinator_address, ca=authority, token=token) as coordinator,
    ):
        client.create_database("before")
        coordinator.policies.list()

        cluster_id = admin.admin.remove_node(3, force=True).cluster_id
        assert cluster.nodes[3].wait_for_failure() is NodeRemoved

        def is_refused_by_coordinator() -> bool:
            try:
                coordinator.policies.list()
            except CertificateRejected:
                return True
            return False

        until(is_refused_by_coordinator, 30, "the coordinator has seen the removal")
        with pytest.raises(CertificateRejected, match="node 3, which was removed"):
            client.create_database("after")

        monkeypatch.setenv("QUIESCE_CERTIFICATES", str(directory))
        call = call_peer(
            1,
            to_internal_address(cluster.members[1]),
            PeerHello.METHOD_GET_ACKNOWLEDGED,
            PeerHello(cluster_id=cluster_id, from_node_id=1003),
            GetAcknowledgedRequest(),
            GetAcknowledgedResponse,
            timeout_s=20,
        )
        with pytest.raises(Unavailable, match="node 3, which was removed"):
            run_coroutine(call)
