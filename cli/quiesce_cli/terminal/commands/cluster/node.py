"""quiesce node: runs the node daemon, which is imported lazily to keep `--help` fast."""

import sys
from functools import partial
from typing import Any

import click

from quiesce_core.daemon import speed_up_imports
from quiesce_core.daemon.configuration import add_config_options
from quiesce_node.config import KEYS, parse_node_config

_SWITCH_INTERVAL_S = 0.0005


@click.command("node", context_settings={"auto_envvar_prefix": "QUIESCE_NODE", "show_default": False})
@add_config_options(KEYS)
def start_node(**values: Any) -> None:
    """Run a cluster node in the foreground.

    $ quiesce node --config node.toml

    On the first start, specify --members and --cluster-name to form a new cluster, or --join to join an existing one.
    """
    config = parse_node_config(values)
    with speed_up_imports():
        import uvloop

        from quiesce_core.daemon.process import configure_logs, run_daemon_process
        from quiesce_node.daemon import run_daemon
        from quiesce_node.data_directory import DataDirectory
        from quiesce_node.membership.replacement import adopt_successor_id

    DataDirectory(config.data).check_access()
    # After `quiesce nodes replace`, the data directory belongs to a new node id, but the configuration has the old one.
    config = adopt_successor_id(config)
    configure_logs(log_format=config.log_format, level=config.log_level, node=config.node_id)
    # With a short interval, threads that scan or apply return the interpreter lock to the event loop sooner. With two
    # scans running, this doubled the number of point reads and halved their p50 latency.
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    # An empty gRPC call costs about 140 µs of CPU time with uvloop, and 230 µs with asyncio's own event loop.
    run_daemon_process(
        partial(run_daemon, config),
        config.certificates,
        config.key_file,
        uvloop.new_event_loop,
        insecure=config.insecure,
    )
