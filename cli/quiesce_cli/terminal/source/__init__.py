"""How commands name and open a recovery point.

`options.pass_source` turns the options of a command into a `Source`. `routes.open_point` opens one of its databases,
and `routes.open_route` offers the other operations on its repository.

There are two routes with the same results. A name goes through the coordinator, so that users need no keys. An address
is opened by this process, so that it works after the loss of the cluster.
"""
