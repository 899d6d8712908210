# The identity of nodes and coordinators at the provider of the bucket. It has no rights in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata: {name: quiesce}
automountServiceAccountToken: false
