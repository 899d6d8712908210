"""The gRPC services of the coordinator, one in each file. They check requests, and keep no state of the cluster."""
