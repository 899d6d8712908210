# promtool test rules rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster, with an election
    interval: 1m
    input_series:
      - {series: 'quiesce_coordinator_leads{instance="c1"}', values: '1x60'}
      - {series: 'quiesce_coordinator_leads{instance="c2"}', values: '0x60'}
      - {series: 'quiesce_raft_leads{instance="n1"}', values: '1x60'}
      - {series: 'quiesce_condition{instance="c1", kind="no-leader", severity="error"}', values: '_x3 1 stale'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 4m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 30m, exp_samples: []}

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
              summary: "No active coordinator: backups and standby replication have stopped"
              runbook_url: docs/reference/conditions.md#no-coordinator
      - alertname: QuiesceNoLeader
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "The cluster has no leader and cannot accept writes"
              runbook_url: docs/runbooks/majority-lost.md

  - name: two coordinators report an error, and one reports a warning
    interval: 1m
    input_series:
      - {series: 'quiesce_condition{instance="c1", kind="no-policy", severity="error"}', values: '1x30 stale'}
      - {series: 'quiesce_condition{instance="c2", kind="no-policy", severity="error"}', values: '1x30 stale'}
      - {series: 'quiesce_condition{instance="c2", kind="disk-low", subject="2", severity="warning"}', values: '1x30'}
    alert_rule_test:
      - alertname: QuiesceError
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: page, kind: no-policy}
            exp_annotations:
              summary: "no-policy: run quiesce status for details"
              runbook_url: docs/reference/conditions.md#no-policy
      - {alertname: QuiesceError, eval_time: 32m, exp_alerts: []}
      - alertname: QuiesceWarning
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: ticket, kind: disk-low, subject: "2"}
            exp_annotations:
              summary: "disk-low (2): run quiesce status for details"
              runbook_url: docs/reference/conditions.md#disk-low

  - name: the standby stops after ten minutes, while its primary keeps running
    interval: 1m
    input_series:
      - {series: 'quiesce_coordinator_leads{cluster="shop", instance="c1"}', values: '1x30'}
      - {series: 'quiesce_raft_leads{cluster="shop", instance="n1"}', values: '1x30'}
      - {series: 'quiesce_coordinator_leads{cluster="standby", instance="c2"}', values: '1x10 stale'}
      - {series: 'quiesce_raft_leads{cluster="standby", instance="n2"}', values: '1x10 stale'}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 10m, exp_samples: []}
      - expr: 'count by (alertname, cluster) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="QuiesceCoordinatorGone", cluster="standby"}', value: 1}
          - {labels: '{alertname="QuiesceNoLeader", cluster="standby"}', value: 1}
