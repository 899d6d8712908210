"""The cluster in one process: the product's client, services and state machine, without sockets and without Raft.

* `InProcessCluster` is the cluster. `AnyCluster` is what it shares with the cluster of real processes.
* `database.SqlDatabase` runs SQL on it, and `backups.BackupCluster` adds snapshot workers.
* `sites.Site` adds a whole coordinator, and can be restored or promoted.
* `network.MemoryServer` serves any other gRPC service of the product.

This package injects faults. It must never implement a rule of the product a second time.
"""

from tests.support.cluster.in_process import CLUSTER_ID, AnyCluster, InProcessCluster, StoredDatabase

__all__ = ["CLUSTER_ID", "AnyCluster", "InProcessCluster", "StoredDatabase"]
