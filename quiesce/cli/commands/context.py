"""quiesce context: names for clusters, so that users type no addresses."""

from __future__ import annotations

from pathlib import Path

import click

from quiesce.cli.options import DIRECTORY, complete_contexts, find_cluster_id
from quiesce.cli.output import Output, pass_output
from quiesce.contexts import (
    LOCAL,
    ClusterContext,
    contexts_file,
    read_contexts,
    write_contexts,
)


@click.group(name="context", invoke_without_command=True)
@click.pass_context
def command(ctx: click.Context) -> None:
    """Name clusters, and choose the current one. Without a subcommand: list.

    $ quiesce context

    Commands without addresses use the current context. --context NAME uses another one for one command. The context
    `local` always exists: it is the cluster of `quiesce up`.
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_contexts)


@command.command(name="list")
@pass_output
def list_contexts(output: Output) -> None:
    """List the contexts. `*` marks the current one.

    $ quiesce context list
    """
    found = read_contexts()
    facts = [
        {"name": name, "current": name == found.used, "cluster": context.cluster, "coordinator": context.coordinator}
        for name, context in sorted(found.all().items())
    ]
    rows = [["*" if fact["current"] else "", fact["name"], fact["coordinator"], fact["cluster"]] for fact in facts]
    output.table(("current", "name", "coordinator", "cluster"), rows, {"contexts": facts, "file": str(contexts_file())})


@command.command()
@click.argument("name")
@click.option("--cluster", default="", metavar="HOST:PORT,…", help="Addresses of one or more nodes.")
@click.option("--coordinator", default="", metavar="HOST:PORT,…", help="Addresses of one or more coordinators.")
@click.option("--ca", type=DIRECTORY, metavar="FILE", help="Certificate of the authority, if the cluster uses TLS.")
@pass_output
def add(output: Output, name: str, cluster: str, coordinator: str, ca: Path | None) -> None:
    """Add a context, or change one. The first one becomes the current context.

    $ quiesce context add prod --cluster db1:7101 --coordinator db1:7100

    If the cluster answers, the context also stores its id. Commands then refuse to change another cluster. For a
    context that exists, the addresses are optional: without them, only the id is stored again.
    """
    # Imported here, because the other commands need no gRPC, which takes 200 ms to import.
    from quiesce.client.connections import split_addresses
    from quiesce.rpc.tls import trust

    found = read_contexts()
    if before := found.all().get(name):
        cluster = cluster or before.cluster
        coordinator = coordinator or before.coordinator
        ca = ca or (Path(before.ca) if before.ca else None)
    if not (name and cluster and coordinator):
        raise click.UsageError("A new context needs a name, --cluster and --coordinator.")
    cluster, coordinator = (",".join(split_addresses(addresses)) for addresses in (cluster, coordinator))
    token = before.token if before else ""
    if ca is not None:
        trust(ca, token)
    cluster_id = find_cluster_id(cluster)
    text = f"Context `{name}` {'changed' if name in found.contexts else 'added'}."
    found.contexts[name] = ClusterContext(cluster, coordinator, cluster_id, str(ca or ""), token)
    found.current = found.current or name
    write_contexts(found)
    if found.current == name:
        text += " It is the current context."
    if ca is not None and not token:
        output.message("To get a token, log in: quiesce login USER")
    elif token and not cluster_id:
        output.message(
            "The cluster does not answer, or refuses the token. After a restore or a new installation, create the "
            "users again, and log in: quiesce login USER"
        )
    elif not cluster_id:
        output.message("The cluster does not answer now. Check the addresses.")
    output.result({"name": name, "current": found.current == name, "cluster_id": cluster_id}, text)


@command.command()
@click.argument("name", shell_complete=complete_contexts)
@pass_output
def use(output: Output, name: str) -> None:
    """Make a context the current one.

    $ quiesce context use prod
    """
    found = read_contexts()
    context = found.find(name)
    found.current = name
    write_contexts(found)
    output.result({"name": name, "current": True}, f"Commands now use context `{name}` ({context.cluster}).")


@command.command()
@click.argument("name", shell_complete=complete_contexts)
@pass_output
def remove(output: Output, name: str) -> None:
    """Remove a context. The cluster does not change.

    $ quiesce context remove prod
    """
    found = read_contexts()
    found.find(name)
    if found.contexts.pop(name, None) is None:
        raise click.UsageError(f"The context `{name}` is built in.")
    text = f"Context `{name}` {'has its default addresses again' if name == LOCAL else 'removed'}."
    if found.current == name:
        found.current = ""
        text += f" The current context is `{LOCAL}` now."
    write_contexts(found)
    output.result({"name": name, "current": False}, text)
