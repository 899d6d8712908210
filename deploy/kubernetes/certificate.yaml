# Optional: lets cert-manager issue and renew the daemons' certificate. This requires an issuer with a private CA.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: quiesce}
spec:
  secretName: quiesce-certificate
  commonName: daemon
  dnsNames:
  # Required: the daemons and the Python client check this name instead of the address.
  - quiesce
  # Other tools verify the host name that they connect to. Adjust the label before `.svc` to match your namespace.
  - quiesce.quiesce.svc
  - quiesce-coordinator
  - quiesce-coordinator.quiesce.svc
  - "*.quiesce-nodes.quiesce.svc"
  - localhost
  ipAddresses: [127.0.0.1, "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {kind: Issuer, name: quiesce}
