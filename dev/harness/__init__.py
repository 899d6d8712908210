"""Starts real clusters and their peers (an S3 server, OrientDB) for the tests, the benchmarks and the demo.

Begin with `cluster.Cluster`, `cli.quiesce` and `waiting.until`. Nothing here imports `tests`.
"""
