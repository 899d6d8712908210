"""quiesce init: generates the configuration, certificates and keys for the hosts of a cluster.

The same command sets up a new cluster and, with --from-kit, rebuilds one from its recovery kit. An operator who has
lost a site can therefore follow familiar steps.

The repositories are created first, because that step fails most often and cannot be undone. Their keys are kept in a
marker file until all other files are durable, so the command can be rerun after any error, crash or power failure.
"""

import os
import shlex
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import click
import msgspec

from quiesce.addresses import is_loopback, parse_cluster_name
from quiesce.contexts import ClusterContext, read_contexts
from quiesce.errors import (
    DamagedObject,
    FileUnusable,
    InvalidRequest,
    QuiesceError,
    RepositoryKeyRequired,
    RepositoryMissing,
    RepositoryNotEncrypted,
    RepositoryUnusable,
    SeveralClusters,
    UnknownSnapshot,
)
from quiesce.text import clock_ms, format_protection, format_time
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.context_file import require_selection, select_context, write_contexts
from quiesce_cli.helm_release import SECRETS_FILE, VALUES_FILE, check_buckets, read_helm_values, write_release_files
from quiesce_cli.host_directories import (
    CERTIFICATES_DIRECTORY,
    ClusterPlan,
    Host,
    parse_hosts,
    write_host_directory,
)
from quiesce_cli.terminal.commands.alarm_options import heartbeat_option, update_alarms, webhook_option
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.options import DIRECTORY
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.repository_options import NEW_REPOSITORY
from quiesce_coordinator.config import parse_secret_url
from quiesce_coordinator.scheduling.policies import format_suggested_policy
from quiesce_core.base.durable_files import fsync, make_directories, remove_partial_user_files, write_durably
from quiesce_core.base.paths import DEFAULT_REPOSITORY, parse_named_repositories, parse_repository_address
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.key_files import KeyFile, read_kit
from quiesce_core.repository.keys.keys import CLUSTER_LABEL, RECOVERY_LABEL, create_repository, generate_key
from quiesce_core.repository.keys.kit_file import KitAlarms, KitAuthority, KitRepository, RecoveryKit
from quiesce_core.repository.maintenance.recovery_kit import (
    DEFAULT_KIT_FILE,
    ensure_cluster_key,
    has_replaced_authority,
    prepare_kit_entry,
    read_authority,
    restore_key_objects,
    write_authority,
    write_kit,
)
from quiesce_core.repository.snapshots.choice import PointRequest, choose_point
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.storage.format_file import MAX_LOCK_DAYS
from quiesce_core.repository.storage.protection import PLAIN_VARIABLE, Protection
from quiesce_core.repository.storage.storage import check_repository_user
from quiesce_core.server.access import FIRST_ADMIN, generate_token, hash_token
from quiesce_core.server.certificates import (
    create_authority,
    is_authority_expired,
    mark_standby_authority,
    trust_authorities,
)
from quiesce_core.server.daemon_certificate import AUTHORITY
from quiesce_core.snapshot.containers import COMPRESSIONS, DEFAULT_COMPRESSION, Compression
from quiesce_core.snapshot.lineage import Lineage, select_cluster_snapshots
from quiesce_core.snapshot.manifest import LATEST, Manifest

_UNFINISHED_MARKER = "init.unfinished"
# The name of production's repository in a staging cluster.
_SOURCE_REPOSITORY = "source"


