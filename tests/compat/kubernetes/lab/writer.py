"""The application of the lab. Each record has the time at which it was sent, in nanoseconds.

writer.py write    writes five records a second, and prints `ok` or the error with the time of each
writer.py read     prints the times of the stored records
"""

import sys
import time

from quiesce import Client, QuiesceError, create
from quiesce.errors import WrongCluster


def write_records(client: Client) -> None:
    """Write until the cluster is replaced. The pod then starts this program again, as the guide demands."""
    while True:
        sent_ns = time.time_ns()
        try:
            client.database("shop").write([create({"sent_ns": sent_ns}, class_name="Item")])
            print("ok", sent_ns)
        except QuiesceError as error:
            print(type(error).__name__, sent_ns)
            if isinstance(error, WrongCluster):
                return
        time.sleep(0.2)


with Client("quiesce.quiesce.svc:7101") as client:
    if sys.argv[1] == "write":
        write_records(client)
    else:
        print(*(record["sent_ns"] for record in client.database("shop").scan(class_name="Item")))
