"""A real control plane of Kubernetes: etcd, the API server, the controllers and the scheduler. `make kubernetes`.

There is no kubelet. So pods are created and scheduled, but they never start.
"""

from __future__ import annotations

import contextlib
import json
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from quiesce_core.server.certificates import create_authority, issue_certificate
from scripts.harness.cluster import free_ports
from scripts.harness.daemon import Daemon
from scripts.harness.paths import program
from scripts.harness.waiting import until
from tests.support.kubernetes import find_kubectl, run_tool

_CONTROLLERS = "statefulset,deployment,replicaset,job,serviceaccount,garbagecollector,persistentvolume-binder"


def _is_ready(api_server: Daemon) -> bool:
    assert api_server.running, api_server.tail()
    with contextlib.suppress(ValueError):
        return run_tool(find_kubectl(), "get", "--raw", "/readyz") == "ok"
    return False


def _write_kubeconfig(path: Path, port: int, authority: Path, token: str) -> None:
    server = {
        "server": f"https://127.0.0.1:{port}",
        "certificate-authority": str(authority),
        "tls-server-name": "quiesce",
    }
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    path.touch(0o600)
    path.write_text(json.dumps(config))


@pytest.fixture(scope="session", autouse=True)
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Run the control plane. `kubectl` and `helm` use it, never a cluster of the user."""
    directory = tmp_path_factory.mktemp("control-plane")
    etcd_port, peer_port, api_port = free_ports(3)
    etcd_url, token, kubeconfig = f"http://127.0.0.1:{etcd_port}", secrets.token_hex(16), directory / "kubeconfig"
    authority = create_authority(directory)
    issue_certificate(directory, "api", directory / "api", days=1)
    certificate, key = directory / "api" / "tls.crt", directory / "api" / "tls.key"
    (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    _write_kubeconfig(kubeconfig, api_port, authority, token)

    with contextlib.ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("KUBECONFIG", str(kubeconfig))
        patch.setenv("KUBECACHEDIR", str(directory / "cache"))

        def start_daemon(name: str, *arguments: str) -> Daemon:
            command = ["setpriv", "--pdeathsig", "KILL", program(name, "`make kubernetes`")]
            daemon = Daemon(arguments, directory / f"{name}.log", program=command, directory=directory)
            stack.callback(daemon.kill)
            daemon.start()
            return daemon

        start_daemon(
            "etcd",
            f"--listen-client-urls={etcd_url}",
            f"--advertise-client-urls={etcd_url}",
            f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
        )
        api_server = start_daemon(
            "kube-apiserver",
            f"--etcd-servers={etcd_url}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--secure-port={api_port}",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--service-account-issuer=https://kubernetes.invalid",
            f"--service-account-key-file={certificate}",
            f"--service-account-signing-key-file={key}",
            # Without a kubelet, a machine would keep the taint `not-ready`.
            "--disable-admission-plugins=TaintNodesByCondition",
        )
        until(lambda: _is_ready(api_server), 60, "the API server is ready", every_s=1)
        client_options = (f"--kubeconfig={kubeconfig}", "--leader-elect=false", "--secure-port=0")
        start_daemon("kube-scheduler", *client_options)
        start_daemon("kube-controller-manager", *client_options, f"--controllers={_CONTROLLERS}")
        yield
