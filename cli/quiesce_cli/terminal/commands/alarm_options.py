"""The `--webhook` and `--heartbeat` options, shared by the commands that write a recovery kit."""

from collections.abc import Sequence

import click

from quiesce_coordinator.config import parse_heartbeats, parse_secret_url
from quiesce_coordinator.scheduling.policies import SUGGESTED_NAME
from quiesce_coordinator.scheduling.spec import is_policy_name
from quiesce_core.repository.keys.kit_file import KitAlarms

webhook_option = click.option(
    "--webhook", metavar="URL", help="URL to send alerts to. If it is secret, pass a file that contains it."
)
heartbeat_option = click.option(
    "--heartbeat",
    "heartbeats",
    multiple=True,
    metavar="[POLICY=]URL",
    help=f"Monitoring URL, or a file that contains it, to ping after each successful backup by POLICY (default: "
    f"{SUGGESTED_NAME}). Can be repeated.",
)


def update_alarms(alarms: KitAlarms, webhook: str | None, heartbeats: Sequence[str]) -> KitAlarms:
    """Return `alarms` updated with the `--webhook` and `--heartbeat` values. An empty URL removes that alarm.

    If a value is a file path, the URL in the file is stored instead, because the file would be lost with the site.

    Raises:
        InvalidConfiguration: a URL is malformed, or its file cannot be read.
    """
    urls = dict(alarms.heartbeats)
    for value in heartbeats:
        policy, separator, url = value.partition("=")
        if separator and is_policy_name(policy):
            urls[policy] = url
        else:
            # There is no POLICY= prefix, so any `=` is part of the URL.
            urls[SUGGESTED_NAME] = value
    return KitAlarms(
        webhook=parse_secret_url("--webhook", alarms.webhook if webhook is None else webhook),
        heartbeats=parse_heartbeats("--heartbeat", {policy: url for policy, url in urls.items() if url}),
    )
