"""The coordinator's access to repositories, and their protection as the cluster remembers it."""
