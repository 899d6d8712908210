# Alerts for Quiesce clusters. docs/guide/monitoring.md says how to load this file. `runbook_url` is the place in the
# documentation that says what to do. It begins with the external label `quiesce_docs`: the URL at which you serve it.
# The targets of different clusters, such as a primary and its standby, must differ in `job`, `namespace` or `cluster`.
groups:
  - name: quiesce
    rules:
      # The coordinators decide what is wrong. These two alerts show the conditions of `quiesce status`.
      - alert: QuiesceError
        expr: max by (job, namespace, cluster, kind, subject) (quiesce_condition{severity="error"})
        # An election or a restart takes less time.
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.kind }}{{ with $labels.subject }} of {{ . }}{{ end }}: see quiesce status"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/reference/conditions.md#{{ $labels.kind }}"
      - alert: QuiesceWarning
        expr: max by (job, namespace, cluster, kind, subject) (quiesce_condition{severity="warning"})
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.kind }}{{ with $labels.subject }} of {{ . }}{{ end }}: see quiesce status"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/reference/conditions.md#{{ $labels.kind }}"

      # A daemon that does not answer has no metrics at all. `absent` alone would stay quiet while another cluster
      # answers, so these alerts also fire for each cluster that had metrics in the last day.
      - alert: QuiesceCoordinatorGone
        expr: >-
          group by (job, namespace, cluster) (last_over_time(quiesce_coordinator_leads[1d]))
          unless on (job, namespace, cluster) quiesce_coordinator_leads == 1
          or absent_over_time(quiesce_coordinator_leads[1d])
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "No coordinator is at work: backups stop, and a standby does not follow"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/reference/conditions.md#no-coordinator"
      - alert: QuiesceNoLeader
        expr: >-
          group by (job, namespace, cluster) (last_over_time(quiesce_raft_leads[1d]))
          unless on (job, namespace, cluster) quiesce_raft_leads == 1
          or absent_over_time(quiesce_raft_leads[1d])
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "No node leads: the cluster accepts no writes"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/runbooks/majority-lost.md"
