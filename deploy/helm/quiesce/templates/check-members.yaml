{{- /*
Rejects a revision that would stop cluster members. A rollback does not render templates, but runs the stored hooks of
its target revision. Every revision therefore includes this hook, which must not depend on another revision's ConfigMap.
*/ -}}
{{- define "quiesce.memberCheck" }}
{{- $addresses := list }}
{{- range until (int .Values.replicas) }}
{{- $addresses = append $addresses (printf "quiesce-%d.quiesce-nodes.%s.svc:7101" . $.Release.Namespace) }}
{{- end }}
{{- /*
Check an upgrade only if it shrinks the cluster, because other upgrades must work while all nodes are down. Look for
volume claims rather than pods, because claims survive `kubectl scale`.
*/}}
{{- $shrinks := false }}
{{- range untilStep (int .Values.replicas) 7 1 }}
{{- $shrinks = or $shrinks (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-quiesce-%d" .)) }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "quiesce" }}
{{- $shrinks = or $shrinks (gt (int .spec.replicas) (int $.Values.replicas)) }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: quiesce-check-members
  annotations:
    helm.sh/hook: pre-rollback{{ if $shrinks }},pre-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Less than Helm's default timeout.
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template:
    metadata: {labels: {app: quiesce-check-members}}
    spec:
      {{- include "quiesce.unprivilegedPod" . | nindent 6 }}
      restartPolicy: Never
      containers:
      - name: check-members
        {{- include "quiesce.unprivilegedContainer" . | nindent 8 }}
        command: [python3, -c, {{ .Files.Get "hooks/check_members.py" | quote }}]
        env:
        - {name: POD_ADDRESSES, value: {{ join "," $addresses | quote }}}
        - {name: QUIESCE_CERTIFICATES, value: /etc/quiesce-certs}
        volumeMounts:
        - {name: certificate, mountPath: /etc/quiesce-certs, readOnly: true}
      volumes:
      - {name: certificate, secret: {secretName: quiesce-certificate, defaultMode: 0440}}
{{- end }}

{{- include "quiesce.object" (list . (include "quiesce.memberCheck" . | fromYaml) .Values.jobs) }}
