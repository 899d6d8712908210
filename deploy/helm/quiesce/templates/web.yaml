{{- define "quiesce.webServer" }}
{{- $web := .Values.web }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: quiesce-web}
spec:
  # User sessions are kept in memory, so there can be only one replica.
  replicas: 1
  selector: {matchLabels: {app: quiesce-web}}
  template:
    metadata: {labels: {app: quiesce-web}}
    spec:
      {{- include "quiesce.unprivilegedPod" . | nindent 6 }}
      containers:
      - name: web
        {{- include "quiesce.unprivilegedContainer" . | nindent 8 }}
        command:
        - quiesce
        - web
        {{- if $web.tlsSecret }}
        - --listen=0.0.0.0:2480
        - --certificate=/etc/quiesce-web/tls.crt
        - --key=/etc/quiesce-web/tls.key
        - --name=quiesce-web
        - --name=quiesce-web.{{ .Release.Namespace }}
        - --name=quiesce-web.{{ .Release.Namespace }}.svc
        - --name=quiesce-web.{{ .Release.Namespace }}.svc.cluster.local
        {{- end }}
        {{- range $web.names }}
        - --name={{ . }}
        {{- end }}
        {{- with $web.publicUrl }}
        - {{ printf "--public-url=%s" . | quote }}
        {{- end }}
        # The web server acts with its users' rights, so it is not given the daemons' keys or credentials.
        env:
        - {name: QUIESCE_CA, value: /etc/quiesce-ca/ca.crt}
        - {name: QUIESCE_CLUSTER, valueFrom: {configMapKeyRef: {name: quiesce-settings, key: QUIESCE_CLUSTER}}}
        - {name: QUIESCE_COORDINATOR, valueFrom: {configMapKeyRef: {name: quiesce-settings, key: QUIESCE_COORDINATOR}}}
        ports:
        - {name: web, containerPort: 2480}
        {{- if $web.tlsSecret }}
        readinessProbe: {httpGet: {path: /, port: web, scheme: HTTPS}, periodSeconds: 5, timeoutSeconds: 5}
        {{- end }}
        volumeMounts:
        - {name: authority, mountPath: /etc/quiesce-ca, readOnly: true}
        - {name: temporary, mountPath: /tmp}
        {{- if $web.tlsSecret }}
        - {name: https, mountPath: /etc/quiesce-web, readOnly: true}
        {{- end }}
      volumes:
      - {name: authority, secret: {secretName: quiesce-certificate, items: [{key: ca.crt, path: ca.crt}]}}
      - {name: temporary, emptyDir: {}}
      {{- if $web.tlsSecret }}
      - {name: https, secret: {secretName: {{ quote $web.tlsSecret }}, defaultMode: 0440}}
      {{- end }}
{{- end }}

{{- define "quiesce.webService" }}
apiVersion: v1
kind: Service
metadata: {name: quiesce-web}
spec:
  selector: {app: quiesce-web}
  ports:
  - {name: https, port: 2480}
{{- end }}

{{- if .Values.web.enabled }}
{{- include "quiesce.object" (list . (include "quiesce.webServer" . | fromYaml) .Values.web) }}
{{- if .Values.web.tlsSecret }}
{{- include "quiesce.object" (list . (include "quiesce.webService" . | fromYaml)) }}
{{- end }}
{{- end }}
