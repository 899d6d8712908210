"""The command `quiesce init`: writes all that the hosts of a new or a recovered cluster need.

One command serves both cases, so that an operator repeats known steps after the loss of a site.

Repositories come first, because they fail most often and cannot be removed again. Until the end, a marker file has
their keys. So the command can be repeated after any error, crash or power cut. The marker is removed only when all
other files are durable.
"""

from __future__ import annotations

import math
import os
import shlex
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import click
import msgspec

from quiesce import reasons
from quiesce.addresses import parse_cluster_name
from quiesce.contexts import ClusterContext, read_contexts
from quiesce.errors import (
    DamagedObject,
    FileUnusable,
    InvalidRequest,
    QuiesceError,
    RepositoryMissing,
    RepositoryUnusable,
    UnknownSnapshot,
    is_error,
)
from quiesce.text import DAY_MS, clock_ms, format_protection, format_time
from quiesce_cli.context_file import write_contexts
from quiesce_cli.helm_release import SECRETS_FILE, VALUES_FILE, check_buckets, read_helm_values, write_release_files
from quiesce_cli.host_directories import (
    CERTIFICATE_DAYS,
    CERTIFICATES_DIRECTORY,
    ClusterPlan,
    Host,
    parse_hosts,
    write_host_directory,
)
from quiesce_cli.terminal.alarm_options import heartbeat_option, update_alarms, webhook_option
from quiesce_cli.terminal.options import DIRECTORY, NEW_REPOSITORY
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_coordinator.config import parse_secret_url
from quiesce_coordinator.policies.policies import format_suggested_policy
from quiesce_core.base.durable_files import fsync, make_directories, remove_partial_user_files, write_durably
from quiesce_core.base.paths import DEFAULT_REPOSITORY, parse_named_repositories, parse_repository_address
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.key_files import KeyFile, read_kit
from quiesce_core.repository.keys.keys import CLUSTER_LABEL, RECOVERY_LABEL, create_repository, generate_key
from quiesce_core.repository.keys.kit_file import KIT_SECRECY, KitAlarms, KitRepository, RecoveryKit
from quiesce_core.repository.maintenance.recovery_kit import (
    DEFAULT_KIT_FILE,
    describe_repository,
    ensure_cluster_key,
    has_replaced_authority,
    read_authority,
    restore_key_objects,
    write_authority,
    write_kit,
)
from quiesce_core.repository.snapshots.targets import find_snapshot
from quiesce_core.repository.storage.format_file import MAX_LOCK_DAYS
from quiesce_core.repository.storage.protection import PLAIN_VARIABLE, Protection
from quiesce_core.server.certificates import create_authority, issue_certificate
from quiesce_core.server.daemon_certificate import AUTHORITY, CERTIFICATE, KEY
from quiesce_core.server.signed_tokens import sign_token
from quiesce_core.snapshot.containers import COMPRESSIONS, DEFAULT_COMPRESSION, Compression
from quiesce_core.snapshot.lineage import Lineage, select_cluster_snapshots
from quiesce_core.snapshot.manifest import LATEST, Manifest

_UNFINISHED_MARKER = "init.unfinished"
# The caller in the audit log.
_FIRST_ADMIN = "first-admin"
# The name of production's repository in a staging cluster.
_SOURCE_REPOSITORY = "source"


