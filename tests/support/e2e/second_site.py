"""A standby of the production fixture, created with the commands of docs/guide/standby.md."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dev.harness.waiting import until
from quiesce_core.snapshot.pages import compute_table_content_id
from quiesce_node.store import CheckpointReader
from quiesce_node.store.store import find_current_directory
from quiesce_node.worker.walk import compute_store_table
from tests.support.e2e.production import Production, has_copy_window, turn_on_in_production


def compute_content_id(data: Path) -> str:
    """Return the content id that a snapshot of a stopped node would have. A standby makes no snapshots."""
    directory = find_current_directory(data / "store")
    assert directory is not None
    with CheckpointReader(directory) as reader:
        return compute_table_content_id(compute_store_table(reader, lambda _: None))


@contextmanager
def open_second_site(primary: Production, directory: Path, *init_arguments: str, size: int = 1) -> Iterator[Production]:
    """Turn on continuous backup, and run a standby with `size` hosts and an operator of its own during the block."""
    turn_on_in_production(primary)
    until(lambda: has_copy_window(primary.read_status()), 120, "the copy has changes", every_s=1)
    site = Production(directory, primary.s3, primary.offsite_s3)
    site.application_ca = primary.application_ca
    site.application_token = primary.application_token
    try:
        options = ("--from-kit", str(primary.kit), "--standby", *site.format_host_options(*range(1, size + 1)))
        prepared = site.run_json("init", *init_arguments, *options)
        site.deploy(prepared["context"])
        site.run(*shlex.split(prepared["next_command"])[1:])
        site.run("context", "use", prepared["context"])
        site.wait_for_coordinator()
        yield site
    finally:
        site.kill()
