"""The manifests in deploy/kubernetes are valid, and the daemons understand every command and variable in them."""

from __future__ import annotations

import os
import re
import runpy
import shlex
import subprocess
from pathlib import Path
from typing import Any

import click
import kubernetes_validate
import pytest
from ruamel.yaml import YAML

import quiesce
from coordinator.config import parse_coordinator_config
from nodes.config import parse_node_config
from nodes.data_directory import IDENTITY_FILE
from quiesce.errors import NoAnswer
from quiesce.v1.node_pb2 import Member, MemberList
from quiesce_tools.cli.commands.coordinator import start_coordinator
from quiesce_tools.cli.commands.node import start_node
from quiesce_tools.cli.main import cli
from tests.kubernetes import FOLDER, NODES, container, process, settings
from tests.paths import program
from tests.unit.test_deploy import known_variables, parsed

FACTS = {"metadata.name": "quiesce-2", "status.podIP": "10.0.0.9"}
# `quiesce` commands in the pods read these.
OF_COMMANDS = {"QUIESCE_CLUSTER", "QUIESCE_COORDINATOR", "QUIESCE_CERTIFICATES"}


def render_manifests(*command: str | Path) -> dict[tuple[str, str], Any]:
    """Return the objects that a command prints, by kind and name."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 0, done.stderr
    # kustomize adds a digest to the names of these objects.
    text = re.sub(r"(quiesce-(?:settings|start))-[a-z0-9]{10}\b", r"\1", done.stdout)
    return {(one["kind"], one["metadata"]["name"]): one for one in YAML(typ="safe").load_all(text)}


def kustomized() -> dict[tuple[str, str], Any]:
    """Return the objects that `kubectl apply -k` creates."""
    return render_manifests(program("kubectl", "conda-forge's package kubernetes-client"), "kustomize", FOLDER)


def chart(*options: str) -> dict[tuple[str, str], Any]:
    """Return the objects of the Helm chart."""
    helm = program("helm", "conda-forge's package kubernetes-helm")
    return render_manifests(helm, "template", "quiesce", FOLDER.parent / "helm" / "quiesce", *options)


def test_kustomize_creates_all_objects_that_pods_reference() -> None:
    made = kustomized()
    specs = [one["spec"]["template"]["spec"] for one in made.values() if "template" in one.get("spec", {})]
    referred = [
        source["configMapRef"] for s in specs for source in s["containers"][0]["envFrom"] if "configMapRef" in source
    ]
    referred += [volume["configMap"] for spec in specs for volume in spec["volumes"] if "configMap" in volume]
    wanted = {("ConfigMap", one["name"]) for one in referred if "name" in one}
    assert len(wanted) == 2
    assert wanted <= made.keys()


def test_the_objects_follow_the_schemas_of_kubernetes() -> None:
    for one in kustomized().values():
        kubernetes_validate.validate(one, kubernetes_validate.latest_version(), strict=True)


def test_the_helm_chart_makes_the_same_objects_as_kustomize() -> None:
    made = chart("--namespace", "quiesce")
    for one in made.values():
        if "template" in one.get("spec", {}):
            # Helm needs it to restart the pods after a change. kustomize changes the names instead.
            del one["spec"]["template"]["metadata"]["annotations"]
    assert made == kustomized()


def test_each_value_of_the_helm_chart_has_an_effect() -> None:
    values = {
        "image": "here/quiesce:7", "replicas": "5", "storage": "1Ti", "storageClass": "fast",
        "resources.limits.memory": "9Gi", "clusterId": "bank", "repository": "s3://b/bank", "repositorySecret": "key",
    }  # fmt: skip
    known = YAML(typ="safe").load(FOLDER.parent / "helm" / "quiesce" / "values.yaml")
    assert {name.partition(".")[0] for name in values} == known.keys()
    text = str(chart("--namespace", "else", "--set", ",".join(f"{name}={value}" for name, value in values.items())))
    for value in values.values():
        assert value in text
    assert ".else.svc" in text
    assert ".quiesce.svc" not in text


def started(monkeypatch: pytest.MonkeyPatch, directory: Path, members: MemberList | None, pod: str) -> list[str]:
    """Return the command that the start script becomes in a pod; `members` is what the cluster answers."""

    class Cluster:
        def __init__(self, *_: object, **__: object) -> None:
            self.admin = self

        def __enter__(self) -> Cluster:
            return self

        def __exit__(self, *_: object) -> None:
            pass

        def members(self) -> MemberList:
            if members is None:
                raise NoAnswer(addresses="all", seconds="2", detail="none")
            return members

        def add_node(self, node_id: int, address: str) -> MemberList:
            assert members is not None
            assert node_id == 0
            return MemberList(members=[*members.members, Member(node_id=9, address=address)])

    command, environment = process("StatefulSet", {**FACTS, "metadata.name": pod})
    found: list[list[str]] = []
    monkeypatch.chdir(directory)
    monkeypatch.setattr(quiesce, "Client", Cluster)
    monkeypatch.setattr(os, "execvp", lambda _, words: found.append(words))
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    # The directory of the certificates only exists in a pod.
    monkeypatch.setattr("quiesce_core.server.daemon_certificate.get_daemon_credentials", dict)
    assert command == ["python3", "/etc/quiesce/start_node.py"]
    runpy.run_path(str(FOLDER / "start_node.py"))
    return found[0]


def cluster(*, leader: int) -> MemberList:
    """Return members at the addresses of the first two pods."""
    members = [Member(node_id=node, address=NODES[node]) for node in (1, 2)]
    return MemberList(members=members, leader_id=leader)


@pytest.mark.parametrize("members", [None, cluster(leader=0)])
def test_initial_pods_bootstrap_cluster(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, members: MemberList | None
) -> None:
    words = started(monkeypatch, tmp_path, members, "quiesce-2")
    assert words[:2] == ["quiesce", "node"]
    _, variables = process("StatefulSet", FACTS)
    config = parse_node_config(parsed(start_node, words[2:], variables))
    assert (config.node_id, config.members, config.cluster_name) == (3, NODES, "shop")
    assert config.data == tmp_path / "node-3"


def test_a_pod_keeps_the_node_of_its_volume(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "node-7").mkdir()
    (tmp_path / "node-7" / IDENTITY_FILE).touch()
    words = started(monkeypatch, tmp_path, None, "quiesce-2")
    assert words == ["quiesce", "node", "--node-id", "7", "--data", "node-7"]


@pytest.mark.parametrize("pod", ["quiesce-2", "quiesce-3"])
def test_an_empty_volume_gets_a_new_id_from_the_cluster(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, pod: str
) -> None:
    words = started(monkeypatch, tmp_path, cluster(leader=1), pod)
    assert words[2:6] == ["--node-id", "9", "--join", ",".join(NODES.values())]


def test_pod_waits_for_cluster_that_it_cannot_bootstrap(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="no cluster"):
        started(monkeypatch, tmp_path, None, "quiesce-3")


def test_coordinator_command_line_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    command, variables = process("Deployment", FACTS)
    monkeypatch.setenv("QUIESCE_CERTIFICATES", variables["QUIESCE_CERTIFICATES"])
    assert command[:2] == ["quiesce", "coordinator"]
    config = parse_coordinator_config(parsed(start_coordinator, command[2:], variables))
    assert (config.advertise, config.cluster) == ("10.0.0.9:7100", tuple(NODES.values()))
    assert config.repositories == {"default": "s3://backups/shop"}


def test_every_variable_is_one_that_a_daemon_reads() -> None:
    known = OF_COMMANDS | known_variables(start_node) | known_variables(start_coordinator)
    assert set(settings()) <= known
    for kind, command, own in (("StatefulSet", start_node, "POD"), ("Deployment", start_coordinator, "POD_ADDRESS")):
        assert {one["name"] for one in container(kind)["env"]} <= known_variables(command) | {own}


@pytest.mark.parametrize(("kind", "command"), [("StatefulSet", start_node), ("Deployment", start_coordinator)])
def test_ports_and_probes_lead_to_the_daemon(kind: str, command: click.Command) -> None:
    one: dict[str, Any] = container(kind)
    _, variables = process(kind, FACTS)
    ports = {port["name"]: port["containerPort"] for port in one["ports"]}
    prefix = command.context_settings["auto_envvar_prefix"]
    assert variables[f"{prefix}_LISTEN"] == f"0.0.0.0:{ports['clients']}"
    assert variables[f"{prefix}_METRICS"] == f"0.0.0.0:{ports['metrics']}"
    probes = [one[name]["httpGet"] for name in ("livenessProbe", "readinessProbe")]
    assert {probe["port"] for probe in probes} == {"metrics"}


def test_the_commands_of_the_guide_are_valid(project_root: Path) -> None:
    guide = (project_root / "docs" / "guide" / "kubernetes.md").read_text()
    commands = re.findall(r"^(?:kubectl exec \S+ -- )?quiesce (.*)$", guide, re.MULTILINE)
    assert len(commands) > 4
    for text in commands:
        words, command = shlex.split(text), cli
        while isinstance(command, click.Group) and words:
            command = command.get_command(click.Context(command), words.pop(0))
        parsed(command, words, {})
