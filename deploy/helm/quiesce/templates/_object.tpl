{{- /*
Renders an object, applying the values that all objects and pods share. Every object goes through this template, so
that no pod misses a value. Arguments: the root context, the object, and its component's values, such as `.Values.jobs`.
*/}}
{{- define "quiesce.object" }}
{{- $root := index . 0 }}
{{- $object := index . 1 }}
{{- $_ := set $object.metadata "namespace" $root.Release.Namespace }}
{{- with $root.Values.commonLabels }}
{{- $_ := set $object.metadata "labels" . }}
{{- end }}
{{- if ($object.spec).template }}
{{- /* `merge` would not work here, because even an empty component value must override the common value. */}}
{{- $values := deepCopy $root.Values }}
{{- range $name, $value := deepCopy (index . 2) }}
{{- $_ := set $values $name $value }}
{{- end }}
{{- include "quiesce.setPodValues" (list $object.spec.template $values) }}
{{- end }}
{{- if eq $object.kind "Job" }}
{{- /* Kubernetes cannot change the pod of a Job, so each version gets a new name. Commands select Jobs by label. */}}
{{- $_ := set $object.metadata "labels" (merge (dict "app" $object.metadata.name) ($root.Values.commonLabels | default dict)) }}
{{- $_ := set $object.metadata "name" (printf "%s-%s" $object.metadata.name (toJson $object.spec | sha256sum | trunc 10)) }}
{{- end }}
---
{{ toYaml $object }}
{{- end }}

{{- /* Applies values to a pod template in place. Arguments: the template and the values. */}}
{{- define "quiesce.setPodValues" }}
{{- $metadata := (index . 0).metadata }}
{{- $spec := (index . 0).spec }}
{{- $values := index . 1 }}

{{- /* The chart's own labels take precedence, because Services and network policies select pods by them. */}}
{{- $_ := merge $metadata.labels ($values.podLabels | default dict) ($values.commonLabels | default dict) }}
{{- with $values.podAnnotations }}
{{- $_ := set $metadata "annotations" (merge ($metadata.annotations | default dict) .) }}
{{- end }}

{{- $_ := set $spec "serviceAccountName" ($values.serviceAccountName | default $values.serviceAccount.name) }}
{{- range $name := list "imagePullSecrets" "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" }}
{{- with get $values $name }}
{{- $_ := set $spec $name . }}
{{- end }}
{{- end }}
{{- with $values.podSecurityContext }}
{{- $_ := set $spec "securityContext" . }}
{{- end }}

{{- with $affinity := $values.affinity }}
{{- /* Keep the chart's anti-affinity rule, so that a custom affinity cannot put two nodes on one machine. */}}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- with dig "affinity" "podAntiAffinity" $required list $spec }}
{{- $terms := concat . (dig "podAntiAffinity" $required list $affinity) }}
{{- $_ := set $affinity "podAntiAffinity" (set ($affinity.podAntiAffinity | default dict) $required $terms) }}
{{- end }}
{{- $_ := set $spec "affinity" $affinity }}
{{- end }}

{{- range $spec.volumes }}
{{- if and (eq .name "temporary") $values.temporaryStorage }}
{{- $_ := set .emptyDir "sizeLimit" $values.temporaryStorage }}
{{- end }}
{{- end }}
{{- $_ := set $spec "volumes" (concat $spec.volumes ($values.extraVolumes | default list)) }}

{{- $resources := $values.resources | default dict }}
{{- if $values.singleMachine }}
{{- $_ := set $resources "requests" (dict "cpu" "50m" "memory" "128Mi") }}
{{- end }}
{{- range $container := concat $spec.containers ($spec.initContainers | default list) }}
{{- $_ := set $container "image" $values.image }}
{{- $_ := set $container "resources" $resources }}
{{- with $values.imagePullPolicy }}
{{- $_ := set $container "imagePullPolicy" . }}
{{- end }}
{{- range $field, $name := dict "env" "extraEnv" "envFrom" "extraEnvFrom" "volumeMounts" "extraVolumeMounts" }}
{{- with get $values $name }}
{{- $_ := set $container $field (concat (get $container $field | default list) .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
