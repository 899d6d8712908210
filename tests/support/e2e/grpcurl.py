"""Calls a daemon with grpcurl, which knows one address and never retries."""

import json
import subprocess
from dataclasses import dataclass
from typing import Any

from dev.harness.cluster import RunningCluster
from dev.harness.paths import program


@dataclass(frozen=True, slots=True)
class Reply:
    exit_code: int
    messages: list[Any]
    error: str


class GrpcurlCall:
    """One run of grpcurl, with TLS and a token, and without a name override."""

    def __init__(
        self, cluster: RunningCluster, address: str, token: str, method: str, request: Any, *options: str
    ) -> None:
        command = [program("grpcurl", "conda-forge's package grpcurl"), "-cacert", str(cluster.credentials["ca"])]
        command += ["-H", f"authorization: Bearer {token}", "-d", json.dumps(request), *options, address, method]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def finish(self) -> Reply:
        try:
            output, error = self._process.communicate(timeout=120)
        finally:
            self._process.kill()
        messages = json.loads("[" + output.replace("\n}\n{", "\n},{") + "]")
        return Reply(self._process.returncode, messages, error)

    def wait_for_success(self) -> Any:
        """Return the job in the last message."""
        reply = self.finish()
        assert reply.exit_code == 0, reply.error
        job = reply.messages[-1]["job"]
        assert job["state"] == "JOB_STATE_SUCCEEDED"
        return job


def create_token(cluster: RunningCluster, name: str, role: str) -> str:
    with cluster.client() as client:
        client.users.create(name, roles=[role])
        return client.users.create_token(name).token
