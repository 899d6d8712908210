# Optional: a cert-manager issuer for certificate.yaml. The Secret contains an authority's key and its whole chain.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: quiesce}
spec:
  ca: {secretName: quiesce-issuer}
