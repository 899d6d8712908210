# Alerts for one Quiesce cluster. docs/guide/monitoring.md says how to load this file. `runbook_url` is the place in the
# documentation that says what to do. It begins with the external label `quiesce_docs`: the URL at which you serve it.
# If a Prometheus server watches several clusters, it needs a copy for each, with the cluster's label in every selector.
groups:
  - name: quiesce
    rules:
      # The coordinators decide what is wrong. These two alerts show the conditions of `quiesce status`.
      - alert: QuiesceError
        expr: max by (kind, subject) (quiesce_condition{severity="error"})
        # An election or a restart takes less time.
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.kind }}{{ with $labels.subject }} of {{ . }}{{ end }}: see quiesce status"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/reference/conditions.md#{{ $labels.kind }}"
      - alert: QuiesceWarning
        expr: max by (kind, subject) (quiesce_condition{severity="warning"})
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.kind }}{{ with $labels.subject }} of {{ . }}{{ end }}: see quiesce status"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/reference/conditions.md#{{ $labels.kind }}"

      # A daemon that does not answer has no metrics at all.
      - alert: QuiesceCoordinatorGone
        expr: absent(quiesce_coordinator_leads == 1)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "No coordinator is at work: there are no backups"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/reference/conditions.md#no-coordinator"
      - alert: QuiesceNoLeader
        expr: absent(quiesce_raft_leads == 1)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "No node leads: the cluster accepts no writes"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/runbooks/majority-lost.md"