@dataclass(slots=True)
class PreparedRepositories:
    """The repositories of the cluster, after they were created or examined.

    Args:
        addresses: by name, for the coordinators.
        keys: for the hosts.
        kit_entries: for the new recovery kit.
        latest_snapshots: by the name of each repository that can be restored. None: it is not known.
        manifests: the snapshots with the cluster's name, of all repositories and lineages.
        report: one line for the operator about each repository that can be used.
        warnings: what will not work, each with its remedy.
    """

    addresses: dict[str, str] = field(default_factory=dict)
    keys: list[str] = field(default_factory=list)
    kit_entries: list[KitRepository] = field(default_factory=list)
    latest_snapshots: dict[str, Manifest | None] = field(default_factory=dict)
    manifests: list[Manifest] = field(default_factory=list)
    report: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def choose_source(self, plan: ClusterPlan) -> tuple[str, Manifest | None]:
        """Return the repository to restore from, and its newest snapshot. Among equal ones, the first is preferred."""
        if plan.standby:
            name = self._choose_followed_repository()
            return name, self.latest_snapshots[name]
        # A repository that needs a choice comes first, because a copy may lack one of its lineages.
        return max(
            self.latest_snapshots.items(), key=lambda item: item[1].log_position.time_ms if item[1] else math.inf
        )

    def _choose_followed_repository(self) -> str:
        """Return a repository with the backups of the present primary, if possible one that is not at its site.

        We assume that `default` is at the site of the first primary, and that each promotion has changed the site.
        """
        snapshots = {name: manifest for name, manifest in self.latest_snapshots.items() if manifest is not None}
        names = list(self.latest_snapshots)
        promotions = 0
        if snapshots:
            newest = max(snapshots.values(), key=lambda manifest: manifest.log_position.time_ms)
            names = [name for name, manifest in snapshots.items() if manifest.cluster_id == newest.cluster_id]
            promotions = len(Lineage.from_manifest(newest).list_takeovers())
        if promotions % 2 and DEFAULT_REPOSITORY in names:
            return DEFAULT_REPOSITORY
        return next((name for name in names if name != DEFAULT_REPOSITORY), DEFAULT_REPOSITORY)


