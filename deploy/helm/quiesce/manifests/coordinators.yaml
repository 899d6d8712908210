apiVersion: apps/v1
kind: Deployment
metadata: {name: quiesce-coordinator}
spec:
  # Coordinators store their state in the cluster, so if the leading one fails, the other takes over.
  replicas: 2
  # New pods wait until all nodes are upgraded, which may take longer than the default of ten minutes.
  progressDeadlineSeconds: 3600
  selector: {matchLabels: {app: quiesce-coordinator}}
  template:
    metadata:
      labels: {app: quiesce-coordinator}
      annotations: {kubectl.kubernetes.io/default-container: coordinator}
    spec:
      serviceAccountName: quiesce
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: quiesce-coordinator}}
      # During an upgrade, the old coordinators keep running until all nodes are on the new version.
      initContainers:
      - name: wait-for-upgrade
        image: quiesce
        command: [python3, /etc/quiesce/wait_for_upgrade.py]
        terminationMessagePolicy: FallbackToLogsOnError
        envFrom:
        - configMapRef: {name: quiesce-settings}
        resources:
          requests: {cpu: 100m, memory: 512Mi}
          limits: {memory: 4Gi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: certificate, mountPath: /etc/quiesce-certs, readOnly: true}
        - {name: start, mountPath: /etc/quiesce, readOnly: true}
      containers:
      - name: coordinator
        image: quiesce
        command: [quiesce, coordinator, --cluster, $(QUIESCE_CLUSTER)]
        env:
        - {name: POD_ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: QUIESCE_COORDINATOR_ADVERTISE, value: "[$(POD_ADDRESS)]:7100"}
        - {name: QUIESCE_COORDINATOR_LISTEN, value: "0.0.0.0:7100"}
        - {name: QUIESCE_COORDINATOR_METRICS, value: "0.0.0.0:9100"}
        envFrom:
        - configMapRef: {name: quiesce-settings}
        - secretRef: {name: quiesce-s3, optional: true}
        - secretRef: {name: quiesce-alarms, optional: true}
        ports:
        - {name: clients, containerPort: 7100}
        - {name: metrics, containerPort: 9100}
        livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
        # /readyz succeeds only on the leading coordinator, so a rollout would wait forever for the other one.
        readinessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, timeoutSeconds: 5}
        resources:
          requests: {cpu: 100m, memory: 512Mi}
          limits: {memory: 4Gi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: certificate, mountPath: /etc/quiesce-certs, readOnly: true}
        - {name: key, mountPath: /etc/quiesce-key, readOnly: true}
        - {name: profiles, mountPath: /etc/quiesce-profiles, readOnly: true}
        - {name: temporary, mountPath: /tmp}
      volumes:
      - {name: certificate, secret: {secretName: quiesce-certificate, defaultMode: 0440}}
      - {name: key, secret: {secretName: quiesce-key, defaultMode: 0440, optional: true}}
      - {name: profiles, secret: {secretName: quiesce-profiles, defaultMode: 0440, optional: true}}
      - {name: start, configMap: {name: quiesce-start}}
      # A restore drill restores a whole snapshot here.
      - {name: temporary, emptyDir: {sizeLimit: 50Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: quiesce-coordinator}
spec:
  selector: {app: quiesce-coordinator}
  ports:
  - {name: clients, port: 7100}
---
# After a machine fails, the Service above keeps routing to its pod for about a minute. This headless Service resolves
# to all pods, so that gRPC can connect to one that responds.
apiVersion: v1
kind: Service
metadata: {name: quiesce-coordinators}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: quiesce-coordinator}
  ports:
  - {name: clients, port: 7100}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: quiesce-coordinator}
spec:
  maxUnavailable: 1
  # A coordinator has no data, so one that cannot start must not block `kubectl drain`.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: quiesce-coordinator}}
