"""Kills, suspends and partitions real nodes, and checks linearizability.

This Jepsen-style test runs five real nodes in network namespaces. It also disrupts the bucket and the coordinator, and
damages the store of one node at a time. That node must repair itself while the other faults continue. Each fault is
used at least once, even if that takes longer than --minutes. --only selects faults, such as "kill the leader".

At the end of a run, the test checks that the clients' operations were linearizable. It also picks random recovery
points from the backups, and checks that their data is consistent with those operations. For each minute of faults, at
least two snapshots must have been taken during a fault, restored and checked. The report lists why the other backups
failed. With --sample, as in CI, only the requested minutes count, even if the faults take longer.

With --standby, the test injects faults into a primary and its standby, and then checks that both contain the same
data. Give that run `--minutes 15`. With --learner, the cluster also has a backup replica, which the faults hit like any
other node. It must never answer a read, and each backup must either read it or report why it did not.

The test needs MinIO (`make install-tools`), and either root or a kernel that allows user namespaces. It saturates two
cores, so run no other tests beside it. Two exit codes mean that it was inconclusive: 3 if the run did too little to
prove anything, and 77 if this machine cannot run it.

If the test fails, it keeps the data, the logs, and the smallest sequence of operations that shows the problem. The same
seed injects the same faults again, although their timing varies.
"""