@click.command("init")
@click.argument("name", default="")
@click.option("--host", "host_texts", multiple=True, metavar="HOST[:PORT]", help="Host of a node. Repeatable.")
@click.option("--kubernetes", is_flag=True, help="Instead of hosts: write Secrets and Helm values.")
@click.option("--repository", type=NEW_REPOSITORY, metavar="ADDRESS", help="Place for the encrypted repository.")
@click.option("--repositories", default="", metavar="LIST", help="Repositories for copies: NAME=ADDRESS,…")
@click.option(
    "--lock-days",
    type=click.IntRange(1, MAX_LOCK_DAYS),
    metavar="DAYS",
    help="For this time, snapshots cannot be deleted.",
)
@click.option("--compression", type=click.Choice(COMPRESSIONS), help="Of the repositories (default: zstd).")
@webhook_option
@heartbeat_option
@click.option(
    "--helm-values", "values_path", type=click.Path(path_type=Path), metavar="FILE", help="Your values for the chart."
)
@click.option(
    "--from-kit", "kit_path", type=click.Path(path_type=Path), metavar="FILE", help="Recover the cluster of this kit."
)
@click.option("--staging", is_flag=True, help="With --from-kit: a separate cluster with the data, but without users.")
@click.option("--standby", is_flag=True, help="With --from-kit: prepare a standby.")
@click.option("--standby-heartbeat", default="", metavar="URL", help="URL that the healthy standby calls.")
@click.option("--directory", type=DIRECTORY, metavar="DIR", help="New directory for the files (default: NAME).")
@pass_output
def init_cluster(
    output: Output,
    name: str,
    host_texts: tuple[str, ...],
    kubernetes: bool,
    repository: str | None,
    repositories: str,
    lock_days: int | None,
    compression: Compression | None,
    webhook: str | None,
    heartbeats: tuple[str, ...],
    values_path: Path | None,
    kit_path: Path | None,
    staging: bool,
    standby: bool,
    standby_heartbeat: str,
    directory: Path | None,
) -> None:
    """Prepare the cluster NAME: one ready directory for each host.

    $ quiesce init shop --host a --host b --host c --repository s3://backups

    It also creates the encrypted repositories, the certificate authority, the recovery kit, and a context with all
    rights. Use three or five hosts.

    If the site is lost, use --from-kit. Give only what differs from the kit, and
    the address of a repository that is gone.
    """
    kit = None if kit_path is None else read_kit(kit_path)
    # The kit whose cluster continues here.
    own_kit = None if staging else kit
    conflicts = {
        "--staging needs --from-kit, and a NAME that differs from the one in the kit.": (
            staging and (kit is None or name in ("", kit.cluster_name))
        ),
        "--standby needs --from-kit, and --host or --kubernetes.": standby and not (kit and (host_texts or kubernetes)),
        "--standby-heartbeat needs --standby.": standby_heartbeat and not standby,
        "--kubernetes and --host exclude each other.": kubernetes and host_texts,
        "--helm-values needs --kubernetes.": values_path and not kubernetes,
        "The repositories of a kit keep their locks. Omit --lock-days.": own_kit is not None and lock_days,
        "The repositories of a kit keep their compression. Omit --compression.": own_kit is not None and compression,
    }
    if messages := [message for message, applies in conflicts.items() if applies]:
        raise click.UsageError(" ".join(messages))
    if own_kit is not None:
        name = name or own_kit.cluster_name
        host_texts = () if kubernetes else host_texts or own_kit.hosts
    required = {"NAME": name, "--host or --kubernetes": host_texts or kubernetes, "--repository": repository or own_kit}
    if missing := [option for option, value in required.items() if not value]:
        raise click.UsageError(f"Missing: {', '.join(missing)}.")
    name = parse_cluster_name("NAME", name)
    hosts = parse_hosts(host_texts)
    # Heartbeats from staging would hide that the backups of production have stopped.
    alarms = update_alarms(own_kit.alarms if own_kit else KitAlarms(), webhook, heartbeats)
    # The kit does not get this URL, because a second standby that inherits it would hide the death of the first.
    standby_heartbeat = parse_secret_url("--standby-heartbeat", standby_heartbeat)
    # Staging inherits no values, because they may name the service account and the credentials of production.
    inherited_values = own_kit.helm_values if own_kit else ""
    helm_values = read_helm_values(values_path) if values_path else inherited_values
    addresses = {DEFAULT_REPOSITORY: repository} if repository else {}
    addresses |= parse_named_repositories("--repositories", repositories)
    if kubernetes:
        check_buckets({entry.name: entry.address for entry in (own_kit.repositories if own_kit else ())} | addresses)
    directory = directory or Path(f"{name}-standby" if standby and not staging else name).absolute()
    # A standby has the name of its primary, whose context must stay.
    context = parse_cluster_name("--directory", directory.name) if standby and hosts else name
    _refuse_finished_directory(directory)
    if hosts and (standby or own_kit is None or name != own_kit.cluster_name):
        _check_context_replaceable(context, directory)
    _check_addresses(addresses, directory, own_kit)

    os.umask(0o077)
    try:
        new_keys = _begin_directory(directory, hosts)
        prepared = PreparedRepositories()
        if own_kit is not None:
            _recover_repositories(prepared, own_kit, addresses, directory)
        else:
            if kit is not None:
                _add_source_repository(prepared, kit, addresses.pop(_SOURCE_REPOSITORY, ""))
            _create_repositories(prepared, addresses, new_keys, lock_days or 0, compression or DEFAULT_COMPRESSION)
        keys = list(dict.fromkeys(filter(None, prepared.keys)))
        plan = ClusterPlan(
            name,
            hosts,
            prepared.addresses,
            keys,
            alarms,
            await_restore=kit is not None,
            staging=staging,
            standby=standby,
            standby_heartbeat=standby_heartbeat,
            helm_values=helm_values,
        )
        authority = directory / CERTIFICATES_DIRECTORY
        if own_kit is None:
            create_authority(authority)
        else:
            _recover_authority(prepared, own_kit, authority)
        new_kit = RecoveryKit(
            cluster_name=name,
            hosts=host_texts,
            helm_values=helm_values,
            authority=read_authority(authority),
            repositories=tuple(prepared.kit_entries),
            alarms=alarms,
        )
        _write_cluster_files(directory, plan, prepared, kit)
        # Late, because the kit of an unfinished attempt is never deleted: it may be the operator's only one.
        write_kit(directory / DEFAULT_KIT_FILE, new_kit, clock_ms())
        if hosts:
            prepared.warnings += _write_admin_context(context, authority, plan)
        (directory / _UNFINISHED_MARKER).unlink()
        fsync(directory)
    except OSError as error:
        raise FileUnusable(file=error.filename or directory, detail=error.strerror or error) from error

    next_command = _format_next_command(plan, prepared)
    result_json = {
        "cluster_name": name,
        "directory": str(directory),
        "hosts": {host.node_address: str(directory / host.directory_name) for host in hosts},
        "repositories": prepared.addresses,
        "kit": str(directory / DEFAULT_KIT_FILE),
        "context": context if hosts else None,
        "warnings": prepared.warnings,
        "next_command": next_command,
    }
    output.print_result(result_json, _format_next_steps(directory, context, plan, prepared.report, next_command))
    _print_warnings(output, prepared.warnings)