@dataclass(slots=True)
class PreparedRepositories:
    """Collects the results of creating or inspecting the cluster's repositories.

    Args:
        addresses: the repository addresses by name, for the coordinator configuration.
        keys: the repository keys to install on the hosts.
        kit_entries: the entries for the new recovery kit.
        source_lock_days: in a staging cluster, the lock period of production's repository, which is not in that kit.
        latest_snapshots: the newest snapshot in each restorable repository, by repository name. The value is None if
            damage or multiple lineages make it impossible to determine.
        opened: the repositories that could be read, by name.
        source_cluster: the name of the cluster whose backups are restored.
        manifests: all snapshots with the cluster's name, across repositories and lineages.
        report: one line of output for each usable repository.
        warnings: problems that the operator must fix, each with its remedy.
    """

    addresses: dict[str, str] = field(default_factory=dict)
    keys: list[str] = field(default_factory=list)
    kit_entries: list[KitRepository] = field(default_factory=list)
    source_lock_days: int = 0
    latest_snapshots: dict[str, Manifest | None] = field(default_factory=dict)
    opened: dict[str, Repository] = field(default_factory=dict)
    source_cluster: str = ""
    manifests: list[Manifest] = field(default_factory=list)
    report: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @property
    def lock_days(self) -> dict[str, int]:
        """The lock period of each locked repository, by name. A copy in a directory has no locks."""
        days_by_name = {entry.name: entry.effective_lock_days for entry in self.kit_entries}
        days_by_name.setdefault(_SOURCE_REPOSITORY, self.source_lock_days)
        return {name: days for name, days in days_by_name.items() if days}

    @property
    def names_with_lost_locks(self) -> list[str]:
        """The repositories that were created with locks, but are now in a directory."""
        return [entry.name for entry in self.kit_entries if entry.lock_days and not entry.effective_lock_days]

    def choose_source(self, plan: ClusterPlan) -> tuple[str, str]:
        """Return the values of `--repository` and `--source-cluster`. Either is empty if the operator has to choose."""
        # Avoid a snapshot id, which would also select a lineage, and force that snapshot even if it is damaged.
        if plan.standby:
            name = self._choose_followed_repository()
            return name, self.source_cluster if self.latest_snapshots[name] else ""
        request = PointRequest(target=RecoveryTarget(end=True), source_cluster=self.source_cluster)
        try:
            return choose_point(self.opened, request).repository_name, self.source_cluster
        except QuiesceError as error:
            # The restore compares the same repositories, and its error then explains the choices.
            name = _SOURCE_REPOSITORY if plan.staging else ""
            return name, "" if isinstance(error, SeveralClusters | DamagedObject) else self.source_cluster

    def _choose_followed_repository(self) -> str:
        """Return the repository for a standby to follow: one with the current primary's backups, ideally off-site.

        This assumes that `default` is at the original primary's site, and that every promotion switched sites.
        """
        snapshots = {name: manifest for name, manifest in self.latest_snapshots.items() if manifest is not None}
        names = list(self.latest_snapshots)
        promotions = 0
        if snapshots:
            newest = max(snapshots.values(), key=lambda manifest: manifest.log_position.time_ms)
            names = [name for name, manifest in snapshots.items() if manifest.cluster_id == newest.cluster_id]
            promotions = len(Lineage.from_manifest(newest).list_takeovers())
        is_default_off_site = promotions % 2 == 1
        if is_default_off_site and DEFAULT_REPOSITORY in names:
            return DEFAULT_REPOSITORY
        return next((name for name in names if name != DEFAULT_REPOSITORY), DEFAULT_REPOSITORY)


