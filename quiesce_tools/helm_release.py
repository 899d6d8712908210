"""The files that `quiesce init --kubernetes` writes: the values for the Helm chart, and the Secrets that it mounts."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import yaml

from quiesce.errors import InvalidRequest
from quiesce.records.recovery_target import END
from quiesce_core.base.paths import DEFAULT_REPOSITORY, Bucket, parse_repository_address
from quiesce_core.server.certificates import issue_certificate
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE, KEY
from quiesce_tools.host_directories import CERTIFICATE_DAYS, CERTIFICATES_DIRECTORY, KEY_FILE, ClusterPlan

VALUES_FILE, SECRETS_FILE = "values.yaml", "secrets.yaml"
# All pods share one certificate, because a pod gets a new node id if it loses its volume.
_DAEMON_NAME = "daemon"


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
    issue_certificate(authority, _DAEMON_NAME, authority / _DAEMON_NAME, days=CERTIFICATE_DAYS)
    certificate_files = {name: (authority / _DAEMON_NAME / name).read_text() for name in (AUTHORITY, CERTIFICATE, KEY)}
    secrets = [_build_secret("quiesce-certificate", certificate_files)]
    other_repositories = dict(plan.repositories)
    values: dict[str, object] = {"clusterName": plan.name, "repository": other_repositories.pop(DEFAULT_REPOSITORY)}
    values["repositories"] = other_repositories
    if plan.keys:
        secrets.append(_build_secret("quiesce-key", {KEY_FILE: "".join(f"{key}\n" for key in plan.keys)}))
    else:
        values["keySecret"] = ""
    # A comma in a URL would end its entry in the list.
    heartbeats = ",".join(f"{policy}={url.replace(',', '%2C')}" for policy, url in plan.alarms.heartbeats.items())
    alarms = {"QUIESCE_COORDINATOR_WEBHOOK": plan.alarms.webhook, "QUIESCE_COORDINATOR_HEARTBEATS": heartbeats}
    if variables := {name: value for name, value in alarms.items() if value}:
        secrets.append(_build_secret("quiesce-alarms", variables))
    if plan.staging:
        values["settings"] = {"QUIESCE_NODE_STAGING": "true"}
    if plan.await_restore:
        # Not an id: an operator may install this file again, after newer backups.
        recovery = {"at": END, "repository": source_repository, "sourceCluster": source_cluster}
        values["bootstrap"] = {"recovery": {**recovery, "standby": True} if plan.standby else recovery}
    (directory / SECRETS_FILE).write_text(yaml.safe_dump_all(secrets, sort_keys=False))
    heading = f"# Cluster {plan.name}, from `quiesce init`. All values: deploy/helm/quiesce/values.yaml\n"
    (directory / VALUES_FILE).write_text(heading + yaml.safe_dump(values, sort_keys=False))


def _build_secret(name: str, files: Mapping[str, str]) -> dict[str, object]:
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": files}
