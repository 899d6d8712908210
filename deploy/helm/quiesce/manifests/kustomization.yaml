# The objects that every installation needs. Both the enclosing Helm chart and deploy/kubernetes use them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- account.yaml
- nodes.yaml
- coordinators.yaml
- network.yaml
configMapGenerator:
- name: quiesce-settings
  envs: [settings.env]
- name: quiesce-start
  files: [start_node.py, request_salvage.py, wait_for_upgrade.py, restore.py, apply_policies.py]
