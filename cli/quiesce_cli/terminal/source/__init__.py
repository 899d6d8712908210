"""Selects and opens the recovery point that a command reads.

`options.pass_source` combines a command's options into a `Source`. `routes.open_point` opens one database of that
source, and `routes.open_route` provides the other operations on its repository.

A repository can be reached by two routes, which return the same results. If the user specifies a repository name,
requests go through the coordinator, so the user needs no keys. If the user specifies an address, this process opens
the repository directly, which works even after the cluster is lost.
"""
