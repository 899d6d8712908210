"""The chart's `policies` reach a real cluster through the rendered commands of its Job and its hook."""

import contextlib
import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import quiesce, user_environment
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from tests.support.deployment.kubernetes import (
    POLICY_CHECK,
    POLICY_JOB,
    Objects,
    get_container,
    get_pod_spec,
    read_data,
    render_chart,
    resolve_process,
)

# These tests need Helm.
pytestmark = pytest.mark.extended

NIGHTLY = {"name": "nightly", "schedule": {"cron": "30 2 * * *"}, "continuous": "7d", "retention": {"daily": 14}}


class Release:
    """Runs the pods that apply the policies as processes. Like the kubelet, it updates the volumes of running pods."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._objects: Objects = {}
        self.pods: list[Daemon] = []

    def render(self, *policies: object) -> None:
        self._objects = render_chart(
            "--set=keySecret=,repositories.offsite=s3://offsite/shop", f"--set-json=policies={json.dumps(policies)}"
        )
        for volume in get_pod_spec(self._objects, POLICY_JOB)["volumes"]:
            if "configMap" in volume:
                for name, text in read_data(self._objects, "ConfigMap", volume["configMap"]["name"]).items():
                    path = self._cluster.directory / "volumes" / volume["name"] / name
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.with_suffix(".new").write_text(text)
                    path.with_suffix(".new").replace(path)

    def start(self, owner: tuple[str, str]) -> Daemon:
        container = get_container(self._objects, owner)
        command, variables = resolve_process(self._objects, container, {})
        for mount in container["volumeMounts"]:
            volume = self._cluster.directory / "volumes" / mount["name"]
            command = [word.replace(f"{mount['mountPath']}/", f"{volume}/") for word in command]
        variables |= {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}",
            "QUIESCE_CERTIFICATES": os.environ["QUIESCE_CERTIFICATES"],
            "QUIESCE_CLUSTER": self._cluster.addresses,
            "QUIESCE_COORDINATOR": self._cluster.coordinator_address,
        }
        pod = Daemon([], self._cluster.directory / f"pod-{len(self.pods)}.log", program=command, environment=variables)
        self.pods.append(pod)
        pod.start()
        return pod

    def upgrade(self, *policies: object) -> tuple[int, str]:
        """Return the exit code and the log of the hook, which decides the result of `helm upgrade`."""
        self.render(*policies)
        hook = self.start(POLICY_CHECK)
        return hook.wait(120), hook.tail()

    def run(self, *arguments: str, script: str = "") -> Any:
        """Run `quiesce` as `kubectl exec` does, and return its result."""
        addresses = {
            "QUIESCE_CLUSTER": self._cluster.addresses,
            "QUIESCE_COORDINATOR": self._cluster.coordinator_address,
        }
        answer = quiesce(*arguments, "--output", "json", script=script, environment=user_environment() | addresses)
        assert answer.code == 0, answer.error
        return json.loads(answer.output.splitlines()[-1])

    def read_policy(self, name: str = "nightly") -> Any:
        return self.run("policies", "show", name)

    def confirm(self) -> None:
        """Confirm the current revision as the guide describes."""
        text = read_data(self._objects, "ConfigMap", "quiesce-policies")["policies.yaml"]
        self.run("policies", "apply", "-f", "-", "--yes", script=text)


@contextlib.contextmanager
def open_release(cluster: Cluster) -> Iterator[Release]:
    """Yield a release whose cluster has not been started yet."""
    release = Release(cluster)
    try:
        yield release
    finally:
        for pod in release.pods:
            pod.kill()
        cluster.kill()


def wait_for_log(pod: Daemon, text: str) -> None:
    until(lambda: text in pod.tail() or not pod.running, 60, f"the pod logs: {text}")
    assert pod.running, pod.tail()


@pytest.mark.long
def test_installation_backs_up_and_upgrades_change_the_policy(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, size=1, repositories=["offsite"])
    nightly = NIGHTLY | {"copy_to": ["offsite"]}
    with open_release(cluster) as release:
        # Kubernetes starts the Job together with the daemons.
        release.render(nightly)
        job = release.start(POLICY_JOB)
        cluster.start()
        assert job.wait(120) == 0, job.tail()
        until(lambda: release.read_policy()["last_success_ms"], 60, "the policy takes a snapshot", every_s=0.5)

        nightly |= {"schedule": {"cron": "45 3 * * *"}}
        assert release.upgrade(nightly) == (0, 'Policy "nightly" is applied.')
        assert release.read_policy()["spec"]["schedule"]["cron"] == "45 3 * * *"

        code, log = release.upgrade(nightly | {"retention": {"dayly": 30}})
        assert (code, "retention.dayly" in log) == (2, True), log

        code, log = release.upgrade(nightly | {"retention": {"daily": 1}})
        assert (code, "`daily` from 14 to 1" in log) == (2, True), log
        assert release.start(POLICY_JOB).wait(120) == 2
        assert release.read_policy()["spec"]["retention"]["daily"] == 14
        release.confirm()
        assert release.start(POLICY_CHECK).wait(120) == 0

        # A Job waits for the database. It outlives its revision, and must not bring the old schedule back.
        orders = {"name": "orders", "schedule": {"every": "1d"}, "databases": ["orders"]}
        release.render(orders)
        old_job = release.start(POLICY_JOB)
        wait_for_log(old_job, "There is no database `orders`")
        release.render(orders | {"schedule": {"cron": "@yearly"}})
        with cluster.client() as client:
            client.create_database("orders")
        assert old_job.wait(120) == 0, old_job.tail()
        assert release.read_policy("orders")["spec"]["schedule"]["cron"] == "@yearly"


@pytest.mark.long
def test_policies_wait_for_restore_and_promotion_without_blocking_helm(tmp_path: Path) -> None:
    primary = Cluster(tmp_path / "primary", size=1)
    shared_repository = {"repository": str(primary.repository)}
    standby = Cluster(tmp_path / "standby", size=1, await_restore=True, coordinator_options=shared_repository)
    with open_release(primary) as primary_release, open_release(standby) as release:
        primary.start()
        primary_release.run("policies", "create", "nightly", "--cron", "@yearly", "--continuous", "7d", "--wait")
        primary.kill()

        standby.start()
        weekly = {"name": "weekly", "schedule": {"every": "7d"}}
        code, log = release.upgrade(weekly)
        assert (code, "NOT applied yet" in log, "waiting for a restore" in log) == (0, True, True), log
        job = release.start(POLICY_JOB)
        wait_for_log(job, "waiting for a restore")

        release.run("restore", "--standby", "--member", f"1={standby.addresses}")
        code, log = release.upgrade(weekly)
        assert (code, "NOT applied yet" in log, "a standby" in log) == (0, True, True), log
        wait_for_log(job, "a standby")

        release.run("standby", "promote", "--force", "--yes")
        assert job.wait(120) == 0, job.tail()
        assert release.read_policy("weekly")["spec"]["name"] == "weekly"
