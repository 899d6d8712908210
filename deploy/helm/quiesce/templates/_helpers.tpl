{{- /* Formats a value as a string. Helm parses numbers as floats, and would print large ones with an exponent. */}}
{{- define "quiesce.text" }}
{{- if kindIs "float64" . }}{{ int64 . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{- /* The data of the ConfigMap quiesce-settings. */}}
{{- define "quiesce.settings" }}
{{- $settings := dict }}
{{- range .Files.Lines "manifests/settings.env" }}
{{- with regexFind "^\\w+=.*" . }}
{{- $pair := splitn "=" 2 . }}
{{- $_ := set $settings $pair._0 ($pair._1 | replace ".quiesce.svc" (printf ".%s.svc" $.Release.Namespace)) }}
{{- end }}
{{- end }}
{{- range $name, $value := .Values.settings }}
{{- $_ := set $settings $name (include "quiesce.text" $value) }}
{{- end }}
{{- $_ := set $settings "QUIESCE_NODE_CLUSTER_NAME" (include "quiesce.text" .Values.clusterName) }}
{{- $_ := set $settings "QUIESCE_COORDINATOR_REPOSITORY" .Values.repository }}
{{- /* A node without data checks this repository for snapshots before it forms an empty cluster. */}}
{{- $_ := set $settings "QUIESCE_NODE_REPOSITORY" .Values.repository }}
{{- $repositories := list }}
{{- range $name, $address := .Values.repositories }}
{{- $repositories = append $repositories (printf "%s=%s" $name $address) }}
{{- $_ := set $settings "QUIESCE_COORDINATOR_REPOSITORIES" (join "," $repositories) }}
{{- end }}
{{- $lockDays := list }}
{{- range $name, $days := .Values.minLockDays }}
{{- $lockDays = append $lockDays (printf "%s=%d" $name (int $days)) }}
{{- $_ := set $settings "QUIESCE_COORDINATOR_MIN_LOCK_DAYS" (join "," $lockDays) }}
{{- end }}
{{- if not .Values.keySecret }}
{{- $_ := unset $settings "QUIESCE_KEY_FILE" }}
{{- end }}
{{- if include "quiesce.restores" . }}
{{- $_ := set $settings "QUIESCE_NODE_AWAIT_RESTORE" "true" }}
{{- end }}
{{- if .Values.bootstrap.recovery.standby }}
{{- $_ := set $settings "QUIESCE_NODE_STANDBY" "true" }}
{{- end }}
{{- toYaml $settings }}
{{- end }}

{{- /* Renders a non-empty string if `bootstrap.recovery` specifies something to restore. */}}
{{- define "quiesce.restores" }}
{{- with .Values.bootstrap.recovery }}{{ if or .snapshot .at .before }}true{{ end }}{{ end }}
{{- end }}

{{- /* Pod settings that run the Jobs and the web server without privileges. */}}
{{- define "quiesce.unprivilegedPod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- /* Container settings that run the Jobs and the web server without privileges. */}}
{{- define "quiesce.unprivilegedContainer" -}}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
