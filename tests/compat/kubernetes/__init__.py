"""The lab: `make kubernetes` tests the deployment guides on five Kubernetes nodes, on Docker, and under systemd.

All of these run on your machine, in the Linux namespaces of lab/box.sh, where resource limits and network policies are
not enforced.

The lab requires root, mmdebstrap, Go and about 25 GB of disk space. It builds the image with a copy of the Rust
toolchain that `rustc` on your PATH belongs to. It has been tested only on Debian 12. A run takes about 35 minutes on
two cores, and logs to build/lab.log. If you kill pytest, the lab's processes keep running for up to four hours.

To repeat a single test, set LAB to a directory. Kubernetes then keeps running between runs:

    make kubernetes LAB=/var/tmp/lab OPTIONS="-k lost_machine"
    box="sudo tests/compat/kubernetes/lab/box.sh /var/tmp/lab cluster"
    $box run kubectl get pods
    $box down      # the next run starts with an empty Kubernetes
    $box image     # after `down`, if the product has changed
    $box remove
"""
