"""Runs whole clusters in one thread under a seeded scheduler, with simulated networks, disks and clocks.

The code of Raft, the state machine and the store is the product's own. See docs/contributing.md, "Simulation".
"""
