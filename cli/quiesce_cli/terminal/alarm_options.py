"""The options `--webhook` and `--heartbeat` of the commands that write a recovery kit."""

from __future__ import annotations

from collections.abc import Sequence

import click

from quiesce_coordinator.config import parse_heartbeats, parse_secret_url
from quiesce_coordinator.policies.policies import SUGGESTED_NAME
from quiesce_coordinator.policies.spec import is_policy_name
from quiesce_core.repository.keys.kit_file import KitAlarms

webhook_option = click.option("--webhook", metavar="URL", help="URL for alerts, or a file with it.")
heartbeat_option = click.option(
    "--heartbeat",
    "heartbeats",
    multiple=True,
    metavar="[POLICY=]URL",
    help=f"URL to call after each snapshot of POLICY (default: {SUGGESTED_NAME}). Repeatable.",
)


def update_alarms(alarms: KitAlarms, webhook: str | None, heartbeats: Sequence[str]) -> KitAlarms:
    """Return the alarms with the changes of the options. An empty URL removes an alarm.

    A file is replaced by the URL in it, because the file would be lost with the site.

    Raises:
        InvalidConfiguration: a URL is malformed, or its file cannot be read.
    """
    urls = dict(alarms.heartbeats)
    for value in heartbeats:
        policy, separator, url = value.partition("=")
        urls |= {policy: url} if separator and is_policy_name(policy) else {SUGGESTED_NAME: value}
    return KitAlarms(
        webhook=parse_secret_url("--webhook", alarms.webhook if webhook is None else webhook),
        heartbeats=parse_heartbeats("--heartbeat", {policy: url for policy, url in urls.items() if url}),
    )
