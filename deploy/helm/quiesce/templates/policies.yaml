{{- /*
Two Jobs apply `policies`, because no single Job can both wait indefinitely and report to Helm:
* An ordinary Job waits for as long as it takes, for example for a restore or for the promotion of a standby.
* A hook makes an upgrade or rollback fail if the cluster refuses the change. It does not run on installation, when
  the cluster may be far from ready.
*/ -}}
{{- define "quiesce.policyPod" }}
{{- include "quiesce.unprivilegedPod" . }}
restartPolicy: Never
# A Job that a newer revision has replaced must stop at once.
terminationGracePeriodSeconds: 1
containers:
- name: apply-policies
  {{- include "quiesce.unprivilegedContainer" . | nindent 2 }}
  command:
  - python3
  - /etc/quiesce/apply_policies.py
  - /etc/quiesce-policies/policies.yaml
  {{- with .hookTimeout }}
  - --hook-timeout={{ . }}
  {{- end }}
  envFrom:
  - configMapRef: {name: quiesce-settings}
  volumeMounts:
  - {name: certificate, mountPath: /etc/quiesce-certs, readOnly: true}
  - {name: start, mountPath: /etc/quiesce, readOnly: true}
  - {name: policies, mountPath: /etc/quiesce-policies, readOnly: true}
volumes:
- {name: certificate, secret: {secretName: quiesce-certificate, defaultMode: 0440}}
- {name: start, configMap: {name: quiesce-start}}
- {name: policies, configMap: {name: quiesce-policies}}
{{- end }}

{{- define "quiesce.policyJob" }}
apiVersion: batch/v1
kind: Job
metadata: {name: quiesce-policies}
spec:
  backoffLimit: 10
  podFailurePolicy:
    rules:
    # The pod may wait for months, so evictions must not use up the attempts.
    - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
    # The cluster has refused the policies.
    - {action: FailJob, onExitCodes: {operator: In, values: [2]}}
  template:
    metadata:
      labels: {app: quiesce-policies}
      annotations:
        # A Job runs only once, so each revision needs a different one. `helm template` always renders revision 1.
        checksum/revision: {{ list .Release.Revision .Chart.Version .Values | toJson | sha256sum | quote }}
    spec:
      {{- include "quiesce.policyPod" dict | nindent 6 }}
{{- end }}

{{- define "quiesce.policyCheck" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: quiesce-check-policies
  annotations:
    # The hook runs after the change, because the policies may use a repository that the same revision adds.
    helm.sh/hook: post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  backoffLimit: 0
  # Less than Helm's default timeout, and enough for the script's last attempt.
  activeDeadlineSeconds: 285
  ttlSecondsAfterFinished: 3600
  template:
    metadata: {labels: {app: quiesce-check-policies}}
    spec:
      {{- include "quiesce.policyPod" (dict "hookTimeout" 180) | nindent 6 }}
{{- end }}

{{- /*
All revisions share this ConfigMap, even those without policies. A failed upgrade or `kubectl apply` can leave a waiting
Job behind, which must then see the newer file.
*/}}
{{- $data := dict "policies.yaml" (printf "%s\n" (toYaml (dict "policies" (.Values.policies | default list)))) }}
{{- $configMap := dict "apiVersion" "v1" "kind" "ConfigMap" "metadata" (dict "name" "quiesce-policies") "data" $data }}
{{- include "quiesce.object" (list . $configMap) }}
{{- if .Values.policies }}
{{- include "quiesce.object" (list . (include "quiesce.policyJob" . | fromYaml) .Values.jobs) }}
{{- include "quiesce.object" (list . (include "quiesce.policyCheck" . | fromYaml) .Values.jobs) }}
{{- end }}
