# Restricts incoming connections. This requires a network plugin that enforces network policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: quiesce-node}
spec:
  podSelector: {matchLabels: {app: quiesce-node}}
  policyTypes: [Ingress]
  ingress:
  # Clients need a token or a certificate.
  - from: [{namespaceSelector: {}}]
    ports: [{port: 7101}]
  - from: [{podSelector: {matchLabels: {app: quiesce-node}}}]
    ports: [{port: 17101}]
  # Change this to the namespace of your Prometheus.
  - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
    ports: [{port: 9101}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: quiesce-coordinator}
spec:
  podSelector: {matchLabels: {app: quiesce-coordinator}}
  policyTypes: [Ingress]
  ingress:
  - from: [{namespaceSelector: {}}]
    ports: [{port: 7100}]
  - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
    ports: [{port: 9100}]