def _print_warnings(output: Output, warnings: Sequence[str]) -> None:
    # A structured result contains the warnings, and stays the last line.
    if not output.structured:
        for warning in warnings:
            output.print_message(f"Warning: {warning}")


def _refuse_finished_directory(directory: Path) -> None:
    """Raise FileUnusable if an earlier run has finished here. After a power cut, the operator may not know that."""
    try:
        names = {path.name for path in directory.iterdir()}
    except OSError:
        # `_begin_directory` creates the directory, or reports the error.
        return
    if {DEFAULT_KIT_FILE, CERTIFICATES_DIRECTORY} <= names and _UNFINISHED_MARKER not in names:
        raise FileUnusable(
            file=directory,
            detail="it is not empty, because `quiesce init` has already finished there. Install these files on "
            "their hosts, or choose a new directory with --directory",
        )


def _check_context_replaceable(name: str, directory: Path) -> None:
    """Raise InvalidRequest if the context exists, unless an unfinished attempt in this directory has written it."""
    # The context may have the only token of another cluster's administrator.
    if (context := read_contexts().contexts.get(name)) is not None and (
        context.ca != str(directory / CERTIFICATES_DIRECTORY / AUTHORITY)
        or not (directory / _UNFINISHED_MARKER).exists()
    ):
        raise InvalidRequest(
            detail=f"there is a context `{name}` already. Choose another name, or run: quiesce context remove {name}"
        )


def _check_addresses(addresses: Mapping[str, str], directory: Path, own_kit: RecoveryKit | None) -> None:
    """Raise InvalidRequest for a repository in the new directory, or at the address of another one in the kit."""
    for name, address in addresses.items():
        location = parse_repository_address(address)
        if isinstance(location, Path) and location.is_relative_to(directory):
            raise InvalidRequest(
                detail=f"repository {address} is in {directory}, the directory for the files of the hosts. Choose a "
                "place that all hosts have mounted"
            )
        for entry in own_kit.repositories if own_kit else ():
            if entry.name not in addresses and entry.has_address(location):
                raise InvalidRequest(
                    detail=f"{address} is repository {entry.name} of the kit, and is used without an option. If "
                    f"repository {name} is lost, give an empty place for its future snapshots"
                )


def _begin_directory(directory: Path, hosts: Sequence[Host]) -> list[str]:
    """Create the directory, or clean it after an unfinished attempt. Return the two keys for new repositories.

    Raises:
        FileUnusable: the directory has other files.
        OSError: it cannot be written.
    """
    marker = directory / _UNFINISHED_MARKER
    if marker.exists():
        # They belong to the attempt: the directory was empty before it.
        host_directories = [directory / host.directory_name for host in hosts]
        host_directories += [file.parent for file in directory.glob("*/node.toml")]
        for path in (directory / CERTIFICATES_DIRECTORY, *host_directories):
            shutil.rmtree(path, ignore_errors=True)
        remove_partial_user_files(directory)
    else:
        make_directories(directory)
        if any(path.name not in (f"{_UNFINISHED_MARKER}.part", "lost+found") for path in directory.iterdir()):
            raise FileUnusable(file=directory, detail="it is not empty. Choose a new directory with --directory")
        write_durably(marker, f"{generate_key()}\n{generate_key()}\n".encode())
    return marker.read_text().split()


