# See docs/guide/kubernetes.md for details. `quiesce init --kubernetes` generates a values file for your cluster.

image: quiesce:latest
# The number of nodes, from 3 to 7. Each node needs its own machine. Read the guide before you scale down.
replicas: 3
# The size and storage class of each node's volume. Leave the class empty to use the Kubernetes default.
storage: 50Gi
storageClass: ""
# Lets nodes share a machine and request almost no CPU or memory, for trials on kind, minikube or Docker Desktop.
# Losing that machine then destroys all replicas, and backups slow down clients.
singleMachine: false

# The cluster name, which cannot be changed later. Each installation and restore also gets a random cluster id.
clusterName: shop
# The bucket for backups: see docs/guide/repositories.md.
repository: s3://backups/shop
# Buckets for copies, by name. For example, offsite: s3://offsite/shop?profile=offsite
repositories: {}
# The coordinators refuse a repository that locks snapshots for fewer days. For example, {default: 14, offsite: 14}
minLockDays: {}

# Backup policies, in the format of `quiesce policies apply`: see docs/guide/backups.md. Without a policy, no backups
# are scheduled. Every installation, upgrade and rollback applies this list. Removing a policy from the list does not
# delete it, and a change that weakens a policy is refused until you confirm it: see docs/guide/kubernetes.md.
policies: []
# - name: nightly
#   schedule: {cron: "30 2 * * *"}
#   continuous: 7d
#   retention: {daily: 14, monthly: 12}
#   drill: {schedule: {cron: "0 5 * * 0"}}
#   copy_to: [offsite]

# The Secret that contains the file `repository.key`. Leave it empty if the repositories are not encrypted.
keySecret: quiesce-key
# Bucket credentials come from one of the next two Secrets, or from the service account.
# This Secret contains the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
repositorySecret: quiesce-s3
# This Secret contains the files `credentials` and `config` from ~/.aws. It is mounted at /etc/quiesce-profiles.
profileSecret: quiesce-profiles
# The service account for nodes, coordinators and Jobs.
serviceAccount:
  name: quiesce
  # Set this to false to use an existing service account.
  create: true
  # For example, eks.amazonaws.com/role-arn.
  annotations: {}
# Extra environment variables for nodes and coordinators, such as QUIESCE_COORDINATOR_LEASE or HTTPS_PROXY.
# They are stored in a ConfigMap, so do not put secrets here.
# For a large store, set QUIESCE_NODE_CACHE_SIZE and QUIESCE_NODE_CHECKPOINT_RATE: see docs/guide/production.md.
settings: {}

bootstrap:
  # Create the cluster from a backup. This works only with `helm install`, and only if the volumes are empty.
  recovery:
    # A snapshot id, or `latest`. Nothing is restored unless `snapshot`, `at` or `before` is set.
    snapshot: ""
    # The point to restore with continuous backup: `end`, a time with a time zone, or a log position. Quote the value.
    at: ""
    # Alternatively, restore the state just before the statement with this id. Quote the value.
    before: ""
    # Where to restore from: `default` for the main `repository`, or a name from `repositories`. If empty, the one that
    # reaches furthest is used.
    repository: ""
    # The name or id of the cluster that was backed up. Defaults to `clusterName`.
    sourceCluster: ""
    # Create a read-only standby that keeps following the repository's archive. See docs/guide/standby.md.
    # This also sets QUIESCE_NODE_STANDBY, so that the nodes refuse any other restore.
    standby: false

# Lets clients outside of Kubernetes reach the nodes and the coordinators: see docs/guide/kubernetes.md.
externalAccess:
  enabled: false
  # The type of the two Services: LoadBalancer or NodePort.
  type: LoadBalancer
  # The networks that may connect, for example [203.0.113.0/24]. At least one is required.
  sourceRanges: []
  # Annotations for both Services, for example to ask your cloud provider for an internal load balancer.
  annotations: {}

# Labels to add to all objects and pods.
commonLabels: {}

# The values from here to `extraVolumeMounts` apply to every pod, and use the standard Kubernetes format. To override
# one for a single component, set the same key under `nodes`, `coordinators`, `jobs` or `web`.
# For example, [{name: registry}].
imagePullSecrets: []
imagePullPolicy: ""
nodeSelector: {}
tolerations: []
# The chart adds its own rule, which keeps nodes on different machines.
affinity: {}
# By default, nodes are spread across zones and coordinators across machines, where possible.
topologySpreadConstraints: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
# By default, pods run as user and group 10001, which satisfies the "restricted" Pod Security Standard.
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
    # Leaves room for a recovery, which may use 2 GiB. With a lower limit, child processes get less.
    limits: {memory: 4Gi}
  # The size of /tmp, into which a restore drill restores a whole snapshot.
  temporaryStorage: 50Gi

# The Jobs that restore a backup, apply the policies, and check the cluster members before an upgrade or rollback.
jobs:
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}

# The status page and OrientDB's HTTP interface: see docs/guide/monitoring.md.
web:
  enabled: false
  # A Secret with `tls.crt` and `tls.key`, used to serve HTTPS through the quiesce-web Service. Without it, the server
  # is reachable only with `kubectl port-forward`.
  # Do not create this certificate with `quiesce certs issue`, because it would grant all rights in the cluster.
  tlsSecret: ""
  # The host names that browsers use, in addition to the Service's own names.
  names: []
  # The page's address behind an ingress, such as https://example.com/quiesce/. The ingress must connect to the
  # quiesce-web Service with HTTPS, so set `tlsSecret` too.
  publicUrl: ""
  # Do not use the daemons' service account, which may have access to the buckets.
  serviceAccountName: default
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 3Gi}
  temporaryStorage: 13Gi
