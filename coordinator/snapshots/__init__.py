"""Published snapshots: their gRPC services, and their copies in other repositories."""
