# Three nodes, two coordinators and a nightly backup on one machine: see docs/guide/install.md.
#   docker compose -f deploy/compose.yaml up --build --detach
#   docker compose -f deploy/compose.yaml exec node-1 quiesce nodes
# The nodes use port 17101 for peer traffic, and no port is published. Commands inside a container use the node's
# certificate, which grants all rights. To create users, see docs/guide/security.md.
name: quiesce

x-cluster-addresses: &cluster-addresses "node-1:7101,node-2:7101,node-3:7101"
x-coordinator-addresses: &coordinator-addresses "coordinator-1:7100,coordinator-2:7100"

x-quiesce: &quiesce
  image: quiesce:latest
  # Run an init process to reap orphaned processes and forward SIGTERM.
  init: true
  restart: unless-stopped
  read_only: true
  tmpfs: ["/tmp:mode=1777,size=64m"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    # Containers do not start if this exceeds the hard limit of a rootless engine.
    nofile: ${QUIESCE_OPEN_FILES:-65536}
  # Without rotation, the logs would fill the disk that the cluster needs.
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

x-node-environment: &node-environment
  # The initial members. `quiesce` commands inside the container use these addresses, too.
  QUIESCE_CLUSTER: *cluster-addresses
  QUIESCE_COORDINATOR: *coordinator-addresses
  QUIESCE_NODE_LISTEN: 0.0.0.0:7101
  # The cluster name must be the same on every node. It is only read when the data directory is empty.
  QUIESCE_NODE_CLUSTER_NAME: ${QUIESCE_CLUSTER_NAME:-quiesce-compose}
  QUIESCE_NODE_PROMOTE: "true"
  # If all node volumes are lost, the nodes wait for `quiesce restore --at end` instead of forming an empty cluster.
  QUIESCE_NODE_REPOSITORY: /var/lib/quiesce-repository
  QUIESCE_NODE_LOG_FORMAT: json
  QUIESCE_NODE_CERTIFICATES: &certificates /var/lib/quiesce-certs/daemon
  # Gives `quiesce` commands inside the container all rights.
  QUIESCE_CERTIFICATES: *certificates

x-node: &node
  <<: *quiesce
  # As on Kubernetes, a container with an empty volume replaces its lost node.
  entrypoint: [python3, /etc/quiesce/start_node.py]
  depends_on: &certified
    certificates: {condition: service_completed_successfully}
  # Leave time for the node to transfer leadership and finish in-flight calls.
  stop_grace_period: 30s
  # Only checks that the process responds, so a node that is drained for a backup is still healthy.
  healthcheck: &health
    test: [CMD, quiesce, health, "127.0.0.1:7101"]
    interval: 30s
    timeout: 10s
    retries: 3
    start_period: 60s
    start_interval: 2s

x-coordinator-environment: &coordinator-environment
  QUIESCE_CLUSTER: *cluster-addresses
  QUIESCE_COORDINATOR: *coordinator-addresses
  QUIESCE_COORDINATOR_LISTEN: 0.0.0.0:7100
  QUIESCE_COORDINATOR_CLUSTER: *cluster-addresses
  QUIESCE_COORDINATOR_REPOSITORY: /var/lib/quiesce-repository
  # /tmp is too small for restore drills, recoveries, imports and exports.
  QUIESCE_COORDINATOR_SPOOL_DIRECTORY: /var/lib/quiesce/spool
  QUIESCE_COORDINATOR_LOG_FORMAT: json
  QUIESCE_COORDINATOR_CERTIFICATES: *certificates
  QUIESCE_CERTIFICATES: *certificates

x-coordinator: &coordinator
  <<: *quiesce
  command: [coordinator]
  stop_grace_period: 10s
  depends_on: *certified
  healthcheck:
    <<: *health
    test: [CMD, quiesce, health, "127.0.0.1:7100"]

services:
  # Issues one certificate for all daemons, and exits. The certificate is renewed on every start.
  certificates:
    <<: *quiesce
    build: &build
      context: ..
      dockerfile: deploy/Containerfile
    restart: on-failure
    entrypoint:
      - /bin/sh
      - -c
      - |
        test -f /var/lib/quiesce-certs/ca.crt || quiesce certs init --directory /var/lib/quiesce-certs
        quiesce certs issue daemon --directory /var/lib/quiesce-certs --days 825 \
          --host node-1 --host node-2 --host node-3 --host coordinator-1 --host coordinator-2
    volumes: ["certificates:/var/lib/quiesce-certs"]

  node-1:
    <<: *node
    build: *build
    environment: {<<: *node-environment, QUIESCE_NODE_ADVERTISE: "node-1:7101"}
    volumes: ["node-1:/var/lib/quiesce", "repository:/var/lib/quiesce-repository", "certificates:/var/lib/quiesce-certs:ro"]

  node-2:
    <<: *node
    build: *build
    environment: {<<: *node-environment, QUIESCE_NODE_ADVERTISE: "node-2:7101"}
    volumes: ["node-2:/var/lib/quiesce", "repository:/var/lib/quiesce-repository", "certificates:/var/lib/quiesce-certs:ro"]

  node-3:
    <<: *node
    build: *build
    environment: {<<: *node-environment, QUIESCE_NODE_ADVERTISE: "node-3:7101"}
    volumes: ["node-3:/var/lib/quiesce", "repository:/var/lib/quiesce-repository", "certificates:/var/lib/quiesce-certs:ro"]

  # Coordinators store their state in the cluster, so if one fails, the other takes over.
  coordinator-1:
    <<: *coordinator
    build: *build
    environment: {<<: *coordinator-environment, QUIESCE_COORDINATOR_ADVERTISE: "coordinator-1:7100"}
    volumes: ["coordinator-1:/var/lib/quiesce", "repository:/var/lib/quiesce-repository", "certificates:/var/lib/quiesce-certs:ro"]

  coordinator-2:
    <<: *coordinator
    build: *build
    environment: {<<: *coordinator-environment, QUIESCE_COORDINATOR_ADVERTISE: "coordinator-2:7100"}
    volumes: ["coordinator-2:/var/lib/quiesce", "repository:/var/lib/quiesce-repository", "certificates:/var/lib/quiesce-certs:ro"]

  # Runs `quiesce policies apply` with config/policies.yaml, and exits. If the cluster awaits a restore, it waits too.
  policies:
    <<: *quiesce
    build: *build
    # The script retries by itself, and fails only if the cluster refuses the file.
    restart: "no"
    entrypoint: [python3, /etc/quiesce/apply_policies.py, /etc/quiesce-config/policies.yaml]
    environment:
      QUIESCE_COORDINATOR: *coordinator-addresses
      QUIESCE_CERTIFICATES: *certificates
    # Mount the directory, because a mounted file would keep its old content when an editor replaces it.
    volumes: ["./config:/etc/quiesce-config:ro", "certificates:/var/lib/quiesce-certs:ro"]
    depends_on: *certified

volumes:
  certificates:
  coordinator-1:
  coordinator-2:
  node-1:
  node-2:
  node-3:
  # If you use several machines, this must be a file system that all of them share.
  repository:
