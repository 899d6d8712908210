# Alert rules for Quiesce clusters. See docs/guide/monitoring.md for how to load this file.
# Each `runbook_url` links to the remedy. Set the external label `quiesce_docs` to the URL where you serve the docs.
# If you monitor several clusters, such as a primary and its standby, give each its own `job`, `namespace` or `cluster`.
groups:
  - name: quiesce
    rules:
      # The coordinators run the health checks. These two alerts forward the conditions that `quiesce status` shows.
      - alert: QuiesceError
        expr: max by (job, namespace, cluster, kind, subject) (quiesce_condition{severity="error"})
        # Long enough to ride out an election or a restart.
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.kind }}{{ with $labels.subject }} ({{ . }}){{ end }}: run quiesce status for details"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/reference/conditions.md#{{ $labels.kind }}"
      - alert: QuiesceWarning
        expr: max by (job, namespace, cluster, kind, subject) (quiesce_condition{severity="warning"})
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.kind }}{{ with $labels.subject }} ({{ . }}){{ end }}: run quiesce status for details"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/reference/conditions.md#{{ $labels.kind }}"

      # A daemon that is down exports no metrics. `absent` alone would not fire while another cluster is still up, so
      # these alerts also check each cluster that has reported metrics in the last day.
      - alert: QuiesceCoordinatorGone
        expr: >-
          group by (job, namespace, cluster) (last_over_time(quiesce_coordinator_leads[1d]))
          unless on (job, namespace, cluster) quiesce_coordinator_leads == 1
          or absent_over_time(quiesce_coordinator_leads[1d])
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "No active coordinator: backups and standby replication have stopped"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/reference/conditions.md#no-coordinator"
      - alert: QuiesceNoLeader
        expr: >-
          group by (job, namespace, cluster) (last_over_time(quiesce_raft_leads[1d]))
          unless on (job, namespace, cluster) quiesce_raft_leads == 1
          or absent_over_time(quiesce_raft_leads[1d])
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The cluster has no leader and cannot accept writes"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/runbooks/majority-lost.md"
