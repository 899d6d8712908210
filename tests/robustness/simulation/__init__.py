"""Simulates whole clusters with faults of networks, disks and clocks.

Each seed runs a cluster in a single thread. It uses the real Raft log, Raft core, state machine and store, but
simulates the network, the disks and the clocks. The simulation drops, duplicates and reorders messages, makes clocks
jump, changes the membership, and deposes leaders during reads. It can also cut the power between any two disk
operations, discarding any data that POSIX does not guarantee to be durable.

After each step, the simulation checks Raft's invariants against the disk contents, and compares every store and every
response with a reference model. It does not cover threads, gRPC or RocksDB itself.

Runs are deterministic, so the same seed on the same commit reproduces a failure:

    .venv/bin/python -m tests.robustness simulation --seed 1 --count 1 --trace
"""