@click.command("init")
@click.argument("name", default="")
@click.option(
    "--host", "host_texts", multiple=True, metavar="HOST[:PORT]", help="Host to run a node on. Can be repeated."
)
@click.option(
    "--kubernetes", is_flag=True, help="Generate Kubernetes Secrets and Helm values instead of host directories."
)
@click.option(
    "--repository",
    type=NEW_REPOSITORY,
    metavar="ADDRESS",
    help="Directory or bucket URL for the encrypted backup repository.",
)
@click.option(
    "--repositories",
    type=NAME_OR_FILE,
    default="",
    metavar="LIST",
    help="Additional repositories for backup copies, as NAME=ADDRESS,…",
)
@click.option(
    "--lock-days",
    type=click.IntRange(1, MAX_LOCK_DAYS),
    metavar="DAYS",
    help="Protect each snapshot from deletion for this many days, using S3 Object Lock.",
)
@click.option(
    "--compression", type=click.Choice(COMPRESSIONS), help="Compression algorithm for the repositories (default: zstd)."
)
@webhook_option
@heartbeat_option
@click.option(
    "--helm-values",
    "values_path",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="File with custom values for the Helm chart. Requires --kubernetes.",
)
@click.option(
    "--from-kit",
    "kit_path",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Generate the configuration from this recovery kit, for example to rebuild a lost cluster.",
)
@click.option(
    "--staging",
    is_flag=True,
    help="Configure a staging cluster to restore backups into. User accounts are not copied. Requires --from-kit.",
)
@click.option("--standby", is_flag=True, help="Configure a read-only standby cluster. Requires --from-kit.")
@click.option(
    "--standby-heartbeat", default="", metavar="URL", help="Monitoring URL that the standby pings while it is healthy."
)
@click.option("--directory", type=DIRECTORY, metavar="DIR", help="New directory to write the files to (default: NAME).")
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
    """Generate the configuration for a cluster, with one directory per host.

    $ quiesce init shop --host a --host b --host c --repository s3://backups

    NAME is the cluster name. Use three or five hosts. The command also creates the encrypted repositories, the
    certificate authority, the recovery kit, and a context with the token of the user `first-admin`.

    To rebuild a cluster after losing all of its hosts, use --from-kit, and specify only the settings that differ from
    the kit. If a repository was lost too, use --repository or --repositories to specify where to recreate it.
    """
    # A recovery kit holds a cluster's settings, repository keys and certificate authority. There are three cases:
    # - New cluster: there is no kit, so the repositories and the authority are created.
    # - Rebuilt cluster or standby: the kit is the cluster's own (`own_kit`), so its contents are reused.
    # - Staging: the kit only locates and unlocks the backups to restore. Everything else is created.
    kit = None if kit_path is None else read_kit(kit_path)
    own_kit = None if staging else kit
    has_deployment = bool(host_texts) or kubernetes
    # Maps each error message to the condition that triggers it.
    conflicts = {
        "--staging requires --from-kit, and a NAME that differs from the cluster name in the kit.": (
            staging and (kit is None or name in ("", kit.cluster_name))
        ),
        "--standby requires --from-kit, and either --host or --kubernetes.": standby and not (kit and has_deployment),
        "--standby-heartbeat requires --standby.": standby_heartbeat and not standby,
        "--kubernetes and --host cannot be used together.": kubernetes and host_texts,
        "--helm-values requires --kubernetes.": values_path and not kubernetes,
        "Cannot change the lock period of the kit's repositories. Omit --lock-days.": own_kit and lock_days,
        "Cannot change the compression of the kit's repositories. Omit --compression.": own_kit and compression,
    }
    _reject_conflicting_options(conflicts)

    if own_kit is not None:
        name = name or own_kit.cluster_name
        if not has_deployment:
            host_texts = own_kit.hosts
    _require_options(
        {"NAME": name, "--host or --kubernetes": host_texts or kubernetes, "--repository": repository or own_kit}
    )

    name = parse_cluster_name("NAME", name)
    hosts = parse_hosts(host_texts)
    # Staging inherits no alarms, because its heartbeats would mask an outage of the production backups.
    alarms = update_alarms(own_kit.alarms if own_kit else KitAlarms(), webhook, heartbeats)
    # This URL is not stored in the kit, because a second standby that inherited it would mask a failure of the first.
    standby_heartbeat = parse_secret_url("--standby-heartbeat", standby_heartbeat)
    # Staging inherits no Helm values, because they may reference production's service account and credentials.
    inherited_values = own_kit.helm_values if own_kit else ""
    helm_values = read_helm_values(values_path) if values_path else inherited_values
    addresses = {DEFAULT_REPOSITORY: repository} if repository else {}
    addresses |= parse_named_repositories("--repositories", repositories)
    if kubernetes:
        kit_addresses = {entry.name: entry.address for entry in own_kit.repositories} if own_kit else {}
        check_buckets(kit_addresses | addresses)

    directory = directory or Path(f"{name}-standby" if standby and not staging else name).absolute()
    # A standby shares its primary's cluster name, so its context needs another name to keep the primary's context.
    context_name = parse_cluster_name("--directory", directory.name) if standby and hosts else name
    _refuse_finished_directory(directory)
    replaces_original = own_kit is not None and name == own_kit.cluster_name and not standby
    # Only a rebuilt cluster may take over the original's saved context. For Kubernetes (no hosts), none is saved.
    if hosts and not replaces_original:
        _check_context_replaceable(context_name, directory)
    _check_addresses(addresses, directory, own_kit)
    for address in addresses.values():
        check_repository_user(address)

    # Validation is complete. Set up the repositories and the certificate authority, then write the files.
    os.umask(0o077)
    try:
        # This also saves the keys in the "unfinished" marker file, so that a retry can open the same repositories.
        new_keys = _prepare_directory_and_keys(directory, hosts)
        # The helpers below fill `prepared` with the repositories' addresses, keys and kit entries, and with warnings.
        prepared = PreparedRepositories()
        if own_kit is not None:
            _recover_repositories(prepared, own_kit, addresses, directory)
        else:
            if kit is not None:
                # Staging restores from the kit's repository, but backs up to new ones.
                _add_source_repository(prepared, kit, addresses.pop(_SOURCE_REPOSITORY, ""))
            _create_repositories(prepared, addresses, new_keys, lock_days or 0, compression or DEFAULT_COMPRESSION)

        unique_keys = list(dict.fromkeys(key for key in prepared.keys if key))
        # A restored cluster has the users of its backup. `quiesce restore` saves a token once that cluster runs.
        admin_token = generate_token() if hosts and kit is None else ""
        plan = ClusterPlan(
            name=name,
            hosts=hosts,
            repositories=prepared.addresses,
            keys=unique_keys,
            alarms=alarms,
            await_restore=kit is not None,
            staging=staging,
            standby=standby,
            standby_heartbeat=standby_heartbeat,
            helm_values=helm_values,
            first_admin_token_hash=hash_token(admin_token) if admin_token else "",
            min_lock_days=prepared.lock_days,
        )
        authority = directory / CERTIFICATES_DIRECTORY
        if own_kit is None:
            create_authority(authority)
            kit_authority = read_authority(authority)
        else:
            kit_authority = _recover_authority(prepared, own_kit, authority, standby=standby)
            if standby:
                mark_standby_authority(authority)
        new_kit = RecoveryKit(
            cluster_name=name,
            hosts=host_texts,
            helm_values=helm_values,
            authority=kit_authority,
            repositories=tuple(prepared.kit_entries),
            alarms=alarms,
        )

        _write_cluster_files(directory, plan, prepared, kit)
        # Write the kit late, because a retry never deletes it: it may be the operator's only copy.
        write_kit(directory / DEFAULT_KIT_FILE, new_kit, clock_ms())
        if hosts:
            prepared.warnings += _write_admin_context(context_name, authority, plan, admin_token)
        (directory / _UNFINISHED_MARKER).unlink()
        fsync(directory)
    except OSError as error:
        raise FileUnusable(file=error.filename or directory, detail=error.strerror or error) from error

    _print_init_result(output, directory, context_name, plan, prepared)