def _create_repositories(
    prepared: PreparedRepositories,
    addresses: Mapping[str, str],
    keys: Sequence[str],
    lock_days: int,
    compression: Compression,
) -> None:
    """Create encrypted repositories, unless an unfinished attempt has done so.

    Raises:
        InvalidRequest: there is another repository at an address, or an address is given twice.
        The errors of `create_repository`.
    """
    cluster_key, recovery_key = keys
    for name, address in addresses.items():
        try:
            repository = open_repository(address, key=cluster_key)
            is_foreign = not repository.protection.satisfies(Protection(encrypted=True, lock_days=lock_days))
            is_foreign |= repository.compression != compression
        except RepositoryMissing:
            create_repository(
                address, {CLUSTER_LABEL: cluster_key, RECOVERY_LABEL: recovery_key}, clock_ms(), lock_days, compression
            )
            is_foreign = False
        except RepositoryUnusable as error:
            if not is_error(error, reasons.repository_key_required, reasons.repository_not_encrypted):
                raise
            is_foreign = True
        if is_foreign:
            raise InvalidRequest(
                detail=f"there is a repository at {address} already. To recover its cluster, use --from-kit. "
                "For a new cluster, choose another address"
            )
        entry = describe_repository(name, address, keys, clock_ms())
        if any(other.id == entry.id for other in prepared.kit_entries):
            raise InvalidRequest(detail=f"two repositories have the address {address}")
        prepared.addresses[name] = address
        prepared.kit_entries.append(entry)
        prepared.report.append(f"Repository {name} created: {address}, {format_protection(True, entry.lock_days)}.")
    prepared.keys.insert(0, cluster_key)


def _recover_repositories(
    prepared: PreparedRepositories, kit: RecoveryKit, addresses: Mapping[str, str], directory: Path
) -> None:
    """Make the repositories of a kit usable again. One with a snapshot is enough, unless `addresses` names another.

    Raises:
        InvalidRequest: the kit has no repository of a name, or no repository has a snapshot.
        The errors of a repository in `addresses`.
    """
    kit_names = [entry.name for entry in kit.repositories]
    if unknown_names := {*addresses, DEFAULT_REPOSITORY} - {*kit_names}:
        raise InvalidRequest(detail=f"the kit has no repository `{min(unknown_names)}`. It has: {', '.join(kit_names)}")
    for kit_entry in kit.repositories:
        name = kit_entry.name
        address = addresses.get(kit_entry.name, kit_entry.address)
        entry = msgspec.structs.replace(kit_entry, address=address)
        try:
            # With the address in the kit, another repository at this address is refused.
            single_kit = msgspec.structs.replace(kit, repositories=(entry,))
            # An empty place may be a wrong address or a missing mount. Only the operator can know.
            # A plain repository is never created, because a changed kit could switch the encryption off in this way.
            may_create = name in addresses and entry.encrypted
            restore_key_objects(single_kit, address, clock_ms(), name=name if may_create else "")
            keys = [ensure_cluster_key(single_kit, address, clock_ms()), entry.recovery_key] if entry.encrypted else []
            entry = describe_repository(name, address, keys, clock_ms())
            _find_latest_snapshot(prepared, name, address, KeyFile.from_kit(single_kit), kit.cluster_name)
        except QuiesceError as error:
            if name in addresses:
                raise
            prepared.warnings.append(_format_unusable_repository(entry, error, directory))
        if not entry.encrypted and any(other.encrypted for other in kit.repositories):
            prepared.warnings.append(
                f"Repository {name} is not encrypted. The daemons use it only with "
                f"{PLAIN_VARIABLE}={shlex.quote(address)}."
            )
        prepared.addresses[name] = address
        prepared.keys.append(entry.cluster_key)
        prepared.kit_entries.append(entry)
    _check_restorable(prepared)


def _format_unusable_repository(entry: KitRepository, error: QuiesceError, directory: Path) -> str:
    sentences = [f"Backups to repository {entry.name} will fail."]
    sentences.append(
        f"There is nothing at {entry.address}." if isinstance(error, RepositoryMissing) else error.message()
    )
    if isinstance(error, RepositoryMissing) and entry.lock_days:
        sentences.append("Deleted snapshots are hidden until their locks end.")
        sentences.append(
            "To read them, add the parameter `bucket-time` to the address, with a time before the deletion."
        )
    if entry.encrypted:
        option = "--repository " if entry.name == DEFAULT_REPOSITORY else f"--repositories {entry.name}="
        sentences.append(
            f"If it is gone for good, delete {directory}, and run this command again with `{option}ADDRESS`: an empty "
            "place, which may be the old one."
        )
    return " ".join(sentences)


