"""Commands that set up a cluster, run its daemons, and manage its nodes."""
