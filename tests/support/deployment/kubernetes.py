"""Renders the chart and the manifests, and gives a container's command and environment as Kubernetes does."""

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from dev.harness.paths import ROOT, program

CHART = ROOT / "deploy" / "helm" / "quiesce"
MANIFESTS = CHART / "manifests"
OVERLAY = ROOT / "deploy" / "kubernetes"
NODES = {number: f"quiesce-{number - 1}.quiesce-nodes.quiesce.svc:7101" for number in (1, 2, 3)}
# Kinds and names of the objects that have pods.
NODE_SET = ("StatefulSet", "quiesce")
COORDINATORS = ("Deployment", "quiesce-coordinator")
RESTORE_JOB = ("Job", "quiesce-restore")
WEB_SERVER = ("Deployment", "quiesce-web")
MEMBER_CHECK = ("Job", "quiesce-check-members")
POLICY_CHECK = ("Job", "quiesce-check-policies")
POLICY_JOB = ("Job", "quiesce-policies")

# By kind and name.
Objects = dict[tuple[str, str], Any]


def parse_objects(text: str) -> Objects:
    documents = yaml.load_all(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    return {_build_key(document): document for document in documents if document}


def _build_key(manifest: Mapping[str, Any]) -> tuple[str, str]:
    """Return the kind and the name of an object, without the digest at the end of a Job's name."""
    name = manifest["metadata"]["name"]
    return manifest["kind"], name.rpartition("-")[0] if manifest["kind"] == "Job" else name


def run_tool(*command: str | Path) -> str:
    """Return the output of a command. Raises ValueError with its message if it fails."""
    process = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    if process.returncode:
        raise ValueError(process.stderr)
    return process.stdout


def find_helm() -> str:
    return program("helm", "conda-forge's package kubernetes-helm")


def find_kubectl() -> str:
    return program("kubectl", "conda-forge's package kubernetes-client")


def render_chart(*options: str | Path, chart: Path = CHART, namespace: str = "quiesce") -> Objects:
    """Return the objects that `helm install` creates."""
    return parse_objects(run_tool(find_helm(), "template", "quiesce", chart, "--namespace", namespace, *options))


def render_overlay() -> Objects:
    """Return the objects that `kubectl apply -k` creates."""
    text = run_tool(find_kubectl(), "kustomize", OVERLAY)
    # kustomize adds a digest to the names of these objects.
    return parse_objects(re.sub(r"(quiesce-(?:settings|start))-[a-z0-9]{10}\b", r"\1", text))


def get_pod_spec(objects: Objects, owner: tuple[str, str]) -> dict[str, Any]:
    spec: dict[str, Any] = objects[owner]["spec"]["template"]["spec"]
    return spec


def get_container(objects: Objects, owner: tuple[str, str]) -> dict[str, Any]:
    containers: list[dict[str, Any]] = get_pod_spec(objects, owner)["containers"]
    (container,) = containers
    return container


def read_data(objects: Objects, kind: str, name: str, *, optional: bool = False) -> dict[str, str]:
    """Return the texts in a ConfigMap or a Secret. Raises KeyError if it is missing, and not optional."""
    if optional and (kind, name) not in objects:
        return {}
    return dict(objects[kind, name]["stringData" if kind == "Secret" else "data"])


def resolve_process(
    objects: Objects, container: Mapping[str, Any], pod_fields: Mapping[str, str]
) -> tuple[list[str], dict[str, str]]:
    """Return the command and the environment of a container. `pod_fields` has values such as `metadata.name`."""
    environment: dict[str, str] = {}
    for source in container.get("envFrom", ()):
        kind, reference = (
            ("Secret", source["secretRef"]) if "secretRef" in source else ("ConfigMap", source["configMapRef"])
        )
        environment |= read_data(objects, kind, reference["name"], optional=reference.get("optional", False))
    for variable in container.get("env", ()):
        match variable.get("valueFrom"):
            case {"fieldRef": {"fieldPath": path}}:
                value = pod_fields[path]
            case {"configMapKeyRef": {"name": name, "key": key}}:
                value = read_data(objects, "ConfigMap", name)[key]
            case _:
                value = _expand_variables(variable["value"], environment)
        environment[variable["name"]] = value
    return [_expand_variables(word, environment) for word in container["command"]], environment


def _expand_variables(text: str, environment: Mapping[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda match: environment.get(match[1], match[0]), text)
