# Alerts for one Quiesce cluster. docs/guide/monitoring.md says how to load this file. `runbook_url` is the place in the
# documentation that says what to do. It begins with the external label `quiesce_docs`: the URL at which you serve it.
# If a Prometheus server watches several clusters, it needs a copy for each, with the cluster's label in every selector.
groups:
  - name: quiesce
    rules:
      - alert: QuiesceCoordinatorGone
        # A coordinator that does not answer has no metrics at all.
        expr: absent(quiesce_coordinator_leads == 1)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "No coordinator is at work: there are no backups"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescecoordinatorgone"
      - alert: QuiesceNoLeader
        expr: absent(quiesce_raft_leads == 1)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "No node leads: the cluster accepts no writes"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescenoleader"
      - alert: QuiesceNodeDown
        expr: min by (node) (quiesce_raft_member_answers) == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Node {{ $labels.node }} does not answer the leader"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescenodedown"

      # Several coordinators show the same policies. `min` takes the one that heard from the cluster last.
      - alert: QuiesceBackupMissing
        expr: min by (policy) (quiesce_policy_overdue_seconds) > 6 * 3600
        labels: {severity: page}
        annotations:
          summary: "Policy {{ $labels.policy }}: a backup has been due for {{ $value | humanizeDuration }}"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescebackupmissing"
      - alert: QuiesceBackupFailed
        expr: min by (policy) (quiesce_policy_alarm) == 1
        labels: {severity: page}
        annotations:
          summary: "Policy {{ $labels.policy }}: all attempts of a backup, a restore drill or a copy have failed"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescebackupfailed"
      - alert: QuiesceDrillFailed
        expr: min by (policy) (quiesce_policy_drill_failures) > 0
        labels: {severity: page}
        annotations:
          summary: "Policy {{ $labels.policy }}: a snapshot could not be restored in a drill"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescedrillfailed"
      - alert: QuiesceDrillMissing
        expr: min by (policy) (quiesce_policy_drill_overdue_seconds) > 24 * 3600
        labels: {severity: ticket}
        annotations:
          summary: "Policy {{ $labels.policy }}: a restore drill has been due for {{ $value | humanizeDuration }}"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescedrillmissing"
      - alert: QuiesceCopyMissing
        expr: min by (policy, repository) (quiesce_policy_copy_behind) == 1
        for: 12h
        labels: {severity: ticket}
        annotations:
          summary: "Policy {{ $labels.policy }}: repository {{ $labels.repository }} lacks the newest snapshot"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescecopymissing"
      - alert: QuiesceSnapshotMissing
        # A repair of a manifest removes it for a moment.
        expr: max by (repository) (quiesce_snapshots_missing) > 0
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "Repository {{ $labels.repository }}: {{ $value }} snapshots have disappeared"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescesnapshotmissing"
      - alert: QuiescePolicyPaused
        # This also fires after a restore: the policies of the new cluster are paused until an operator resumes them.
        expr: max by (policy) (quiesce_policy_paused) == 1
        for: 1d
        labels: {severity: ticket}
        annotations:
          summary: "Policy {{ $labels.policy }} has been paused for a day: there are no backups"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescepolicypaused"
      - alert: QuiesceReplicaDiverged
        expr: max by (node) (quiesce_node_diverged) == 1
        labels: {severity: page}
        annotations:
          summary: "Node {{ $labels.node }} has other records than the majority"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescereplicadiverged"

      - alert: QuiesceRequestsFail
        # Other errors are usual: clients then correct the request, or repeat it on another node.
        expr: >-
          sum(rate(quiesce_requests_total{code=~"DEADLINE_EXCEEDED|UNKNOWN|INTERNAL|DATA_LOSS"}[5m]))
          / sum(rate(quiesce_requests_total[5m])) > 0.01
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests fail"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescerequestsfail"
      - alert: QuiesceRequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (method, le) (
          rate(quiesce_request_duration_seconds_bucket{method=~"Records/(Get|Write)"}[5m]))) > 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.method }}: one of 100 requests takes {{ $value | humanizeDuration }} or longer"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescerequestsslow"

      - alert: QuiesceRepositoryNearlyFull
        expr: min by (repository) (quiesce_repository_free_bytes / quiesce_repository_size_bytes) < 0.1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Repository {{ $labels.repository }}: {{ $value | humanizePercentage }} of the disk is free"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescerepositorynearlyfull"
      - alert: QuiesceDiskNearlyFull
        # A node refuses writes when less than the reserve is free.
        expr: quiesce_disk_free_bytes < 2 * quiesce_disk_reserve_bytes
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanize1024 }}B free for data"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescedisknearlyfull"
      - alert: QuiesceReplicaDrainedLong
        expr: quiesce_node_drained == 1
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has been drained for 6 hours"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescereplicadrainedlong"
      - alert: QuiesceCertificateExpires
        expr: quiesce_certificate_expires_timestamp_seconds - time() < 30 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: the certificate expires in {{ $value | humanizeDuration }}"
          runbook_url: "{{ $externalLabels.quiesce_docs }}docs/guide/production.md#quiescecertificateexpires"
