{{- /*
Exposes the client ports of the nodes and the coordinators outside of Kubernetes. One address for each is enough,
because any node and any coordinator forwards calls to its leader. The internal and metrics ports are never exposed.
*/ -}}
{{- define "quiesce.externalService" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  {{- with .access.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .access.type }}
  # Preserve the clients' addresses. The network policy, the delays after wrong passwords and the audit log need them.
  externalTrafficPolicy: Local
  {{- if eq .access.type "LoadBalancer" }}
  loadBalancerSourceRanges: {{ toJson .access.sourceRanges }}
  {{- end }}
  selector: {app: {{ .app }}}
  ports:
  - {name: clients, port: {{ .port }}}
{{- end }}

{{- /* Network policies are additive, so this one extends those in manifests/network.yaml. */}}
{{- define "quiesce.externalPolicy" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: {{ .name }}}
spec:
  podSelector: {matchLabels: {app: {{ .app }}}}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: {{ .port }}}]
    from:
    {{- range .access.sourceRanges }}
    - ipBlock: {cidr: {{ quote . }}}
    {{- end }}
{{- end }}

{{- if .Values.externalAccess.enabled }}
{{- $nodes := dict "name" "quiesce-external" "app" "quiesce-node" "port" 7101 }}
{{- $coordinators := dict "name" "quiesce-coordinator-external" "app" "quiesce-coordinator" "port" 7100 }}
{{- range $component := list $nodes $coordinators }}
{{- $_ := set $component "access" $.Values.externalAccess }}
{{- include "quiesce.object" (list $ (include "quiesce.externalService" $component | fromYaml)) }}
{{- include "quiesce.object" (list $ (include "quiesce.externalPolicy" $component | fromYaml)) }}
{{- end }}
{{- end }}
