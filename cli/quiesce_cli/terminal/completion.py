"""Completes names and ids when a user presses Tab.

Each function is a click `shell_complete` callback. If the cluster or coordinator does not respond within half a
second, the callback silently returns no completions.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable

import click
from click.shell_completion import CompletionItem

from quiesce.client import AsyncClient, AsyncCoordinator
from quiesce.errors import QuiesceError
from quiesce.rpc.conversion import to_protos
from quiesce_cli.terminal.target import find_credentials, resolve_addresses

_TIMEOUT_S = 0.5

ShellCompleter = Callable[[click.Context, click.Parameter, str], list[str]]


def _make_completer(fetch_candidates: Callable[[click.Context], Awaitable[Iterable[object]]]) -> ShellCompleter:
    async def fetch_with_timeout(ctx: click.Context) -> list[str]:
        async with asyncio.timeout(_TIMEOUT_S):
            return [str(candidate) for candidate in await fetch_candidates(ctx)]

    def complete_prefix(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
        try:
            return [candidate for candidate in asyncio.run(fetch_with_timeout(ctx)) if candidate.startswith(incomplete)]
        except QuiesceError, TimeoutError:
            return []

    return complete_prefix


def complete_files(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[CompletionItem[str]]:
    """Let the shell complete the name of a file, for an argument that may also be `-`."""
    return [CompletionItem(incomplete, type="file")]


@_make_completer
async def complete_databases(ctx: click.Context) -> Iterable[object]:
    """Complete the name of a database."""
    addresses = resolve_addresses(ctx, "cluster")
    async with AsyncClient(addresses, **find_credentials(addresses, ctx)) as client:
        return [database.name for database in await client.raw.list_databases()]


@_make_completer
async def complete_nodes(ctx: click.Context) -> Iterable[object]:
    """Complete the id of a node."""
    addresses = resolve_addresses(ctx, "cluster")
    async with AsyncClient(addresses, **find_credentials(addresses, ctx)) as client:
        return [member.node_id for member in (await client.admin.members()).members]


@_make_completer
async def complete_snapshots(ctx: click.Context) -> Iterable[object]:
    """Complete a snapshot id, newest first, or a label."""
    # Imported here, because the other functions do not need it.
    from quiesce_core.base.paths import is_repository_name
    from quiesce_core.repository import open_repository
    from quiesce_core.repository.snapshots.names import is_valid_name
    from quiesce_core.repository.storage.gateway import limit_retries
    from quiesce_core.snapshot.manifest import LATEST

    repository = ctx.params.get("repository") or ""
    labels = set()
    if repository and not is_repository_name(repository):
        with limit_retries(_TIMEOUT_S):
            opened = open_repository(repository)
            snapshot_ids = opened.list_snapshot_ids()
            # Labels are in the manifests. Read as many of the newest as time allows.
            deadline_s = time.monotonic() + _TIMEOUT_S
            for manifest in opened.iter_manifests_newest_first(on_damage=lambda _: None):
                labels.add(manifest.label)
                if time.monotonic() > deadline_s:
                    break
    else:
        addresses = resolve_addresses(ctx, "coordinator")
        async with AsyncCoordinator(addresses, **find_credentials(addresses, ctx)) as coordinator:
            summaries = await coordinator.snapshots.list(repository)
        snapshot_ids = {summary.id for summary in summaries}
        labels = {summary.label for summary in summaries}
    return [LATEST, *sorted(filter(is_valid_name, labels)), *sorted(snapshot_ids, reverse=True)]


@_make_completer
async def complete_jobs(ctx: click.Context) -> Iterable[object]:
    """Complete a backup job id, newest first."""
    addresses = resolve_addresses(ctx, "coordinator")
    async with AsyncCoordinator(addresses, **find_credentials(addresses, ctx)) as coordinator:
        return [job.id for job in await coordinator.backups.list()]


@_make_completer
async def complete_policies(ctx: click.Context) -> Iterable[object]:
    """Complete the name of a policy."""
    addresses = resolve_addresses(ctx, "coordinator")
    async with AsyncCoordinator(addresses, **find_credentials(addresses, ctx)) as client:
        return [policy.spec.name for policy in to_protos(await client.policies.list())]
