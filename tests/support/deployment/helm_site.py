"""The production fixture on the Helm chart. Each container is a process with its command, variables and mounts.

This replaces the kubelet and the DNS. A pod is a loopback address, and each of its volumes is a directory. In commands
and variables, mount paths and names of Services become these directories and addresses.
"""

import os
import re
import sys
from pathlib import Path
from typing import Any

from dev.harness.cli import Answer, quiesce
from dev.harness.daemon import Daemon
from dev.harness.s3_server import KEY, SECRET, S3Server
from dev.harness.waiting import until
from tests.support.deployment.kubernetes import (
    COORDINATORS,
    NODE_SET,
    RESTORE_JOB,
    WEB_SERVER,
    Objects,
    get_pod_spec,
    parse_objects,
    read_data,
    render_chart,
    resolve_process,
)
from tests.support.e2e.production import NAME, Production

# Not the default, so that no address may contain a fixed namespace.
NAMESPACE = "stores"


class Pod:
    """A pod of `owner`. `host_addresses` has the addresses by DNS name. Its volume claims outlast it."""

    def __init__(
        self, objects: Objects, owner: tuple[str, str], name: str, root: Path, host_addresses: dict[str, str]
    ) -> None:
        self.name = name
        self.address = host_addresses[name]
        self.root = root
        self._objects = objects
        self._spec = get_pod_spec(objects, owner)
        self._replacements = {host: address for host, address in host_addresses.items() if "." in host}
        self._replacements["0.0.0.0"] = self.address  # noqa: S104
        for claim in objects[owner]["spec"].get("volumeClaimTemplates", ()):
            (root / claim["metadata"]["name"]).mkdir(parents=True, exist_ok=True)
        for volume in self._spec["volumes"]:
            (root / volume["name"]).mkdir(parents=True, exist_ok=True)
            for file_name, text in self._read_volume_files(volume).items():
                (root / volume["name"] / file_name).write_text(text)
        (self.container,) = self._spec["containers"]
        self.daemon = self._build_daemon(self.container)

    def _read_volume_files(self, volume: dict[str, Any]) -> dict[str, str]:
        if "configMap" in volume:
            return read_data(self._objects, "ConfigMap", volume["configMap"]["name"])
        if secret := volume.get("secret"):
            files = read_data(self._objects, "Secret", secret["secretName"], optional=secret.get("optional", False))
            return {item["path"]: files[item["key"]] for item in secret["items"]} if "items" in secret else files
        assert "emptyDir" in volume
        return {}

    def _localize_process(self, container: dict[str, Any]) -> tuple[list[str], dict[str, str], Path]:
        """Return the command, the environment and the working directory on this machine."""
        mounts = {mount["mountPath"]: str(self.root / mount["name"]) for mount in container["volumeMounts"]}
        replacements = self._replacements | mounts
        pattern = re.compile(rf"(?<![\w./-])({'|'.join(map(re.escape, replacements))})(?![\w.-])")

        def localize(text: str) -> str:
            return pattern.sub(lambda match: replacements[match[1]], text)

        fields = {"metadata.name": self.name, "status.podIP": self.address}
        command, variables = resolve_process(self._objects, container, fields)
        # Nothing of the tests' own environment: a pod has only what the chart gives it.
        environment = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}",
            "HOME": str(self.root / "no-home"),
            "TMPDIR": mounts.get("/tmp", str(self.root / "no-tmp")),
            **{name: localize(value) for name, value in variables.items()},
        }
        return list(map(localize, command)), environment, Path(mounts.get(container.get("workingDir"), self.root))

    def _build_daemon(self, container: dict[str, Any]) -> Daemon:
        command, environment, directory = self._localize_process(container)
        log = self.root.with_name(f"{self.name}-{container['name']}.log")
        # The process ends with the tests.
        program = ["setpriv", "--pdeathsig", "KILL", *command]
        return Daemon([], log, program=program, directory=directory, environment=environment)

    def run_init_containers(self) -> None:
        for container in self._spec.get("initContainers", ()):
            daemon = self._build_daemon(container)
            daemon.start()
            assert daemon.wait(120) == 0, daemon.tail()

    def execute(self, *arguments: str) -> Answer:
        """Run `quiesce` as `kubectl exec` does."""
        _, environment, directory = self._localize_process(self.container)
        return quiesce(*arguments, directory=directory, environment=environment, timeout_s=120)

    def format_probe_url(self, probe_name: str) -> str:
        probe = self.container[probe_name]["httpGet"]
        (port,) = (port["containerPort"] for port in self.container["ports"] if port["name"] == probe["port"])
        return f"{probe.get('scheme', 'http').lower()}://{self.address}:{port}{probe['path']}"


