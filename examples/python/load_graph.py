"""Load a graph from two CSV files: airports.csv has the vertices, and routes.csv has the edges."""

import csv
import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import quiesce
from quiesce import Key, create, create_edge

# Each write is atomic, and may contain up to 10,000 operations. Smaller writes delay other clients less.
BATCH_ROWS = 2_000


def read_batches(file_name: str) -> Iterator[list[dict[str, str]]]:
    """Yield the rows of a file in batches, so that the file need not fit into memory."""
    with Path(__file__).with_name(file_name).open(newline="", encoding="utf-8") as file:
        rows = csv.DictReader(file)
        while batch := list(islice(rows, BATCH_ROWS)):
            yield batch


with quiesce.Client(os.environ["DATABASE_URL"]) as client:
    flights = client.create_database("flights", exist_ok=True)
    flights.create_class("Airport", extends="V", properties={"code": "STRING"})
    flights.create_class("Route", extends="E")
    by_code = flights.create_index("Airport", ["code"], unique=True)
    # This deletes all airports and routes, so that a second run, for example after a crash, creates no duplicates.
    flights.command("DELETE VERTEX Airport")

    for airports in read_batches("airports.csv"):
        flights.write([create(airport, class_name="Airport") for airport in airports])

    # The cluster looks up both airports in the index, so this program need not remember their record ids.
    for routes in read_batches("routes.csv"):
        edges = []
        for route in routes:
            origin = Key(by_code, route["origin"])
            destination = Key(by_code, route["destination"])
            edges.append(create_edge(origin, destination, {"km": int(route["km"])}, class_name="Route"))
        flights.write(edges)

    classes = flights.describe().classes
    print(f"Loaded {classes['Airport'].record_count} airports and {classes['Route'].record_count} routes.")
    [oslo] = flights.query("SELECT out('Route').city AS cities FROM Airport WHERE code = 'OSL'")
    print("From Oslo:", ", ".join(sorted(oslo["cities"])))
