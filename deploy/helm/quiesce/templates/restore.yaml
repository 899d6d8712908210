{{- /*
This Job is created only on installation, and deleted by the first upgrade, so an upgrade never restores a snapshot.
For `helm template` and Argo CD, every run is an installation. A Job that they add later leaves restored nodes alone.
It cannot be a hook: with --wait, Helm would wait for the nodes first, while the nodes are waiting for this Job.
*/ -}}
{{- define "quiesce.restoreJob" }}
{{- $recovery := .Values.bootstrap.recovery }}
apiVersion: batch/v1
kind: Job
metadata: {name: quiesce-restore}
spec:
  backoffLimit: 10
  template:
    metadata: {labels: {app: quiesce-restore}}
    spec:
      {{- include "quiesce.unprivilegedPod" . | nindent 6 }}
      # Use a new pod for each attempt, so that its log is kept.
      restartPolicy: Never
      containers:
      - name: restore
        {{- include "quiesce.unprivilegedContainer" . | nindent 8 }}
        command:
        - python3
        - /etc/quiesce/restore.py
        - {{ quote ($recovery.snapshot | default "latest") }}
        {{- with $recovery.at }}
        - {{ printf "--at=%s" (include "quiesce.text" .) | quote }}
        {{- end }}
        {{- with $recovery.before }}
        - {{ printf "--before=%s" . | quote }}
        {{- end }}
        - --source-cluster={{ include "quiesce.text" ($recovery.sourceCluster | default .Values.clusterName) }}
        {{- with $recovery.repository }}
        - --repository={{ . }}
        {{- end }}
        {{- if $recovery.standby }}
        - --standby
        {{- end }}
        envFrom:
        - configMapRef: {name: quiesce-settings}
        volumeMounts:
        - {name: certificate, mountPath: /etc/quiesce-certs, readOnly: true}
        - {name: start, mountPath: /etc/quiesce, readOnly: true}
      volumes:
      - {name: certificate, secret: {secretName: quiesce-certificate, defaultMode: 0440}}
      - {name: start, configMap: {name: quiesce-start}}
{{- end }}

{{- if and (include "quiesce.restores" .) .Release.IsInstall }}
{{- include "quiesce.object" (list . (include "quiesce.restoreJob" . | fromYaml) .Values.jobs) }}
{{- end }}