class HelmSite(Production):
    """A Kubernetes cluster instead of hosts. `quiesce init` runs on the operator's machine, other commands in a pod."""

    def __init__(self, directory: Path, s3: S3Server, offsite_s3: S3Server) -> None:
        super().__init__(directory, s3, offsite_s3)
        self.pods: dict[str, Pod] = {}
        self.objects: Objects = {}
        # The Secrets that `quiesce init` does not write. One bucket has variables, and the other one a profile.
        self.secrets: dict[str, dict[str, str]] = {
            "quiesce-s3": {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET},
            "quiesce-profiles": {"credentials": offsite_s3.format_profile("offsite")},
        }

    @property
    def node_pods(self) -> list[Pod]:
        return [self.pods[f"quiesce-{ordinal}"] for ordinal in range(self.objects[NODE_SET]["spec"]["replicas"])]

    @property
    def daemons(self) -> list[Daemon]:
        return [pod.daemon for name, pod in self.pods.items() if not name.startswith(RESTORE_JOB[1])]

    def format_host_options(self, *numbers: int) -> list[str]:
        return ["--kubernetes"]

    def try_run(self, *arguments: str, **variables: str) -> Answer:
        if arguments[0] in ("init", "repository"):
            return super().try_run(*arguments, **variables)
        return self.pods["quiesce-coordinator-0"].execute(*arguments)

    def create_pods(self, name: str, *helm_options: str) -> None:
        """Apply the Secrets and the chart with an output of `quiesce init`. Earlier pods end, and none starts."""
        self.kill()
        self.objects = render_chart("-f", self.operator / name / "values.yaml", *helm_options, namespace=NAMESPACE)
        self.objects |= parse_objects((self.operator / name / "secrets.yaml").read_text())
        self.objects |= {("Secret", secret): {"stringData": files} for secret, files in self.secrets.items()}
        owners = {
            f"{owner[1]}-{ordinal}": owner
            for owner in (NODE_SET, COORDINATORS, RESTORE_JOB, WEB_SERVER)
            if owner in self.objects
            for ordinal in range(self.objects[owner]["spec"].get("replicas", 1))
        }
        addresses = {pod_name: f"{self.subnet}.{number}" for number, pod_name in enumerate(owners, 1)}
        for pod_name, owner in owners.items():
            template = self.objects[owner]["spec"]["template"]
            for (kind, service_name), service in self.objects.items():
                if kind == "Service" and service["spec"]["selector"] == template["metadata"]["labels"]:
                    # A Service leads to its last pod. That of the StatefulSet has a name for each pod.
                    prefix = f"{pod_name}." if service_name == self.objects[owner]["spec"].get("serviceName") else ""
                    addresses[f"{prefix}{service_name}.{NAMESPACE}.svc"] = addresses[pod_name]
        self.pods = {
            pod_name: Pod(self.objects, owner, pod_name, self.operator.parent / pod_name, addresses)
            for pod_name, owner in owners.items()
        }

    def start_pods(self) -> None:
        """Start all pods except that of the Job."""
        for pod in self.pods.values():
            pod.run_init_containers()
        for daemon in self.daemons:
            daemon.start()

    def deploy(self, name: str) -> None:
        self.create_pods(name)
        self.start_pods()

    def wait_for_coordinator(self) -> None:
        super().wait_for_coordinator()
        # These processes have not imported the libraries for buckets yet. On a busy machine, that outlasts a command.
        until(lambda: self.try_run("snapshots").code == 0, 30, "the coordinator reads its repository")

    def upgrade(self, *helm_options: str) -> None:
        """Run `helm upgrade` with the same values, and restart all pods."""
        self.create_pods(NAME, "--is-upgrade", *helm_options)
        self.start_pods()
        self.wait_for_coordinator()

    def kill(self) -> None:
        for pod in self.pods.values():
            pod.daemon.kill()
