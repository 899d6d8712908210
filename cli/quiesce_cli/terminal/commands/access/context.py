"""quiesce context: saves a cluster's addresses and credentials under a name, so that users need not type them."""

from operator import itemgetter
from pathlib import Path
from typing import Any

import click
import msgspec

from quiesce.contexts import LOCAL, ClusterContext, get_contexts_path, read_contexts
from quiesce_cli.context_file import select_context, write_contexts
from quiesce_cli.terminal.options import DIRECTORY
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.target import complete_contexts, fetch_cluster_id, find_credentials


@click.group(name="context", invoke_without_command=True)
@click.pass_context
def context_group(ctx: click.Context) -> None:
    """Manage contexts, the saved connection settings for clusters. Lists the contexts by default.

    $ quiesce context

    Commands connect to the current context unless you specify addresses. To use a different context for a single
    command, pass --context NAME. The built-in context `local` points to the cluster that `quiesce up` starts.
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_contexts)


@context_group.command(name="list")
@pass_output
def list_contexts(output: Output) -> None:
    """List the contexts. `*` marks the current one.

    $ quiesce context list
    """
    contexts = read_contexts()
    # Copy selected fields only, so that the token is never printed.
    entries = [
        {
            "name": name,
            "current": name == contexts.current_name,
            "cluster": context.cluster,
            "coordinator": context.coordinator,
        }
        for name, context in sorted(contexts.get_all().items())
    ]
    columns: list[Column[Any]] = [Column("current", lambda entry: "*" if entry["current"] else " ")]
    columns += [Column(name, itemgetter(name)) for name in ("name", "coordinator", "cluster")]
    output.print_rows(entries, columns, {"contexts": entries, "file": str(get_contexts_path())})


@context_group.command("add")
@click.argument("name")
@click.option("--cluster", default="", metavar="HOST:PORT,…", help="Addresses of one or more nodes.")
@click.option("--coordinator", default="", metavar="HOST:PORT,…", help="Addresses of one or more coordinators.")
@click.option("--ca", type=DIRECTORY, metavar="FILE", help="CA certificate to trust, if the cluster uses TLS.")
@click.option(
    "--verify-host/--no-verify-host",
    default=None,
    help="Verify the host name of each address, as an ingress requires. Without --ca, trust the system's CAs.",
)
@click.option("--insecure", is_flag=True, help="Allow unencrypted connections to a remote cluster that has no TLS.")
@pass_output
def add_context(
    output: Output, name: str, cluster: str, coordinator: str, ca: Path | None, verify_host: bool | None, insecure: bool
) -> None:
    """Add or update a context.

    $ quiesce context add dev --cluster a:7101 --coordinator a:7100 --ca ca.crt

    The first context that you add becomes the current context.

    If the cluster is reachable, the context also stores the cluster id, so that commands refuse to modify a different
    cluster at the same addresses. If the cluster id changes, for example after a restore, run this command again
    without addresses to store the new id.
    """
    # Imported here because gRPC takes 200 ms to import, and the other `context` commands do not need it.
    from quiesce.client.connections import split_addresses
    from quiesce.rpc.credentials import Credentials

    if insecure and (ca or verify_host):
        raise click.UsageError(f"{'--ca' if ca else '--verify-host'} and --insecure cannot be used together.")

    contexts = read_contexts()
    previous = contexts.get_all().get(name)
    if previous:
        # Omitted options keep their stored values.
        cluster = cluster or previous.cluster
        coordinator = coordinator or previous.coordinator
        if not ca and previous.ca and not insecure:
            ca = Path(previous.ca)
        if verify_host is None and not insecure:
            verify_host = previous.verify_host
        insecure = insecure or previous.is_insecure
    if not (name and cluster and coordinator):
        raise click.UsageError("A new context requires a name, --cluster and --coordinator.")
    cluster = ",".join(split_addresses(cluster))
    coordinator = ",".join(split_addresses(coordinator))
    context = ClusterContext(cluster, coordinator, ca=str(ca or ""), verify_host=bool(verify_host))
    if context.is_insecure and not insecure:
        raise click.UsageError(
            "Refusing to connect to remote hosts in plain text. "
            "Add --ca FILE or --verify-host, or --insecure if the cluster does not use TLS."
        )

    keeps_token = previous is not None and _may_keep_token(previous, context)
    token = previous.token if previous and keeps_token else ""
    has_other_servers = previous is not None and not (keeps_token or previous.has_hosts(f"{cluster},{coordinator}"))
    credentials = Credentials(ca=context.ca, token=token, insecure=insecure, verify_host=context.verify_host)
    uses_ca_key = False
    if previous and previous.uses_ca_key and previous.ca == str(ca):
        from quiesce_cli.key_holder import build_key_holder_credentials

        uses_ca_key = True
        credentials = build_key_holder_credentials(name, context)
    # The check above allows omitting all options only for a cluster on this machine. Try its default credentials.
    is_local_without_options = not (context.uses_tls or insecure)
    # The id is empty if the request fails. The context is saved anyway.
    cluster_id = fetch_cluster_id(cluster, find_credentials(cluster) if is_local_without_options else credentials)

    is_new = name not in contexts.contexts
    contexts.contexts[name] = msgspec.structs.replace(
        context, cluster_id=cluster_id, token=token, uses_ca_key=uses_ca_key
    )
    contexts.current = contexts.current or (name if is_new else "")
    write_contexts(contexts, replaced_name=name if has_other_servers else "")

    text = f"Context `{name}` {'added' if is_new else 'changed'}."
    if contexts.current == name:
        text += " It is the current context."
    if context.uses_tls and not (token or uses_ca_key):
        output.print_message("To get a token, log in: quiesce users login")
    elif token and not cluster_id:
        output.print_message(
            "The cluster is unreachable or rejected the token. If it was restored or reinstalled, recreate the "
            "users and log in again: quiesce users login"
        )
    elif not cluster_id:
        output.print_message("The cluster is unreachable. Check the addresses.")
    output.print_result({"name": name, "current": contexts.current == name, "cluster_id": cluster_id}, text)


def _may_keep_token(previous: ClusterContext, updated: ClusterContext) -> bool:
    """Return whether an updated context still leads only to the servers for which its token was saved."""
    if not updated.uses_tls:
        return False
    if previous.verify_host or updated.verify_host:
        return previous.has_hosts(f"{updated.cluster},{updated.coordinator}")
    return True


@context_group.command("use")
@click.argument("name", shell_complete=complete_contexts)
@pass_output
def use_context(output: Output, name: str) -> None:
    """Set the current context.

    $ quiesce context use prod
    """
    contexts = read_contexts()
    context = contexts.find(name)
    select_context(contexts, name)
    output.print_result({"name": name, "current": True}, f"Commands now use context `{name}` ({context.cluster}).")


@context_group.command("remove")
@click.argument("name", shell_complete=complete_contexts)
@pass_output
def remove_context(output: Output, name: str) -> None:
    """Remove a context. The cluster itself is not affected.

    $ quiesce context remove prod
    """
    contexts = read_contexts()
    contexts.find(name)
    if contexts.contexts.pop(name, None) is None:
        raise click.UsageError(f"Context `{name}` is built in and cannot be removed.")
    outcome = "was reset to its default addresses" if name == LOCAL else "removed"
    text = f"Context `{name}` {outcome}."
    if contexts.current == name:
        contexts.current = ""
        text += f" The current context is now `{LOCAL}`."
    write_contexts(contexts)
    output.print_result({"name": name, "current": False}, text)
