# promtool test rules rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster with a new policy, and a replica that is drained for a backup
    interval: 1m
    input_series:
      - {series: 'quiesce_coordinator_leads{instance="c1"}', values: '1x600'}
      - {series: 'quiesce_coordinator_leads{instance="c2"}', values: '0x600'}
      - {series: 'quiesce_raft_leads{instance="n1"}', values: '1x600'}
      - {series: 'quiesce_raft_leads{instance="n2"}', values: '0x600'}
      - {series: 'quiesce_raft_member_answers{instance="n1", node="2"}', values: '1x600'}
      - {series: 'quiesce_policy_overdue_seconds{instance="c1", policy="nightly"}', values: '0x600'}
      # This coordinator was cut off from the cluster.
      - {series: 'quiesce_policy_overdue_seconds{instance="c2", policy="nightly"}', values: '0+60x600'}
      - {series: 'quiesce_policy_drill_overdue_seconds{instance="c1", policy="nightly"}', values: '0x600'}
      - {series: 'quiesce_policy_drill_failures{instance="c1", policy="nightly"}', values: '0x600'}
      - {series: 'quiesce_policy_alarm{instance="c1", policy="nightly"}', values: '0x600'}
      - {series: 'quiesce_snapshots_missing{instance="c1", repository="default"}', values: '0x600'}
      - {series: 'quiesce_node_diverged{instance="c1", node="2"}', values: '0x600'}
      - {series: 'quiesce_disk_free_bytes{instance="n1"}', values: '9e9x600'}
      - {series: 'quiesce_disk_reserve_bytes{instance="n1"}', values: '1e9x600'}
      - {series: 'quiesce_node_drained{instance="n2"}', values: '1x60 0x540'}
      - {series: 'quiesce_repository_free_bytes{instance="c1", repository="default"}', values: '5e9x600'}
      - {series: 'quiesce_repository_size_bytes{instance="c1", repository="default"}', values: '9e9x600'}
      - {series: 'quiesce_requests_total{instance="n1", method="Records/Get", code="OK"}', values: '0+600x60'}
      # A node that an operator has drained refuses calls, and the clients repeat them elsewhere.
      - {series: 'quiesce_requests_total{instance="n2", method="Records/Get", code="UNAVAILABLE"}', values: '0+600x60'}
      - {series: 'quiesce_requests_total{instance="n1", method="Records/Get", code="INTERNAL"}', values: '0+6x60'}
      - {series: 'quiesce_request_duration_seconds_bucket{method="Records/Get", le="0.25"}', values: '0+600x60'}
      - {series: 'quiesce_request_duration_seconds_bucket{method="Records/Get", le="10"}', values: '0+600x60'}
      - {series: 'quiesce_request_duration_seconds_bucket{method="Records/Get", le="+Inf"}', values: '0+600x60'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 4m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 30m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 9h, exp_samples: []}

  - name: all daemons stop after ten minutes
    interval: 1m
    input_series:
      - {series: 'quiesce_coordinator_leads{instance="c1"}', values: '1x10 stale'}
      - {series: 'quiesce_raft_leads{instance="n1"}', values: '1x10 stale'}
    alert_rule_test:
      - {alertname: QuiesceCoordinatorGone, eval_time: 10m, exp_alerts: []}
      - {alertname: QuiesceNoLeader, eval_time: 10m, exp_alerts: []}
      - alertname: QuiesceCoordinatorGone
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "No coordinator is at work: there are no backups"
              runbook_url: docs/guide/production.md#quiescecoordinatorgone
      - alertname: QuiesceNoLeader
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "No node leads: the cluster accepts no writes"
              runbook_url: docs/guide/production.md#quiescenoleader

  - name: everything that can be wrong while the daemons run
    interval: 1m
    input_series:
      - {series: 'quiesce_coordinator_leads{instance="c1"}', values: '0x600'}
      - {series: 'quiesce_raft_leads{instance="n1"}', values: '0x600'}
      - {series: 'quiesce_raft_member_answers{instance="n1", node="2"}', values: '0x600'}
      - {series: 'quiesce_policy_overdue_seconds{instance="c1", policy="nightly"}', values: '0+60x600'}
      - {series: 'quiesce_policy_drill_overdue_seconds{instance="c1", policy="nightly"}', values: '86400+60x600'}
      - {series: 'quiesce_policy_drill_failures{instance="c1", policy="nightly"}', values: '1x600'}
      - {series: 'quiesce_policy_alarm{instance="c1", policy="nightly"}', values: '1x600'}
      - {series: 'quiesce_policy_paused{instance="c1", policy="weekly"}', values: '1x2000'}
      - {series: 'quiesce_policy_copy_behind{instance="c1", policy="nightly", repository="offsite"}', values: '1x2000'}
      - {series: 'quiesce_snapshots_missing{instance="c1", repository="default"}', values: '2x600'}
      - {series: 'quiesce_node_diverged{instance="c1", node="2"}', values: '1x600'}
      - {series: 'quiesce_disk_free_bytes{instance="n1"}', values: '1.5e9x600'}
      - {series: 'quiesce_disk_reserve_bytes{instance="n1"}', values: '1e9x600'}
      - {series: 'quiesce_node_drained{instance="n2"}', values: '1x600'}
      - {series: 'quiesce_repository_free_bytes{instance="c1", repository="default"}', values: '5e8x600'}
      - {series: 'quiesce_repository_size_bytes{instance="c1", repository="default"}', values: '9e9x600'}
      - {series: 'quiesce_requests_total{instance="n1", method="Records/Get", code="OK"}', values: '0+600x600'}
      - {series: 'quiesce_requests_total{instance="n1", method="Records/Get", code="INTERNAL"}', values: '0+12x600'}
      - {series: 'quiesce_request_duration_seconds_bucket{method="Records/Get", le="0.25"}', values: '0+500x600'}
      - {series: 'quiesce_request_duration_seconds_bucket{method="Records/Get", le="10"}', values: '0+600x600'}
      - {series: 'quiesce_request_duration_seconds_bucket{method="Records/Get", le="+Inf"}', values: '0+600x600'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 7h
        exp_samples:
          - {labels: '{alertname="QuiesceCoordinatorGone"}', value: 1}
          - {labels: '{alertname="QuiesceNoLeader"}', value: 1}
          - {labels: '{alertname="QuiesceNodeDown"}', value: 1}
          - {labels: '{alertname="QuiesceBackupMissing"}', value: 1}
          - {labels: '{alertname="QuiesceBackupFailed"}', value: 1}
          - {labels: '{alertname="QuiesceDrillFailed"}', value: 1}
          - {labels: '{alertname="QuiesceDrillMissing"}', value: 1}
          - {labels: '{alertname="QuiesceSnapshotMissing"}', value: 1}
          - {labels: '{alertname="QuiesceReplicaDiverged"}', value: 1}
          - {labels: '{alertname="QuiesceRequestsFail"}', value: 1}
          - {labels: '{alertname="QuiesceRequestsSlow"}', value: 1}
          - {labels: '{alertname="QuiesceRepositoryNearlyFull"}', value: 1}
          - {labels: '{alertname="QuiesceDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="QuiesceReplicaDrainedLong"}', value: 1}
      - {expr: 'ALERTS{alertname="QuiescePolicyPaused", alertstate="firing"}', eval_time: 23h, exp_samples: []}
      - {expr: 'ALERTS{alertname="QuiesceCopyMissing", alertstate="firing"}', eval_time: 11h, exp_samples: []}
      - expr: 'count by (repository) (ALERTS{alertname="QuiesceCopyMissing", alertstate="firing"})'
        eval_time: 13h
        exp_samples: [{labels: '{repository="offsite"}', value: 1}]
      - expr: 'count by (policy) (ALERTS{alertname="QuiescePolicyPaused", alertstate="firing"})'
        eval_time: 25h
        exp_samples: [{labels: '{policy="weekly"}', value: 1}]