def _reject_conflicting_options(conflicts: Mapping[str, object]) -> None:
    """Raise a single usage error with every message (key) whose condition (value) is true."""
    messages = [message for message, applies in conflicts.items() if applies]
    if messages:
        raise click.UsageError(" ".join(messages))


def _require_options(values: Mapping[str, object]) -> None:
    """Raise a single usage error that lists every option whose value is empty."""
    missing = [option for option, value in values.items() if not value]
    if missing:
        raise click.UsageError(f"Missing required arguments: {', '.join(missing)}.")


def _print_init_result(
    output: Output, directory: Path, context: str, plan: ClusterPlan, prepared: PreparedRepositories
) -> None:
    """Print what was created, the operator's next steps, and any warnings."""
    next_command = _format_next_command(context, plan, prepared)
    result_json = {
        "cluster_name": plan.name,
        "directory": str(directory),
        "hosts": {host.node_address: str(directory / host.directory_name) for host in plan.hosts},
        "repositories": prepared.addresses,
        "kit": str(directory / DEFAULT_KIT_FILE),
        "context": context if plan.hosts else None,
        "warnings": prepared.warnings,
        "next_command": next_command,
    }
    output.print_result(result_json, _format_next_steps(directory, context, plan, prepared, next_command))
    # A structured result already contains the warnings, and must remain the last line.
    if not output.structured:
        for warning in prepared.warnings:
            output.print_message(f"Warning: {warning}")


def _refuse_finished_directory(directory: Path) -> None:
    """Raise FileUnusable if an earlier run completed here, which the operator may not know after a power failure."""
    try:
        names = {path.name for path in directory.iterdir()}
    except OSError:
        # `_prepare_directory_and_keys` creates the directory, or reports the error.
        return
    if {DEFAULT_KIT_FILE, CERTIFICATES_DIRECTORY} <= names and _UNFINISHED_MARKER not in names:
        raise FileUnusable(
            file=directory,
            detail="it is not empty, because `quiesce init` has already finished there. Install these files on "
            "their hosts, or choose a new directory with --directory",
        )


def _check_context_replaceable(name: str, directory: Path) -> None:
    """Raise InvalidRequest if the context exists, unless an unfinished attempt in this directory created it."""
    context = read_contexts().contexts.get(name)
    if context is None:
        return
    uses_this_directory = context.ca == str(directory / CERTIFICATES_DIRECTORY / AUTHORITY)
    if not (uses_this_directory and (directory / _UNFINISHED_MARKER).exists()):
        # The context may hold the only admin token for another cluster.
        raise InvalidRequest(
            detail=f"context `{name}` already exists. Choose another name, or run: quiesce context remove {name}"
        )


