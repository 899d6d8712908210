# Optional: lets the Prometheus operator scrape the metrics. The alert rules are in deploy/prometheus.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: quiesce}
spec:
  selector:
    matchExpressions: [{key: app, operator: In, values: [quiesce-node, quiesce-coordinator]}]
  podMetricsEndpoints: [{port: metrics}]
