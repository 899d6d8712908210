# docs/guide/kubernetes.md describes these values. `quiesce init --kubernetes` writes a file with those of your cluster.

image: quiesce:latest
# From 3 to 7. Each node needs a machine of its own. Read the guide before you return to fewer nodes.
replicas: 3
# The volume of each node. An empty class is the default class of the cluster.
storage: 50Gi
storageClass: ""
# Of each node.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 4Gi}

# The name of the cluster. It cannot change later. Each installation and each restore gets a random id beside it.
clusterName: shop
# The bucket for backups: see docs/guide/repositories.md.
repository: s3://backups/shop
# Buckets for copies, by name. For example, offsite: s3://offsite/shop?profile=offsite
repositories: {}

# The Secret with the file `repository.key`. Empty: the repositories are not encrypted.
keySecret: quiesce-key
# The credentials of the buckets are in one of these Secrets, or come from the service account.
# This one has variables: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
repositorySecret: quiesce-s3
# This one has the files of ~/.aws: `credentials` and `config`. It is mounted at /etc/quiesce-profiles.
profileSecret: quiesce-profiles
# Of nodes and coordinators.
serviceAccount:
  name: quiesce
  # False: it exists already.
  create: true
  # For example, eks.amazonaws.com/role-arn.
  annotations: {}
# More variables for nodes and coordinators, such as QUIESCE_COORDINATOR_LEASE or HTTPS_PROXY. They are no secrets.
# For a large store, set QUIESCE_NODE_CACHE_SIZE and QUIESCE_NODE_CHECKPOINT_RATE: see docs/guide/sizing.md.
settings: {}

bootstrap:
  # Start from a backup. Only `helm install` restores, and only into empty volumes.
  recovery:
    # An id, or `latest`. Without `snapshot`, `at` and `before`, there is no restore.
    snapshot: ""
    # With continuous backup: `end`, a time with its zone, or a log position. Quote it.
    at: ""
    # Or the id of a statement, for the state before it. Quote it.
    before: ""
    # `default` for `repository`, or a name in `repositories`.
    repository: default
    # The name or the id of the snapshot's cluster. Empty: `clusterName`.
    sourceCluster: ""
    # After the restore, follow the archive in that repository, and refuse writes: docs/guide/standby.md.
    standby: false

# The status page and OrientDB's HTTP interface: see docs/guide/web.md.
web:
  enabled: false
  # A Secret with `tls.crt` and `tls.key`, for HTTPS at the Service quiesce-web. Empty: only `kubectl port-forward` works.
  # Do not make it with `quiesce certs issue`: such a certificate has all rights.
  tlsSecret: ""
  # Host names that browsers use, besides those of the Service.
  names: []
