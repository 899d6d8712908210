"""quiesce context: names for clusters, so that users type no addresses."""

from __future__ import annotations

from operator import itemgetter
from pathlib import Path
from typing import Any

import click

from quiesce.contexts import LOCAL, ClusterContext, get_contexts_path, read_contexts
from quiesce_cli.context_file import write_contexts
from quiesce_cli.terminal.options import DIRECTORY, complete_contexts, fetch_cluster_id, find_credentials
from quiesce_cli.terminal.output import Column, Output, pass_output


@click.group(name="context", invoke_without_command=True)
@click.pass_context
def context_group(ctx: click.Context) -> None:
    """Name clusters, and choose the current one. Without a subcommand: list.

    $ quiesce context

    Commands without addresses use the current context. --context NAME uses another one for one command. The context
    `local` always exists: it is the cluster of `quiesce up`.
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
    # The result is not the context itself, because that has a token.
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
@click.option("--ca", type=DIRECTORY, metavar="FILE", help="Certificate of the authority, if the cluster uses TLS.")
@click.option("--insecure", is_flag=True, help="The cluster has no TLS: send plain text to other machines.")
@pass_output
def add_context(output: Output, name: str, cluster: str, coordinator: str, ca: Path | None, insecure: bool) -> None:
    """Add a context, or change one. The first one becomes the current context.

    $ quiesce context add dev --cluster a:7101 --coordinator a:7100 --ca ca.crt

    If the cluster answers, the context also stores its id. Commands then refuse to change another cluster. For a
    context that exists, the addresses are optional: without them, only the id is stored again.
    """
    # Imported here, because the other commands need no gRPC, which takes 200 ms to import.
    from quiesce.client.connections import split_addresses
    from quiesce.rpc.credentials import Credentials

    if insecure and ca:
        raise click.UsageError("--ca and --insecure exclude each other.")
    contexts = read_contexts()
    if previous := contexts.get_all().get(name):
        cluster = cluster or previous.cluster
        coordinator = coordinator or previous.coordinator
        ca = ca or (Path(previous.ca) if previous.ca and not insecure else None)
        insecure = insecure or previous.is_insecure
    if not (name and cluster and coordinator):
        raise click.UsageError("A new context needs a name, --cluster and --coordinator.")
    cluster, coordinator = (",".join(split_addresses(addresses)) for addresses in (cluster, coordinator))
    if ClusterContext(cluster, coordinator, ca=str(ca or "")).is_insecure and not insecure:
        raise click.UsageError(
            "Other machines would be called in plain text. Add --ca FILE, or --insecure if the cluster has no TLS."
        )
    token = previous.token if previous and ca else ""
    credentials = Credentials(ca=ca or "", token=token, insecure=insecure)
    cluster_id = fetch_cluster_id(cluster, credentials if ca or insecure else find_credentials(cluster))
    text = f"Context `{name}` {'changed' if name in contexts.contexts else 'added'}."
    contexts.contexts[name] = ClusterContext(cluster, coordinator, cluster_id, str(ca or ""), token)
    contexts.current = contexts.current or name
    write_contexts(contexts)
    if contexts.current == name:
        text += " It is the current context."
    if ca is not None and not token:
        output.print_message("To get a token, log in: quiesce users login")
    elif token and not cluster_id:
        output.print_message(
            "The cluster does not answer, or refuses the token. After a restore or a new installation, create the "
            "users again, and log in: quiesce users login"
        )
    elif not cluster_id:
        output.print_message("The cluster does not answer now. Check the addresses.")
    output.print_result({"name": name, "current": contexts.current == name, "cluster_id": cluster_id}, text)


@context_group.command("use")
@click.argument("name", shell_complete=complete_contexts)
@pass_output
def use_context(output: Output, name: str) -> None:
    """Make a context the current one.

    $ quiesce context use prod
    """
    contexts = read_contexts()
    context = contexts.find(name)
    contexts.current = name
    write_contexts(contexts)
    output.print_result({"name": name, "current": True}, f"Commands now use context `{name}` ({context.cluster}).")


@context_group.command("remove")
@click.argument("name", shell_complete=complete_contexts)
@pass_output
def remove_context(output: Output, name: str) -> None:
    """Remove a context. The cluster does not change.

    $ quiesce context remove prod
    """
    contexts = read_contexts()
    contexts.find(name)
    if contexts.contexts.pop(name, None) is None:
        raise click.UsageError(f"The context `{name}` is built in.")
    text = f"Context `{name}` {'has its default addresses again' if name == LOCAL else 'removed'}."
    if contexts.current == name:
        contexts.current = ""
        text += f" The current context is `{LOCAL}` now."
    write_contexts(contexts)
    output.print_result({"name": name, "current": False}, text)
