"""Damages the files of one node of three under load, and compares responses and restores with a model.

This checks promise P24. The cluster has continuous backup enabled, and an application keeps writing transactions
against a unique index. Memtables and log segments are scaled down, so that even a small store has several table files,
WALs and segments.

Each case damages one file or directory. The test flips bits, zeroes a block, truncates or empties the file, deletes it,
or replaces it with an older version. The affected node may be the leader or a follower, and may be stopped, killed or
running at the time.

Half of the cases add a second event, while the damage is still hidden or is being repaired: another node is replaced or
stays away, or there is an election. A long absence exceeds the retained log, so the damaged node may be the one that
has to send its store.

A node may not notice a damaged file until it uses that file. The test therefore keeps reading from the damaged node,
and makes it the leader. If this does not cause the node to replace its damaged store, the test restarts the node and
runs a scrub (a full check of the store). A case passes if all of the following are true:

* No write fails.
* Every response matches the writes that the application recorded.
* The backups match those writes too. The test checks one recovery point per case, and a restore to the end of the
  archive.
* The node returns to service on its own. An operator may be needed only if the damage affected the node's Raft term,
  its vote, or log entries that it had not applied yet.

Each job runs one cluster at a time, with up to 25 cases on it. At the end, the test prints a table of the outcomes. For
a faster run, set TMPDIR=/dev/shm to avoid the cost of fsync.

If a case fails, the test prints its steps, and keeps the data and the logs. The same seed causes the same kind of
damage again, but may hit different bytes, because the file contents depend on timing and on earlier cases.

In the code, `cases.draw_case` turns a seed into a case, `files` causes the damage, and `scenario.Scenario` runs cases
on real daemons. `application` writes and reads meanwhile, and keeps the model.
"""
