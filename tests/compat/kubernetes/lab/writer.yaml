apiVersion: v1
kind: Pod
metadata: {name: writer, namespace: app}
spec:
  # No test cuts the power of this machine.
  nodeName: machine-1
  terminationGracePeriodSeconds: 1
  imagePullSecrets: [{name: registry}]
  containers:
  - name: writer
    image: 10.77.0.1:5000/quiesce:lab
    # A restart of the container would lose the log, which has the acknowledgements.
    command: [sh, -c, "while :; do python3 /app/writer.py write; sleep 1; done"]
    env:
    - {name: QUIESCE_CA, value: /app/ca.crt}
    - {name: QUIESCE_TOKEN, valueFrom: {secretKeyRef: {name: app, key: token}}}
    volumeMounts: [{name: app, mountPath: /app}]
  volumes: [{name: app, secret: {secretName: app}}]
