"""The files that `quiesce init --kubernetes` writes: the values for the Helm chart, and the Secrets that it mounts."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from quiesce.errors import FileUnusable, InvalidRequest
from quiesce.records.recovery_target import END
from quiesce_cli.host_directories import CERTIFICATE_DAYS, CERTIFICATES_DIRECTORY, KEY_FILE, ClusterPlan
from quiesce_coordinator.scheduling.policies import build_suggested_policy
from quiesce_core.base.durable_files import write_user_file
from quiesce_core.base.paths import DEFAULT_REPOSITORY, Bucket, parse_repository_address
from quiesce_core.server.certificates import issue_certificate
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE, KEY

VALUES_FILE = "values.yaml"
SECRETS_FILE = "secrets.yaml"
# All pods share one certificate, because a pod gets a new node id if it loses its volume.
_DAEMON_NAME = "daemon"
# The DNS names of the chart's Services, from inside and outside their namespace. The wildcard covers each node.
_SERVICE_HOSTS = [
    service + domain
    for service in ("quiesce", "quiesce-coordinator", "quiesce-coordinators", "*.quiesce-nodes")
    for domain in ("", ".quiesce", ".quiesce.svc", ".quiesce.svc.cluster.local")
]
# A recovery kit omits the values that `quiesce init` generates, because a stale `bootstrap` would restore old data.
# USER-SUPPLIED VALUES is the heading that `helm get values` prints.
_DROPPED_VALUES = (
    "clusterName",
    "repository",
    "repositories",
    "minLockDays",
    "keySecret",
    "bootstrap",
    "USER-SUPPLIED VALUES",
)
_STAGING_VARIABLE = "QUIESCE_NODE_STAGING"
_STANDBY_VARIABLE = "QUIESCE_NODE_STANDBY"


class _HelmDumper(yaml.SafeDumper):
    """A YAML dumper that also quotes strings such as `n` and `1e3`, which Helm would read as a boolean or a number."""


_HelmDumper.add_implicit_resolver("!ambiguous", re.compile(r"[yYnN]$|[-+.\d]"), None)


def read_helm_values(path: Path) -> str:
    """Read a Helm values file and return, as YAML, the values to save in a recovery kit. Raises FileUnusable."""
    try:
        values = yaml.safe_load(path.read_bytes())
    except (OSError, yaml.YAMLError) as error:
        raise FileUnusable(file=path, detail=getattr(error, "strerror", error)) from error
    # If `helm get values` fails, the shell leaves an empty file. That must not erase the values in a kit.
    if not isinstance(values, dict) or not isinstance(values.get("settings", {}), dict):
        raise FileUnusable(
            file=path, detail="it contains no Helm chart values. Create it with `helm get values quiesce`"
        )
    for variable in (_STAGING_VARIABLE, _STANDBY_VARIABLE):
        values.get("settings", {}).pop(variable, None)
    return _format_values({name: value for name, value in values.items() if name not in _DROPPED_VALUES})


def _format_values(values: Mapping[str, Any]) -> str:
    return yaml.dump(values, Dumper=_HelmDumper, sort_keys=False)


def check_buckets(addresses: Mapping[str, str]) -> None:
    """Raise InvalidRequest if a repository is a directory, because pods do not share a file system."""
    for name, address in addresses.items():
        if not isinstance(parse_repository_address(address), Bucket):
            raise InvalidRequest(
                detail=f"repository {name} is the directory {address}, which pods cannot reach. Specify a bucket "
                "address with --repository or --repositories"
            )


def write_release_files(directory: Path, plan: ClusterPlan, source_repository: str, source_cluster: str) -> None:
    """Issue the daemons' certificate, and write `secrets.yaml` and `values.yaml` for a Helm release.

    The Secrets hold the certificate, which all daemons share, and any repository keys and alarm URLs. The values are
    the operator's own, overlaid with the plan. With `plan.await_restore`, they also select a backup to restore.
    Otherwise they contain the recommended policy, unless the operator has specified `policies`.

    Args:
        directory: the output directory, which must already contain the certificate authority.
        plan: the settings of the new cluster. Its list of hosts is empty on Kubernetes.
        source_repository: the name of the repository with the latest snapshot. Used only with `plan.await_restore`.
        source_cluster: the name of the cluster that took that snapshot.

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
    if plan.min_lock_days:
        values["minLockDays"] = dict(plan.min_lock_days)
    if plan.keys:
        secrets.append(_build_secret("quiesce-key", {KEY_FILE: "".join(f"{key}\n" for key in plan.keys)}))
    else:
        # The repositories are unencrypted. Override the chart's default, which refers to the key Secret.
        values["keySecret"] = ""

    if alarm_variables := _build_alarm_variables(plan):
        secrets.append(_build_secret("quiesce-alarms", alarm_variables))
    if plan.staging:
        values.setdefault("settings", {})[_STAGING_VARIABLE] = "true"
    if plan.standby:
        # The chart derives this from `bootstrap` too, but operators remove that section after the restore.
        values.setdefault("settings", {})[_STANDBY_VARIABLE] = "true"
    if plan.await_restore:
        # Restore to `end` rather than to a snapshot id, because this file may be installed again after newer backups.
        recovery: dict[str, object] = {"at": END, "repository": source_repository, "sourceCluster": source_cluster}
        if plan.standby:
            recovery["standby"] = True
        values["bootstrap"] = {"recovery": recovery}
    else:
        # A restored cluster gets no default, which would overwrite the policy that it has from its backup.
        values.setdefault("policies", [build_suggested_policy() | {"copy_to": list(other_repositories)}])

    secrets_text = yaml.safe_dump_all(secrets, sort_keys=False)
    write_user_file(directory / SECRETS_FILE, secrets_text.encode(), secret=True, replace=True)
    heading = f"# Cluster {plan.name}, from `quiesce init`. All values: deploy/helm/quiesce/values.yaml\n"
    write_user_file(directory / VALUES_FILE, (heading + _format_values(values)).encode(), replace=True)


def _build_alarm_variables(plan: ClusterPlan) -> dict[str, str]:
    """Return the coordinator's environment variables for the configured webhook and heartbeats."""
    # Commas separate the list entries, so commas inside a URL must be escaped.
    heartbeats = ",".join(f"{policy}={url.replace(',', '%2C')}" for policy, url in plan.alarms.heartbeats.items())
    variables = {
        "QUIESCE_COORDINATOR_WEBHOOK": plan.alarms.webhook,
        "QUIESCE_COORDINATOR_HEARTBEATS": heartbeats,
        "QUIESCE_COORDINATOR_STANDBY_HEARTBEAT": plan.standby_heartbeat,
    }
    return {name: value for name, value in variables.items() if value}


def _build_secret(name: str, files: Mapping[str, str]) -> dict[str, object]:
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": files}
