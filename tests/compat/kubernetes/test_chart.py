"""A real API server accepts the chart and its upgrades, and a real scheduler keeps the nodes on different machines."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.waiting import until
from tests.support.kubernetes import CHART, OVERLAY, find_helm, find_kubectl, run_tool

pytestmark = pytest.mark.timeout(600)


class Namespace:
    """A namespace that enforces the strictest Pod Security Standard."""

    def __init__(self, name: str, directory: Path) -> None:
        self._name, self._directory = name, directory
        self.create_object("Namespace", name, labels={"pod-security.kubernetes.io/enforce": "restricted"})

    def run_kubectl(self, *arguments: str | Path) -> str:
        return run_tool(find_kubectl(), "--namespace", self._name, "--warnings-as-errors", *arguments)

    def run_helm(self, action: str, *values: str) -> None:
        options = [f"--set={value}" for value in values] + (["--reuse-values"] if action == "upgrade" else [])
        run_tool(find_helm(), action, "quiesce", CHART, "--namespace", self._name, *options)

    def create_object(self, kind: str, name: str, labels: dict[str, str] | None = None, **fields: Any) -> None:
        file = self._directory / "object.json"
        metadata = {"name": name, "labels": labels or {}}
        file.write_text(json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}))
        self.run_kubectl("create", "-f", file)

    def list_objects(self, kind: str, *options: str) -> list[Any]:
        return list(json.loads(self.run_kubectl("get", kind, "--output", "json", *options))["items"])

    def add_machine(self, name: str) -> None:
        """Add a machine with space for all pods."""
        capacity = {"cpu": "64", "memory": "256Gi", "pods": "110"}
        labels = {"kubernetes.io/hostname": name}
        self.create_object("Node", name, labels, status={"capacity": capacity, "allocatable": capacity})

    def add_volume(self, name: str) -> None:
        """Add a volume that each machine can use."""
        spec = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": f"/{name}"}}
        self.create_object("PersistentVolume", name, spec=spec)

    def wait_for_placement(self, machines: list[str], pending_count: int) -> None:
        """Wait until each machine has one node, and the scheduler refuses the others because of the anti-affinity."""

        def is_placed() -> bool:
            pods = self.list_objects("pods", "--selector", "app=quiesce-node")
            used_machines = sorted(filter(None, (pod["spec"].get("nodeName") for pod in pods)))
            assert len(set(used_machines)) == len(used_machines), f"two nodes share a machine: {used_machines}"
            refusal = f"{len(machines)} node(s) didn't match pod anti-affinity rules"
            refused_count = sum(refusal in str(pod["status"]) for pod in pods)
            return (used_machines, refused_count) == (machines, pending_count)

        until(is_placed, 30, f"the nodes are on {machines}", every_s=0.5)


def test_two_nodes_never_share_a_machine(tmp_path: Path) -> None:
    namespace = Namespace("placement", tmp_path)
    for number in range(5):
        namespace.add_volume(f"volume-{number}")
    for machine in ("a", "b"):
        namespace.add_machine(machine)
    namespace.run_helm("install")
    namespace.wait_for_placement(["a", "b"], 1)
    namespace.add_machine("c")
    namespace.wait_for_placement(["a", "b", "c"], 0)

    namespace.run_kubectl("delete", "node", "c")
    # After a minute, Kubernetes would delete the pods of the machine itself.
    namespace.run_kubectl("delete", "pods", "--field-selector", "spec.nodeName=c", "--force")
    namespace.wait_for_placement(["a", "b"], 1)

    namespace.add_machine("d")
    namespace.run_helm("upgrade", "replicas=5")
    namespace.wait_for_placement(["a", "b", "d"], 2)


def test_recovery_installs_and_upgrades(tmp_path: Path) -> None:
    namespace = Namespace("recovery", tmp_path)
    recovery = ("bootstrap.recovery.snapshot=latest", "bootstrap.recovery.repository=offsite")
    others = ("repositories.offsite=s3://offsite/shop", "web.enabled=true", "web.tlsSecret=https")
    # The API server changes this size to 1Ti.
    namespace.run_helm("install", "clusterName=2026", "storage=1024Gi", *recovery, *others)

    def list_applications() -> set[str]:
        return {pod["metadata"]["labels"]["app"] for pod in namespace.list_objects("pods")}

    applications = {"quiesce-node", "quiesce-coordinator", "quiesce-restore", "quiesce-web"}
    until(lambda: list_applications() == applications, 30, "the API server admits all pods", every_s=0.5)

    with pytest.raises(ValueError, match="The restore has not finished"):
        namespace.run_helm("upgrade", "image=quiesce:next")
    (pod,) = namespace.list_objects("pods", "--selector", "app=quiesce-restore")
    success = json.dumps({"status": {"phase": "Succeeded"}})
    namespace.run_kubectl("patch", "pod", pod["metadata"]["name"], "--subresource=status", "--patch", success)
    namespace.run_kubectl("wait", "job/quiesce-restore", "--for=condition=Complete", "--timeout=100s")
    namespace.run_helm("upgrade", "image=quiesce:next")
    assert namespace.list_objects("jobs") == []

    with pytest.raises(ValueError, match="has the name `2026`"):
        namespace.run_helm("upgrade", "clusterName=other")
    with pytest.raises(ValueError, match="kubectl delete statefulset quiesce --cascade=orphan"):
        namespace.run_helm("upgrade", "storage=2Ti")
    namespace.run_kubectl("delete", "statefulset", "quiesce", "--cascade=orphan")
    namespace.run_helm("upgrade", "storage=2Ti", "bootstrap.recovery.snapshot=")
    with pytest.raises(ValueError, match="only `helm install` restores"):
        namespace.run_helm("upgrade", *recovery)


def test_api_server_accepts_the_overlay(tmp_path: Path) -> None:
    Namespace("quiesce", tmp_path).run_kubectl("apply", "--kustomize", OVERLAY, "--dry-run=server", "--validate=strict")