def _recover_authority(prepared: PreparedRepositories, kit: RecoveryKit, authority: Path) -> None:
    """Write the kit's certificate authority. Create a new one if the kit has none, or one that was replaced since."""
    # Any lineage counts, because the operator has not chosen one yet.
    manifest = max(prepared.manifests, key=lambda manifest: manifest.log_position.time_ms, default=None)
    if kit.authority is None:
        reason = "The kit has no certificate authority."
    elif manifest is not None and has_replaced_authority(kit, manifest):
        # It may have been replaced because its key has leaked. The applications do not trust it anyway.
        reason = (
            "The certificate authority of this kit was replaced before the newest snapshot. If you have a newer kit, "
            f"delete {authority.parent}, and use that kit."
        )
    else:
        write_authority(kit.authority, authority)
        return
    create_authority(authority)
    prepared.warnings.append(f"{reason} The cluster has a new authority, so all clients need {authority / AUTHORITY}.")


def _add_source_repository(prepared: PreparedRepositories, kit: RecoveryKit, address: str) -> None:
    """Let a staging cluster read production's repository. Nothing is written there, and no recovery key is passed on.

    Raises:
        InvalidRequest: it has no snapshot.
        The errors of `open_repository`.
    """
    address = address or next((entry.address for entry in kit.repositories if entry.name == DEFAULT_REPOSITORY), "")
    entry = kit.find_repository(open_repository(address, key=KeyFile.from_kit(kit)).id)
    keys = (entry.cluster_key,) if entry and entry.cluster_key else ()
    key_file = KeyFile(keys, problem="" if keys else "the kit has no cluster key")
    _find_latest_snapshot(prepared, _SOURCE_REPOSITORY, address, key_file, kit.cluster_name)
    _check_restorable(prepared)
    prepared.addresses[_SOURCE_REPOSITORY] = address
    prepared.keys += key_file.keys


def _find_latest_snapshot(
    prepared: PreparedRepositories, name: str, address: str, key_file: KeyFile, cluster_name: str
) -> None:
    """Record and report the newest snapshot of a cluster in a repository. Raises the errors of `open_repository`."""
    repository = open_repository(address, key=key_file)
    manifests = repository.list_snapshots(lambda _: None)
    prepared.manifests += select_cluster_snapshots(manifests, cluster_name)
    try:
        manifest = find_snapshot(repository, LATEST, cluster_name)
    except UnknownSnapshot:
        text = "It has no snapshot of all databases."
    except QuiesceError as error:
        if not is_error(error, reasons.several_clusters, DamagedObject):
            raise
        prepared.latest_snapshots[name], text = None, error.message()
    else:
        prepared.latest_snapshots[name] = manifest
        text = (
            f"Newest snapshot: {manifest.snapshot_id}, with the data of {format_time(manifest.log_position.time_ms)}."
        )
    prepared.report.append(f"Repository {name}: {address}. {text}")


def _check_restorable(prepared: PreparedRepositories) -> None:
    if not prepared.latest_snapshots:
        causes = " ".join((*prepared.report, *prepared.warnings))
        raise InvalidRequest(detail=f"no snapshot can be read from the repositories of the kit. {causes.rstrip('.')}")


def _write_cluster_files(
    directory: Path, plan: ClusterPlan, prepared: PreparedRepositories, kit: RecoveryKit | None
) -> None:
    """Write the directory of each host. Without hosts, write the files for the Helm chart."""
    for host in plan.hosts:
        write_host_directory(directory, plan, host)
    if not plan.hosts:
        source_repository, source_cluster = (prepared.choose_source(plan)[0], kit.cluster_name) if kit else ("", "")
        write_release_files(directory, plan, source_repository, source_cluster)


def _write_admin_context(name: str, authority: Path, plan: ClusterPlan) -> list[str]:
    """Write a context for the first administrator, and make it the current one. Return the warnings about it."""
    contexts = read_contexts()
    previous = contexts.contexts.get(name)
    contexts.contexts[name] = ClusterContext(
        plan.node_addresses,
        plan.coordinator_addresses,
        ca=str(authority / AUTHORITY),
        token=_sign_admin_token(authority),
    )
    contexts.current = name
    write_contexts(contexts)
    if previous is None or (previous.cluster, previous.ca) == (plan.node_addresses, str(authority / AUTHORITY)):
        return []
    warning = (
        f"Context `{name}` was replaced. It had the nodes {previous.cluster} and the coordinators "
        f"{previous.coordinator}. If that cluster still runs, add a context for it: see `quiesce context add --help`."
    )
    return [warning]


