# docs/guide/kubernetes.md describes these values. `quiesce init --kubernetes` writes a file with those of your cluster.

image: quiesce:latest
# From 3 to 7. Each node needs a machine of its own. Read the guide before you return to fewer nodes.
replicas: 3
# The volume of each node. An empty class is the default class of the cluster.
storage: 50Gi
storageClass: ""
# For a trial on kind, minikube or Docker Desktop: nodes may share a machine, and pods request almost no CPU and memory.
# The loss of that machine then destroys all replicas, and backups slow clients down.
singleMachine: false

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
# Of nodes, coordinators and Jobs.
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

# Labels of all objects and pods.
commonLabels: {}

# The values from here to `extraVolumeMounts` apply to every pod, and have the format of Kubernetes. The same key under
# `nodes`, `coordinators`, `jobs` or `web` replaces the value for these pods.
# For example, [{name: registry}].
imagePullSecrets: []
imagePullPolicy: ""
nodeSelector: {}
tolerations: []
# The rule that keeps nodes on different machines is added to it.
affinity: {}
# Empty: if possible, nodes are in different zones, and coordinators on different machines.
topologySpreadConstraints: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
# Empty: user and group 10001, as the Pod Security Standard "restricted" allows.
podSecurityContext: {}
# Put credentials under `nodes` and `coordinators`, so that the web server does not get them.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

nodes:
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 4Gi}
  # The size of /tmp.
  temporaryStorage: 1Gi

coordinators:
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 2Gi}
  # A restore drill restores a whole snapshot there.
  temporaryStorage: 50Gi

# The restore, and the check of the members before an upgrade or a rollback.
jobs:
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}

# The status page and OrientDB's HTTP interface: see docs/guide/web.md.
web:
  enabled: false
  # A Secret with `tls.crt` and `tls.key`, for HTTPS at the Service quiesce-web. Empty: only `kubectl port-forward` works.
  # Do not make it with `quiesce certs issue`: such a certificate has all rights.
  tlsSecret: ""
  # Host names that browsers use, besides those of the Service.
  names: []
  # Not the account of the daemons, because that may have access to the buckets.
  serviceAccountName: default
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 3Gi}
  temporaryStorage: 13Gi
