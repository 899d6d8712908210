"""The two servers of OrientDB's HTTP interface, for tests and benchmarks: OrientDB's own, and `quiesce web`."""

import base64
import http.client
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from dev.harness.cluster import Cluster, free_ports
from dev.harness.daemon import Daemon
from dev.harness.orientdb.jars import fetch_jars
from dev.harness.waiting import until

PASSWORD = "correct horse"
ROOT_AUTHORIZATION = {"Authorization": f"Basic {base64.b64encode(f'root:{PASSWORD}'.encode()).decode()}"}

_CONFIGURATION = """<?xml version="1.0" encoding="UTF-8" standalone="yes"?>
<orient-server>
  <handlers/>
  <network>
    <protocols>
      <protocol name="http"
        implementation="com.orientechnologies.orient.server.network.protocol.http.ONetworkProtocolHttpDb"/>
    </protocols>
    <listeners>
      <listener ip-address="127.0.0.1" port-range="{port}" protocol="http">
        <commands/>
        <parameters><parameter name="network.http.jsonResponseError" value="true"/></parameters>
      </listener>
    </listeners>
  </network>
  <storages/>
  <users/>
  <properties><entry name="server.database.path" value="{databases}"/></properties>
</orient-server>
"""
_START_S = 90


@contextmanager
def run_orientdb_server(directory: Path, *, heap_mb: int = 512) -> Iterator[tuple[int, int]]:
    """Provide the port and the process id of OrientDB's server. Raises EngineUnavailable."""
    jars = fetch_jars()
    (port,) = free_ports(1)
    directory.mkdir(exist_ok=True)
    configuration = directory / "server.xml"
    configuration.write_text(_CONFIGURATION.format(port=port, databases=directory / "databases"))
    command = [jars.java, f"-Xmx{heap_mb}m", f"-Dorientdb.config.file={configuration}", f"-DORIENTDB_HOME={directory}"]
    environment = os.environ | {"ORIENTDB_ROOT_PASSWORD": PASSWORD}
    with (directory / "log").open("wb") as log:
        server = subprocess.Popen(
            [*command, "-cp", jars.class_path, "com.orientechnologies.orient.server.OServerMain"],
            stdout=log, stderr=log, env=environment, cwd=directory,
        )  # fmt: skip
    try:
        # The server listens some seconds before it has created its user root.
        description = f"OrientDB's server accepts root: {directory / 'log'}"
        until(lambda: _is_responding(port, "/server", ROOT_AUTHORIZATION), _START_S, description, every_s=0.5)
        yield port, server.pid
    finally:
        server.kill()
        server.wait()


@contextmanager
def run_web_server(cluster: Cluster, directory: Path) -> Iterator[tuple[int, int]]:
    """Provide the port and the process id of `quiesce web`. If the cluster has no users, it accepts every password."""
    (port,) = free_ports(1)
    web = Daemon(["web", "--cluster", cluster.addresses, "--listen", f"127.0.0.1:{port}"], directory / "web.log")
    web.start()
    try:
        until(lambda: _is_responding(port, "/ping", {}), _START_S, "`quiesce web` listens")
        yield port, web.pid
    finally:
        web.stop()


def _is_responding(port: int, path: str, headers: dict[str, str]) -> bool:
    with suppress(OSError), closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", path, headers=headers)
        return connection.getresponse().status == http.client.OK
    return False
