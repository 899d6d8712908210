"""The commands that set up a cluster, run its daemons, and look after its nodes."""
