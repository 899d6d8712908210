{{- /*
Renders the objects in manifests/ with this release's values, so that Helm and kustomize share the same definitions.
*/ -}}
{{- $scripts := dict }}
{{- range $path, $content := .Files.Glob "manifests/*.py" }}
{{- $_ := set $scripts (base $path) (toString $content) }}
{{- end }}
{{- $configuration := dict "quiesce-settings" (include "quiesce.settings" . | fromYaml) "quiesce-start" $scripts }}
{{- range $name, $data := $configuration }}
{{- $configMap := dict "apiVersion" "v1" "kind" "ConfigMap" "metadata" (dict "name" $name) "data" $data }}
{{- include "quiesce.object" (list $ $configMap) }}
{{- end }}

{{- /* Only a node without data reads these settings, so removing `bootstrap` after a restore must restart nothing. */}}
{{- $runningSettings := omit (get $configuration "quiesce-settings") "QUIESCE_NODE_AWAIT_RESTORE" "QUIESCE_NODE_STANDBY" }}
{{- $checksum := list $runningSettings $scripts | toJson | sha256sum }}

{{- $secrets := dict "quiesce-key" .Values.keySecret "quiesce-profiles" .Values.profileSecret }}
{{- range (.Files.Get "manifests/kustomization.yaml" | fromYaml).resources }}
{{- $text := $.Files.Get (printf "manifests/%s" .) | replace ".quiesce.svc" (printf ".%s.svc" $.Release.Namespace) }}
{{- range regexSplit "(?m)^---$" ($text | replace "quiesce-s3" (quote $.Values.repositorySecret)) -1 }}
{{- $object := fromYaml . }}

{{- with ($object.spec).template }}
{{- /* Restart the pods when the configuration changes. */}}
{{- $_ := set .metadata.annotations "checksum/settings" $checksum }}
{{- range .spec.volumes }}
{{- with .secret }}
{{- $_ := set . "secretName" (get $secrets .secretName | default .secretName) }}
{{- end }}
{{- end }}
{{- end }}

{{- if eq $object.kind "StatefulSet" }}
{{- $_ := set $object.metadata "annotations" (dict "quiesce/storage" $.Values.storage) }}
{{- $_ := set $object.spec "replicas" $.Values.replicas }}
{{- if $.Values.singleMachine }}
{{- $_ := unset $object.spec.template.spec "affinity" }}
{{- end }}
{{- with (index $object.spec.volumeClaimTemplates 0).spec }}
{{- $_ := set .resources.requests "storage" $.Values.storage }}
{{- if $.Values.storageClass }}
{{- $_ := set . "storageClassName" $.Values.storageClass }}
{{- end }}
{{- end }}
{{- end }}

{{- if eq $object.kind "ServiceAccount" }}
{{- $_ := set $object.metadata "name" $.Values.serviceAccount.name }}
{{- with $.Values.serviceAccount.annotations }}
{{- $_ := set $object.metadata "annotations" . }}
{{- end }}
{{- end }}

{{- if or (ne $object.kind "ServiceAccount") $.Values.serviceAccount.create }}
{{- include "quiesce.object" (list $ $object (eq $object.kind "StatefulSet" | ternary $.Values.nodes $.Values.coordinators)) }}
{{- end }}
{{- end }}
{{- end }}