def _check_addresses(addresses: Mapping[str, str], directory: Path, own_kit: RecoveryKit | None) -> None:
    """Reject a repository address that is inside the output directory, or belongs to another repository in the kit."""
    kit_entries = own_kit.repositories if own_kit else ()
    for name, address in addresses.items():
        location = parse_repository_address(address)
        if isinstance(location, Path) and location.is_relative_to(directory):
            raise InvalidRequest(
                detail=f"repository {address} is inside the output directory {directory}. Choose a location that is "
                "mounted on all hosts"
            )
        for entry in kit_entries:
            if entry.name not in addresses and entry.has_address(location):
                raise InvalidRequest(
                    detail=f"{address} is already in the kit as repository {entry.name}, so you do not need to specify "
                    f"it. If repository {name} is lost, specify an empty location for its future snapshots"
                )


def _prepare_directory_and_keys(directory: Path, hosts: Sequence[Host]) -> list[str]:
    """Create the output directory, or clean up after an unfinished attempt. Return the cluster and recovery keys.

    The keys are generated once and stored in the marker file, so that a retry can open the repositories that an
    earlier attempt created.

    Raises:
        FileUnusable: the directory contains unrelated files.
        OSError: the directory cannot be written.
    """
    marker = directory / _UNFINISHED_MARKER
    if marker.exists():
        # These files are safe to delete, because the directory was empty before the unfinished attempt.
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
    """Create an encrypted repository at each address, and record it in `prepared`.

    An existing repository is reused if its key and settings match, which means that an unfinished attempt created it.
    Any other existing repository is "foreign". `keys` contains the cluster key and the recovery key.

    Raises:
        InvalidRequest: an address holds a foreign repository, or is specified twice.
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
            if not isinstance(error, RepositoryKeyRequired | RepositoryNotEncrypted):
                raise
            is_foreign = True
        if is_foreign:
            raise InvalidRequest(
                detail=f"a repository already exists at {address}. To restore its cluster, use --from-kit. "
                "For a new cluster, choose another address"
            )

        entry = prepare_kit_entry(name, address, keys, clock_ms())
        if any(other.id == entry.id for other in prepared.kit_entries):
            raise InvalidRequest(detail=f"the address {address} is used for two repositories")
        prepared.addresses[name] = address
        prepared.kit_entries.append(entry)
        prepared.report.append(f"Repository {name} created: {address}, {format_protection(True, entry.lock_days)}.")
    prepared.keys.insert(0, cluster_key)


def _recover_repositories(
    prepared: PreparedRepositories, kit: RecoveryKit, addresses: Mapping[str, str], directory: Path
) -> None:
    """Make a recovery kit's repositories usable for a rebuilt cluster or standby, and record them in `prepared`.

    This may write to each repository: it recreates lost key objects from the kit, and adds a new cluster key or
    recovery key if the kit's key was removed. It then looks up the newest snapshot, as a candidate for the restore.

    `addresses` contains the addresses that the operator specified, by repository name. These repositories must be
    usable. Any other unusable repository only causes a warning, as long as one repository contains a snapshot.

    Raises:
        InvalidRequest: a name is not in the kit, or no repository contains a snapshot.
        Any error from a repository in `addresses`.
    """
    kit_names = [entry.name for entry in kit.repositories]
    if unknown_names := {*addresses, DEFAULT_REPOSITORY} - {*kit_names}:
        raise InvalidRequest(
            detail=f"the kit has no repository `{min(unknown_names)}`. Available repositories: {', '.join(kit_names)}"
        )

    for kit_entry in kit.repositories:
        name = kit_entry.name
        address = addresses.get(kit_entry.name, kit_entry.address)
        entry = msgspec.structs.replace(kit_entry, address=address)
        try:
            # Putting the address into the kit ensures that a different repository at this address is rejected.
            single_kit = msgspec.structs.replace(kit, repositories=(entry,))
            # Passing `name` recreates the repository if the location is empty. Do that only on request, because an
            # empty location may be a typo or a missing mount. Never create an unencrypted repository, because a
            # tampered kit could disable encryption that way.
            may_create = name in addresses and entry.encrypted
            restore_key_objects(single_kit, address, clock_ms(), name=name if may_create else "")
            keys = [ensure_cluster_key(single_kit, address, clock_ms()), entry.recovery_key] if entry.encrypted else []
            current_entry = prepare_kit_entry(name, address, keys, clock_ms())
            _record_latest_snapshot(prepared, name, address, KeyFile.from_kit(single_kit), kit.cluster_name)
            # Only now is it certain that the kit accepts the protection which the repository claims.
            entry = current_entry
        except QuiesceError as error:
            if name in addresses:
                raise
            prepared.warnings.append(_format_unusable_repository(entry, error, directory))

        if not entry.encrypted and any(other.encrypted for other in kit.repositories):
            prepared.warnings.append(
                f"Repository {name} is not encrypted. To allow the daemons to use it, set "
                f"{PLAIN_VARIABLE}={shlex.quote(address)}."
            )
        if entry.lock_days and not entry.effective_lock_days:
            prepared.warnings.append(_format_lost_locks(entry))
        prepared.addresses[name] = address
        prepared.keys.append(entry.cluster_key)
        prepared.kit_entries.append(entry)
    _check_restorable(prepared)


def _format_lost_locks(entry: KitRepository) -> str:
    return (
        f"Repository {entry.name} was {format_protection(entry.encrypted, entry.lock_days)}, but {entry.address} "
        "cannot lock objects. Anyone who can write there can delete its backups, and the coordinators' configuration "
        f"has no `min_lock_days.{entry.name}`. The cluster does not write to the repository until you run "
        f"`quiesce repository accept {entry.name}`. To keep the locks, use a bucket with object lock instead."
    )


def _format_unusable_repository(entry: KitRepository, error: QuiesceError, directory: Path) -> str:
    """Return the warning about a repository in the kit that cannot be opened, including the remedies."""
    is_missing = isinstance(error, RepositoryMissing)
    cause = f"No repository was found at {entry.address}." if is_missing else error.message()
    sentences = [f"Backups to repository {entry.name} will fail.", cause]
    if is_missing and entry.lock_days:
        sentences.append(
            "Deleted snapshots remain in the bucket until their locks expire. "
            "To read them, add the `bucket-time` parameter to the address, with a time before the deletion."
        )
    if entry.encrypted:
        option = "--repository " if entry.name == DEFAULT_REPOSITORY else f"--repositories {entry.name}="
        sentences.append(
            f"If the repository is permanently lost, delete {directory} and run this command again with "
            f"`{option}ADDRESS`. ADDRESS must be an empty location, and can be the old address."
        )
    return " ".join(sentences)


def _recover_authority(
    prepared: PreparedRepositories, kit: RecoveryKit, authority: Path, *, standby: bool
) -> KitAuthority:
    """Restore the kit's certificate authority, and return the authority for the new kit.

    Create a new authority if the kit has none, if it lacks the key, or if the authority was rotated or has expired.

    Raises:
        FileUnusable: a standby would get another authority than its primary's, so its promotion could not stop it.
    """
    # Consider all lineages, because the operator has not chosen one yet.
    manifest = max(prepared.manifests, key=lambda manifest: manifest.log_position.time_ms, default=None)
    if kit.authority is None:
        reason = "The kit has no certificate authority."
        defect = "it has no certificate authority"
    elif manifest is not None and has_replaced_authority(kit, manifest):
        # The old authority's key may have leaked, and applications no longer trust it anyway.
        reason = (
            "The certificate authority of this kit was replaced before the newest snapshot. If you have a newer kit, "
            f"delete {authority.parent}, and use that kit."
        )
        defect = "its certificate authority was replaced"
    elif not kit.authority.key:
        # The restore must not depend on the company's authority, which may have been lost with the site.
        create_authority(authority)
        trust_authorities(authority, kit.authority.certificates.encode())
        prepared.warnings.append(
            "The kit's certificate authority is external, so the daemons have certificates from a temporary authority. "
            "Clients and other sites reject them until you install certificates from your own authority. "
            "See docs/guide/security.md"
        )
        # The status then reports an outdated kit for as long as the daemons trust the temporary authority.
        return kit.authority
    elif is_authority_expired(kit.authority.certificates.encode()):
        reason = "The certificate authority of this kit has expired."
        defect = "its certificate authority has expired"
    else:
        write_authority(kit.authority, authority)
        return read_authority(authority)
    is_primary_without_tls = kit.authority is None and not (manifest and manifest.authority_fingerprints)
    if standby and is_primary_without_tls:
        prepared.warnings.append(
            "The primary runs without TLS, so it cannot verify a promotion. Stop it before a failover."
        )
    elif standby:
        raise FileUnusable(
            file="The recovery kit",
            detail=f"{defect}, and the primary would not trust a new one. Use a current kit of the primary, which "
            "includes its authority: see `quiesce repository kit write --help`",
        )
    create_authority(authority)
    prepared.warnings.append(f"{reason} The cluster has a new authority, so all clients need {authority / AUTHORITY}.")
    return read_authority(authority)


def _add_source_repository(prepared: PreparedRepositories, kit: RecoveryKit, address: str) -> None:
    """Give a staging cluster access to production's repository, without writing to it or sharing its recovery key.

    Raises:
        InvalidRequest: the repository contains no snapshot.
        The errors of `open_repository`.
    """
    address = address or next((entry.address for entry in kit.repositories if entry.name == DEFAULT_REPOSITORY), "")
    repository = open_repository(address, key=KeyFile.from_kit(kit))
    entry = kit.find_repository(repository.id)
    keys = (entry.cluster_key,) if entry and entry.cluster_key else ()
    key_file = KeyFile(keys, problem="" if keys else "the kit has no cluster key")
    _record_latest_snapshot(prepared, _SOURCE_REPOSITORY, address, key_file, kit.cluster_name)
    _check_restorable(prepared)
    prepared.addresses[_SOURCE_REPOSITORY] = address
    prepared.source_lock_days = repository.protection.lock_days
    prepared.keys += key_file.keys


def _record_latest_snapshot(
    prepared: PreparedRepositories, name: str, address: str, key_file: KeyFile, cluster_name: str
) -> None:
    """Find the cluster's newest snapshot in a repository, and record it in `prepared` with a line for the report.

    If damage or multiple lineages prevent a choice, None is recorded. Raises the errors of `open_repository`.
    """
    repository = open_repository(address, key=key_file)
    manifests = repository.list_snapshots(lambda _: None)
    prepared.opened[name] = repository
    prepared.source_cluster = cluster_name
    prepared.manifests += select_cluster_snapshots(manifests, cluster_name)
    try:
        manifest = find_snapshot(repository, LATEST, cluster_name)
    except UnknownSnapshot:
        text = "It contains no snapshot that includes all databases."
    except QuiesceError as error:
        if not isinstance(error, SeveralClusters | DamagedObject):
            raise
        prepared.latest_snapshots[name] = None
        text = error.message()
    else:
        prepared.latest_snapshots[name] = manifest
        text = f"Newest snapshot: {manifest.snapshot_id}, with data as of {format_time(manifest.log_position.time_ms)}."
    prepared.report.append(f"Repository {name}: {address}. {text}")


def _check_restorable(prepared: PreparedRepositories) -> None:
    if not prepared.latest_snapshots:
        causes = " ".join((*prepared.report, *prepared.warnings))
        raise InvalidRequest(detail=f"no snapshot can be read from the kit's repositories. {causes.rstrip('.')}")


def _write_cluster_files(
    directory: Path, plan: ClusterPlan, prepared: PreparedRepositories, kit: RecoveryKit | None
) -> None:
    """Write the directory of each host. Without hosts, write the files for the Helm chart."""
    for host in plan.hosts:
        write_host_directory(directory, plan, host)
    if not plan.hosts:
        source_repository = ""
        source_cluster = ""
        if kit:
            source_repository, _ = prepared.choose_source(plan)
            source_cluster = kit.cluster_name
        write_release_files(directory, plan, source_repository, source_cluster)


def _runs_beside_production(plan: ClusterPlan) -> bool:
    """Return whether production's scripts go on running, so that the current context must stay the same."""
    return plan.staging or plan.standby


