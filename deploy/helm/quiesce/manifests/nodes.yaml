apiVersion: apps/v1
kind: StatefulSet
metadata: {name: quiesce}
spec:
  replicas: 3
  serviceName: quiesce-nodes
  # A new cluster forms only once all its nodes are running. Upgrades still restart one pod at a time.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: quiesce-node}}
  template:
    metadata:
      labels: {app: quiesce-node}
      annotations: {kubectl.kubernetes.io/default-container: node}
    spec:
      serviceAccountName: quiesce
      automountServiceAccountToken: false
      # Otherwise Kubernetes injects variables such as QUIESCE_COORDINATOR_PORT, which look like Quiesce settings.
      enableServiceLinks: false
      # Leave time for the node to transfer leadership and finish in-flight calls.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Run at most one node per machine, so that a machine failure affects only one replica.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector: {matchLabels: {app: quiesce-node}}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: quiesce-node}}
      containers:
      - name: node
        image: quiesce
        command: [python3, /etc/quiesce/start_node.py]
        workingDir: /var/lib/quiesce
        env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: QUIESCE_NODE_ADVERTISE, value: "$(POD).quiesce-nodes.quiesce.svc:7101"}
        - {name: QUIESCE_NODE_LISTEN, value: "0.0.0.0:7101"}
        - {name: QUIESCE_NODE_METRICS, value: "0.0.0.0:9101"}
        - {name: QUIESCE_NODE_PROMOTE, value: "true"}
        envFrom:
        - configMapRef: {name: quiesce-settings}
        # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Not needed if the service account has access to the bucket.
        - secretRef: {name: quiesce-s3, optional: true}
        ports:
        - {name: clients, containerPort: 7101}
        - {name: nodes, containerPort: 17101}
        - {name: metrics, containerPort: 9101}
        # /livez succeeds even while the node is waiting for its peers or restoring.
        startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, failureThreshold: 720}
        livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
        # Fails while the node has no data, is drained, lags, or has no leader. Without a quorum it fails on all nodes.
        readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5}
        terminationMessagePolicy: FallbackToLogsOnError
        resources:
          requests: {cpu: "1", memory: 2Gi}
          limits: {memory: 4Gi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: data, mountPath: /var/lib/quiesce}
        - {name: certificate, mountPath: /etc/quiesce-certs, readOnly: true}
        - {name: start, mountPath: /etc/quiesce, readOnly: true}
        - {name: key, mountPath: /etc/quiesce-key, readOnly: true}
        - {name: profiles, mountPath: /etc/quiesce-profiles, readOnly: true}
        - {name: temporary, mountPath: /tmp}
      volumes:
      - {name: certificate, secret: {secretName: quiesce-certificate, defaultMode: 0440}}
      # These Secrets are optional, because a node with data can serve clients without them. Only its backups fail.
      - {name: key, secret: {secretName: quiesce-key, defaultMode: 0440, optional: true}}
      - {name: profiles, secret: {secretName: quiesce-profiles, defaultMode: 0440, optional: true}}
      - {name: start, configMap: {name: quiesce-start}}
      - {name: temporary, emptyDir: {sizeLimit: 1Gi}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 50Gi}}
---
# Gives each pod its own DNS name, even before it is ready. The daemons and `quiesce status` use these names, so they
# reach the nodes without a quorum too.
apiVersion: v1
kind: Service
metadata: {name: quiesce-nodes}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: quiesce-node}
  ports:
  - {name: clients, port: 7101}
  - {name: nodes, port: 17101}
---
# The entry point for clients. It routes to a serving node, from which the client discovers the others.
apiVersion: v1
kind: Service
metadata: {name: quiesce}
spec:
  selector: {app: quiesce-node}
  ports:
  - {name: clients, port: 7101}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: quiesce}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: quiesce-node}}
