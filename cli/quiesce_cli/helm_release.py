"""The files that `quiesce init --kubernetes` writes: the values for the Helm chart, and the Secrets that it mounts."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from quiesce.errors import FileUnusable, InvalidRequest
from quiesce.records.recovery_target import END
from quiesce_cli.host_directories import CERTIFICATE_DAYS, CERTIFICATES_DIRECTORY, KEY_FILE, ClusterPlan
from quiesce_core.base.durable_files import write_user_file
from quiesce_core.base.paths import DEFAULT_REPOSITORY, Bucket, parse_repository_address
from quiesce_core.server.certificates import issue_certificate
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE, KEY

VALUES_FILE = "values.yaml"
SECRETS_FILE = "secrets.yaml"
# All pods share one certificate, because a pod gets a new node id if it loses its volume.
_DAEMON_NAME = "daemon"
# The Services of the chart, as pods call them from the same namespace and from others. The wildcard covers each node.
_SERVICE_HOSTS = [
    service + domain
    for service in ("quiesce", "quiesce-coordinator", "quiesce-coordinators", "*.quiesce-nodes")
    for domain in ("", ".quiesce", ".quiesce.svc", ".quiesce.svc.cluster.local")
]
# A kit omits the values that `quiesce init` writes itself, because an old `bootstrap` would restore an old state.
# USER-SUPPLIED VALUES is the heading that `helm get values` prints.
_DROPPED_VALUES = ("clusterName", "repository", "repositories", "keySecret", "bootstrap", "USER-SUPPLIED VALUES")
_STAGING_VARIABLE = "QUIESCE_NODE_STAGING"


class _HelmDumper(yaml.SafeDumper):
    """Also quotes texts such as `n` and `1e3`, which Helm would read as a boolean or a number."""


_HelmDumper.add_implicit_resolver("!ambiguous", re.compile(r"[yYnN]$|[-+.\d]"), None)


def read_helm_values(path: Path) -> str:
    """Return the values in a file that a recovered cluster keeps, as YAML. Raises FileUnusable."""
    try:
        values = yaml.safe_load(path.read_bytes())
    except (OSError, yaml.YAMLError) as error:
        raise FileUnusable(file=path, detail=getattr(error, "strerror", error)) from error
    # If `helm get values` fails, the shell leaves an empty file. That must not erase the values in a kit.
    if not isinstance(values, dict) or not isinstance(values.get("settings", {}), dict):
        raise FileUnusable(file=path, detail="it has no values of the chart. Write it with `helm get values quiesce`")
    values.get("settings", {}).pop(_STAGING_VARIABLE, None)
    return _format_values({name: value for name, value in values.items() if name not in _DROPPED_VALUES})


def _format_values(values: Mapping[str, Any]) -> str:
    return yaml.dump(values, Dumper=_HelmDumper, sort_keys=False)


def check_buckets(addresses: Mapping[str, str]) -> None:
    """Raise InvalidRequest if a repository is a directory. The pods share no file system."""
    for name, address in addresses.items():
        if not isinstance(parse_repository_address(address), Bucket):
            raise InvalidRequest(
                detail=f"repository {name} is the directory {address}, which pods cannot reach. Give the address of a "
                "bucket with --repository or --repositories"
            )


def write_release_files(directory: Path, plan: ClusterPlan, source_repository: str, source_cluster: str) -> None:
    """Write the values and the Secrets.

    Args:
        directory: it has the certificate authority, and gets the files.
        plan: the cluster. It has no hosts.
        source_repository: if the plan has `await_restore`, the name of the repository with the newest snapshot.
        source_cluster: the name of that snapshot's cluster.

    Raises:
        OSError, FileUnusable: a file cannot be written.
    """
    authority = directory / CERTIFICATES_DIRECTORY
    issue_certificate(authority, _DAEMON_NAME, authority / _DAEMON_NAME, days=CERTIFICATE_DAYS, hosts=_SERVICE_HOSTS)
    certificate_files = {name: (authority / _DAEMON_NAME / name).read_text() for name in (AUTHORITY, CERTIFICATE, KEY)}
    secrets = [_build_secret("quiesce-certificate", certificate_files)]
    other_repositories = dict(plan.repositories)
    values: dict[str, Any] = yaml.safe_load(plan.helm_values) or {}
    values |= {"clusterName": plan.name, "repository": other_repositories.pop(DEFAULT_REPOSITORY)}
    values["repositories"] = other_repositories
    if plan.keys:
        secrets.append(_build_secret("quiesce-key", {KEY_FILE: "".join(f"{key}\n" for key in plan.keys)}))
    else:
        values["keySecret"] = ""
    # A comma in a URL would end its entry in the list.
    heartbeats = ",".join(f"{policy}={url.replace(',', '%2C')}" for policy, url in plan.alarms.heartbeats.items())
    alarms = {
        "QUIESCE_COORDINATOR_WEBHOOK": plan.alarms.webhook,
        "QUIESCE_COORDINATOR_HEARTBEATS": heartbeats,
        "QUIESCE_COORDINATOR_STANDBY_HEARTBEAT": plan.standby_heartbeat,
    }
    if variables := {name: value for name, value in alarms.items() if value}:
        secrets.append(_build_secret("quiesce-alarms", variables))
    if plan.staging:
        values.setdefault("settings", {})[_STAGING_VARIABLE] = "true"
    if plan.await_restore:
        # Not an id: an operator may install this file again, after newer backups.
        recovery = {"at": END, "repository": source_repository, "sourceCluster": source_cluster}
        values["bootstrap"] = {"recovery": {**recovery, "standby": True} if plan.standby else recovery}
    secrets_text = yaml.safe_dump_all(secrets, sort_keys=False)
    write_user_file(directory / SECRETS_FILE, secrets_text.encode(), secret=True, replace=True)
    heading = f"# Cluster {plan.name}, from `quiesce init`. All values: deploy/helm/quiesce/values.yaml\n"
    write_user_file(directory / VALUES_FILE, (heading + _format_values(values)).encode(), replace=True)


def _build_secret(name: str, files: Mapping[str, str]) -> dict[str, object]:
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": files}
