"""quiesce coordinator: runs the coordinator daemon, which is imported lazily to keep `--help` fast."""

from functools import partial
from typing import Any

import click

from quiesce_coordinator.config import KEYS, parse_coordinator_config
from quiesce_core.daemon import speed_up_imports
from quiesce_core.daemon.configuration import add_config_options


@click.command("coordinator", context_settings={"auto_envvar_prefix": "QUIESCE_COORDINATOR"})
@add_config_options(KEYS)
def start_coordinator(**values: Any) -> None:
    """Run a coordinator, which manages backups, drills, imports and exports.

    $ quiesce coordinator --cluster 127.0.0.1:7101 --repository /backups
    """
    settings = parse_coordinator_config(values)
    with speed_up_imports():
        from quiesce_coordinator.daemon import serve
        from quiesce_core.daemon.process import configure_logs, run_daemon_process

    configure_logs(log_format=settings.log_format, level=settings.log_level)
    run_daemon_process(partial(serve, settings), settings.certificates, settings.key_file, insecure=settings.insecure)
