"""Makes the example `world` with the real engine: `python -m tests.compat.interop.build_example_graph`.

The engine imports the vertices of the tests' export. Then it creates each edge by SQL, so both vertices list it.
"""

import gzip
import re
import tempfile
from pathlib import Path

from dev.harness.orientdb.engine import OrientDbEngine
from dev.harness.paths import EXAMPLES, WORLD

TIMEOUT_S = 1_800
_EDGE = re.compile(
    r',+\{"@type":"d","@rid":"#(?P<cluster>\d+):(?P<position>\d+)","@version":1,"@class":"(?P<label>LocatedIn|Serves)",'
    r'"out":"(?P<source>[^"]+)","in":"(?P<destination>[^"]+)"(?:,"matched":(?P<matched>"[^"]*"))?[^}]*\}'
)


def build_example_graph(directory: Path) -> None:
    """Write the example. The engine keeps its files in `directory`."""
    text = gzip.decompress(WORLD.read_bytes()).decode()
    edges = sorted(_EDGE.finditer(text), key=lambda edge: (edge["label"], int(edge["position"]), int(edge["cluster"])))
    vertices_path = directory / "vertices.json"
    vertices_path.write_text(_EDGE.sub("", text))
    with (
        OrientDbEngine(directory) as engine,
        engine.database("world", storage="MEMORY") as name,
    ):
        engine.import_file(name, vertices_path, "-preserveRids=true", timeout_s=TIMEOUT_S)
        # Two vertices of the source do list one edge.
        engine.sql(name, "UPDATE V REMOVE in_Serves, out_Serves", timeout_s=TIMEOUT_S)
        for edge in edges:
            assignment = f" SET matched = {edge['matched']}" if edge["matched"] else ""
            engine.sql(name, f"CREATE EDGE {edge['label']} FROM {edge['source']} TO {edge['destination']}{assignment}")
        engine.export_file(name, EXAMPLES / f"world-{engine.version}.json.gz", timeout_s=TIMEOUT_S)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary_directory:
        build_example_graph(Path(temporary_directory))