def _write_admin_context(name: str, authority: Path, plan: ClusterPlan, token: str) -> list[str]:
    """Save a context, which uses the CA's key if `token` is empty. Return a warning if it replaced one."""
    contexts = read_contexts()
    previous = contexts.contexts.get(name)
    contexts.contexts[name] = ClusterContext(
        plan.node_addresses,
        plan.coordinator_addresses,
        ca=str(authority / AUTHORITY),
        token=token,
        uses_ca_key=not token,
    )
    if _runs_beside_production(plan):
        # This comes first, so that a crash cannot leave the new context without the guard.
        require_selection(name)
        write_contexts(contexts, replaced_name=name)
    else:
        select_context(contexts, name, replaced_name=name)
    if previous is None or (previous.cluster, previous.ca) == (plan.node_addresses, str(authority / AUTHORITY)):
        return []
    warning = (
        f"Context `{name}` was replaced. It pointed to the nodes {previous.cluster} and the coordinators "
        f"{previous.coordinator}. If that cluster is still running, add a context for it "
        "(see `quiesce context add --help`)."
    )
    return [warning]


def _format_next_command(context: str, plan: ClusterPlan, prepared: PreparedRepositories) -> str:
    """Return the command that the operator should run after starting the daemons."""
    if plan.hosts:
        return _format_restore_command(context, plan, prepared) if plan.await_restore else _format_policy_command(plan)
    if plan.await_restore:
        return "kubectl wait --for condition=Complete job --selector app=quiesce-restore --timeout 24h"
    return "kubectl exec deployment/quiesce-coordinator -- quiesce policies"