def _sign_admin_token(authority: Path) -> str:
    """Return a token with all rights. It needs no user, so it also works while the cluster waits for a restore."""
    # The key is not kept: it would also open the internal ports.
    with tempfile.TemporaryDirectory(dir=authority) as temp_name:
        directory = Path(temp_name)
        issue_certificate(authority, _FIRST_ADMIN, directory, days=CERTIFICATE_DAYS)
        token = sign_token(directory / CERTIFICATE, directory / KEY, CERTIFICATE_DAYS * DAY_MS // 1000)
    # Otherwise a power cut could bring the deleted key back.
    fsync(authority)
    return token


def _format_next_command(plan: ClusterPlan, prepared: PreparedRepositories) -> str:
    """Return the command that follows the start of the daemons."""
    if plan.hosts:
        return _format_restore_command(plan, prepared) if plan.await_restore else _format_policy_command(plan)
    if plan.await_restore:
        return "kubectl wait --for condition=Complete job/quiesce-restore --timeout 24h"
    return f"kubectl exec deployment/quiesce-coordinator -- {_format_policy_command(plan)}"


def _format_restore_command(plan: ClusterPlan, prepared: PreparedRepositories) -> str:
    name, manifest = prepared.choose_source(plan)
    option = "" if name == DEFAULT_REPOSITORY else f" --repository {name}"
    # The name of a snapshot would also choose a lineage, and insist on that snapshot even if it is damaged.
    option += f" --source-cluster {shlex.quote(manifest.cluster_name)}" if manifest else ""
    return f"quiesce restore {'--standby' if plan.standby else '--at end'}{option}"


def _format_policy_command(plan: ClusterPlan) -> str:
    copies = "".join(f" --copy-to {name}" for name in plan.repositories if name != DEFAULT_REPOSITORY)
    return format_suggested_policy() + copies


def _format_next_steps(
    directory: Path, context: str, plan: ClusterPlan, report: Sequence[str], next_command: str
) -> str:
    lines = [*report, f"Alarms: {plan.alarms.describe()}.", f"Cluster {plan.name} is prepared in {directory}."]
    if plan.hosts:
        lines.append(f"Context `{context}` is the current one now. Its token has all rights.")
    lines += ["", f"1. Store {directory / DEFAULT_KIT_FILE} away from this site. {KIT_SECRECY}"]
    if plan.hosts:
        lines += _format_host_steps(plan)
        restore_step = "3. Restore the data:"
    else:
        lines += _format_helm_steps(directory)
        restore_step = "3. Wait for the restore:"
    lines += [restore_step if plan.await_restore else "3. Schedule backups:", f"     {next_command}"]
    if plan.standby and not plan.staging:
        lines.append("   The standby must follow a repository that would survive the loss of the primary's site.")
    if plan.await_restore and not (plan.staging or plan.standby):
        lines.append("4. Resume the policies, which come back paused. The restore prints the command.")
        lines.append("5. Restart the applications, because their clients refuse the new cluster.")
    return "\n".join(lines)


def _format_host_steps(plan: ClusterPlan) -> list[str]:
    lines = [
        "2. Copy the content of each directory to /etc/quiesce on its host, for the user `quiesce`. Start the daemons:"
    ]
    for host in plan.hosts:
        units = "quiesce-node quiesce-coordinator" if host.coordinator_address else "quiesce-node"
        lines.append(f"     {host.directory_name}/  systemctl enable --now {units}")
    return lines


def _format_helm_steps(directory: Path) -> list[str]:
    secrets_path, values_path = (shlex.quote(str(directory / name)) for name in (SECRETS_FILE, VALUES_FILE))
    return [
        "2. Give the namespace the credentials of the buckets (docs/guide/kubernetes.md). Install, with your IMAGE:",
        f"     kubectl apply --server-side -f {secrets_path}",
        f"     helm install quiesce deploy/helm/quiesce -f {values_path} --set image=IMAGE",
    ]
