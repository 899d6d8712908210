# Quiesce on Kubernetes without Helm: see docs/guide/kubernetes.md. First edit settings.env.
#   kubectl apply -k deploy/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# The addresses in the manifests contain this name.
namespace: quiesce
resources:
- ../helm/quiesce/manifests
# If you use cert-manager:
# - certificate.yaml
# If you use the Prometheus operator:
# - monitor.yaml
images:
- name: quiesce
  newName: quiesce
  newTag: latest
replicas:
- {name: quiesce, count: 3}
configMapGenerator:
- name: quiesce-settings
  behavior: merge
  envs: [settings.env]