def _format_restore_command(context: str, plan: ClusterPlan, prepared: PreparedRepositories) -> str:
    name, source_cluster = prepared.choose_source(plan)
    command = f"quiesce --context {context}" if _runs_beside_production(plan) else "quiesce"
    command += " restore --standby" if plan.standby else " restore --at end"
    # The restore chooses `default` by itself, unless it would compare it with a repository that cannot be read.
    is_implied = name == DEFAULT_REPOSITORY and not plan.standby and prepared.opened.keys() == plan.repositories.keys()
    if name and not is_implied:
        command += f" --repository {name}"
    if source_cluster:
        command += f" --source-cluster {shlex.quote(source_cluster)}"
    return command


def _format_policy_command(plan: ClusterPlan) -> str:
    copies = "".join(f" --copy-to {name}" for name in plan.repositories if name != DEFAULT_REPOSITORY)
    return format_suggested_policy() + copies


def _format_next_steps(
    directory: Path, context: str, plan: ClusterPlan, prepared: PreparedRepositories, next_command: str
) -> str:
    """Format the summary, followed by the numbered steps that the operator must take to start the cluster."""
    lines = [*prepared.report, f"Alarms: {plan.alarms.describe()}.", f"Cluster {plan.name} is prepared in {directory}."]
    if plan.hosts:
        if plan.await_restore:
            access = f"Until it has a user's token, it authenticates with {directory / CERTIFICATES_DIRECTORY}/ca.key."
        else:
            access = f"It has the token of the user `{FIRST_ADMIN}`."
        if _runs_beside_production(plan):
            lines.append(f"Context `{context}` was added. {access}")
            lines.append(
                f"The current context is still `{read_contexts().current_name}`. Until you next select a context, "
                "commands that make changes need --context."
            )
        else:
            lines.append(f"The current context is now `{context}`. {access}")
    kit_file = directory / DEFAULT_KIT_FILE
    lines += ["", f"1. Store {kit_file} off-site. {read_kit(kit_file).describe_secrecy()}"]
    if plan.hosts:
        lines += _format_host_steps(directory, plan)
        third_step = "Restore the data" if plan.await_restore else "Schedule backups"
    else:
        lines += _format_helm_steps(directory)
        third_step = "Wait for the restore" if plan.await_restore else f"Check the backup policies from {VALUES_FILE}"
    lines += [f"3. {third_step}:", f"     {next_command}"]
    if plan.standby and not plan.staging:
        lines.append("   The standby must follow a repository that would survive the loss of the primary's site.")
    if plan.await_restore and not (plan.staging or plan.standby):
        if prepared.names_with_lost_locks:
            lines.append("   Then accept that backups are no longer locked. Until you do, they fail:")
            lines += [f"     quiesce repository accept {name}" for name in prepared.names_with_lost_locks]
        lines.append("4. Resume the policies, which are paused after a restore. The restore prints the command.")
        lines.append("5. Restart the applications, because running clients reject the new cluster.")
    return "\n".join(lines)


