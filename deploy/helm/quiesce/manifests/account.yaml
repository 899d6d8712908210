# The identity that nodes and coordinators use to access the bucket. It has no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata: {name: quiesce}
automountServiceAccountToken: false
