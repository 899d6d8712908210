"""`make demo`: the main job, end to end, on real input, with the proof that it held."""

import os

# What runs here starts processes: gRPC would wait for its threads to be idle before each, up to a minute.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# Otherwise gRPC prints a line for each connection to a cluster with another authority.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