def _format_host_steps(directory: Path, plan: ClusterPlan) -> list[str]:
    if all(is_loopback(host.node_address) for host in plan.hosts):
        return _format_loopback_steps(directory, plan)
    lines = [
        "2. Copy each directory's contents to /etc/quiesce on its host, owned by user `quiesce`. Start the daemons:"
    ]
    for host in plan.hosts:
        units = "quiesce-node quiesce-coordinator" if host.coordinator_address else "quiesce-node"
        lines.append(f"     {host.directory_name}/  systemctl enable --now {units}")
    return lines


def _format_loopback_steps(directory: Path, plan: ClusterPlan) -> list[str]:
    """Return the commands that start all daemons on this machine, where they cannot share /etc/quiesce."""
    commands = []
    for host in plan.hosts:
        configuration = directory / host.directory_name
        data = directory / f"data-{host.node_id}"
        commands.append(["node", "--config", str(configuration / "node.toml"), "--data", str(data)])
        if host.coordinator_address:
            commands.append(["coordinator", "--config", str(configuration / "coordinator.toml")])
    return ["2. Start the daemons on this machine:", *(f"     quiesce {shlex.join(command)} &" for command in commands)]


def _format_helm_steps(directory: Path) -> list[str]:
    secrets_path = shlex.quote(str(directory / SECRETS_FILE))
    values_path = shlex.quote(str(directory / VALUES_FILE))
    return [
        "2. Add the bucket credentials to the namespace (docs/guide/kubernetes.md). Then install, using your IMAGE:",
        f"     kubectl apply --server-side -f {secrets_path}",
        f"     helm install quiesce deploy/helm/quiesce -f {values_path} --set image=IMAGE",
    ]
