#!/bin/sh
# The container runtime of the lab's machines. A box has no cgroup controllers, so containers must not ask for limits.
exec crun --cgroup-manager=disabled "$@"
