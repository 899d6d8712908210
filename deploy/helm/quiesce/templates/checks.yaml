{{- /*
Checks that the values schema cannot express. They run before any object is changed, so an upgrade cannot fail halfway.
*/ -}}
{{- with .Values.bootstrap.recovery }}
{{- if and .at .before }}
{{- fail "bootstrap.recovery: specify `at` or `before`, not both." }}
{{- end }}
{{- if not (or (has .repository (list "" "default")) (hasKey $.Values.repositories .repository)) }}
{{- fail (printf "bootstrap.recovery.repository: `%s` is neither `default` nor a name in `repositories`." .repository) }}
{{- end }}
{{- end }}

{{- range $name, $_ := .Values.minLockDays }}
{{- if not (or (eq $name "default") (hasKey $.Values.repositories $name)) }}
{{- fail (printf "minLockDays: `%s` is neither `default` nor a name in `repositories`." $name) }}
{{- end }}
{{- end }}

{{- /* Kubernetes takes an empty list to mean that every address is allowed. */}}
{{- if and .Values.externalAccess.enabled (not .Values.externalAccess.sourceRanges) }}
{{- fail "externalAccess.sourceRanges: list the networks that may connect, such as 203.0.113.0/24." }}
{{- end }}

{{- /* The Jobs wait for an unknown repository, because they cannot tell a typo from coordinators that are restarting. */}}
{{- range $policy := .Values.policies }}
{{- range append ($policy.copy_to | default list) ($policy.repository | default "default") }}
{{- if not (or (eq . "default") (hasKey $.Values.repositories .)) }}
{{- fail (printf "policies: policy `%s` uses the repository `%s`, which is neither `default` nor a name in `repositories`." $policy.name .) }}
{{- end }}
{{- end }}
{{- end }}

{{- if .Release.IsUpgrade }}
{{- with (lookup "v1" "ConfigMap" .Release.Namespace "quiesce-settings").data }}
{{- if ne .QUIESCE_NODE_CLUSTER_NAME (include "quiesce.text" $.Values.clusterName) }}
{{- fail (printf "clusterName: the cluster is named `%s`, and cannot be renamed. Keep this name, or install a new release." .QUIESCE_NODE_CLUSTER_NAME) }}
{{- end }}
{{- if and (include "quiesce.restores" $) (not .QUIESCE_NODE_AWAIT_RESTORE) }}
{{- fail "bootstrap.recovery: only `helm install` restores a backup, so remove this value from the upgrade. If the pods are waiting for a restore, run: kubectl exec deployment/quiesce-coordinator -- quiesce restore --at end" }}
{{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "quiesce" }}
{{- $claim := (index .spec.volumeClaimTemplates 0).spec }}
{{- /* Compare against the value as originally given, because the API server normalizes 1024Gi to 1Ti. */}}
{{- $storage := dig "metadata" "annotations" "quiesce/storage" $claim.resources.requests.storage . }}
{{- if or (ne $storage $.Values.storage) (ne ($claim.storageClassName | default "") $.Values.storageClass) }}
{{- fail (printf "storage, storageClass: the StatefulSet was created with `%s` and `%s`, and Kubernetes cannot change these values. Resize the volume claims, run `kubectl delete statefulset quiesce --cascade=orphan`, and upgrade again. The pods will keep running." $storage ($claim.storageClassName | default "")) }}
{{- end }}
{{- end }}

{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if eq (dig "spec" "template" "metadata" "labels" "app" "" .) "quiesce-restore" }}
{{- $finished := false }}
{{- range (.status).conditions }}
{{- $finished = or $finished (and (eq .status "True") (has .type (list "Complete" "Failed"))) }}
{{- end }}
{{- if not $finished }}
{{- fail (printf "The restore has not finished, and an upgrade would interrupt it. Wait for it, or run: kubectl delete job %s" .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
