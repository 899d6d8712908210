# Values for the manifests in deploy/kubernetes, which this chart contains. docs/guide/kubernetes.md describes them.

image: quiesce:latest
# From 3 to 7. Read the guide before you return to fewer nodes.
replicas: 3
# The volume of each node. An empty class is the default class of the cluster.
storage: 50Gi
storageClass: ""
# Of each node.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 4Gi}

# The name of the cluster. Do not change it later. Each installation and each restore gets a random id beside it.
clusterId: shop
# The repository for backups, and the Secret with its credentials: see docs/guide/repositories.md.
repository: s3://backups/shop
repositorySecret: quiesce-s3
