# For 100 minutes, all is well. Then each alert has 100 minutes in which it alone must fire.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'flotilla_raft_is_leader{namespace="flotilla", job="flotilla", pod="flotilla-0"}', values: 1x99 0x99 1x499}
      - {series: 'flotilla_raft_is_leader{namespace="flotilla", job="flotilla", pod="flotilla-1"}', values: 0x699}
      - {series: 'flotilla_raft_has_quorum{namespace="flotilla", job="flotilla", pod="flotilla-0"}', values: 1x699}
      - {series: 'flotilla_raft_has_quorum{namespace="flotilla", job="flotilla", pod="flotilla-1"}', values: 1x699}
      - {series: 'flotilla_raft_has_quorum{namespace="flotilla", job="flotilla", pod="flotilla-2"}', values: 1x199 _x100 1x399}
      - {series: 'flotilla_raft_members{namespace="flotilla", job="flotilla", pod="flotilla-0"}', values: 3x699}
      - {series: 'flotilla_raft_voters{namespace="flotilla", job="flotilla", pod="flotilla-0"}', values: 3x699}
      - {series: 'flotilla_disk_min_free_bytes{namespace="flotilla", job="flotilla", pod="flotilla-0"}', values: 536870912x699}
      - {series: 'flotilla_disk_free_bytes{namespace="flotilla", job="flotilla", pod="flotilla-0"}', values: 9000000000x299 1000000000x99 9000000000x299}
      - {series: 'flotilla_tls_certificate_ends_timestamp_seconds{namespace="flotilla", job="flotilla", pod="flotilla-0"}', values: 9000000x699}
      - {series: 'flotilla_admission_certificate_ends_timestamp_seconds{namespace="flotilla", job="flotilla", pod="flotilla-0"}', values: 9000000x399 600000x99 9000000x199}
      - {series: 'flotilla_blobs_missing{namespace="flotilla", job="flotilla", pod="flotilla-0"}', values: 0x499 7x99 0x99}
      - {series: 'flotilla_admission_requests_total{namespace="flotilla", job="flotilla", pod="flotilla-0", decision="failed"}', values: 5x599 5+1x99}
      # Another release.
      - {series: 'flotilla_blobs_missing{namespace="other", job="flotilla", pod="flotilla-0"}', values: 7x699}
    promql_expr_test:
      - {eval_time: 99m, expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: []}
      - {eval_time: 199m, expr: *firing, exp_samples: [{labels: '{alertname="FlotillaNoLeader"}', value: 1}]}
      - {eval_time: 299m, expr: *firing, exp_samples: [{labels: '{alertname="FlotillaNoFailureTolerated"}', value: 1}]}
      - {eval_time: 399m, expr: *firing, exp_samples: [{labels: '{alertname="FlotillaDiskNearlyFull"}', value: 1}]}
      - {eval_time: 499m, expr: *firing, exp_samples: [{labels: '{alertname="FlotillaCertificateExpires"}', value: 1}]}
      - {eval_time: 599m, expr: *firing, exp_samples: [{labels: '{alertname="FlotillaBlobsMissing"}', value: 1}]}
      - {eval_time: 699m, expr: *firing, exp_samples: [{labels: '{alertname="FlotillaAdmissionFailing"}', value: 1}]}
  # Two nodes report a third. One alert names it, and the cause.
  - interval: 1m
    input_series:
      - {series: 'flotilla_node_sick{namespace="flotilla", job="flotilla", pod="flotilla-0", member="flotilla-0", cause="none"}', values: 0x9}
      - {series: 'flotilla_node_sick{namespace="flotilla", job="flotilla", pod="flotilla-0", member="flotilla-2", cause="cut_off"}', values: 1x9}
      - {series: 'flotilla_node_sick{namespace="flotilla", job="flotilla", pod="flotilla-1", member="flotilla-2", cause="cut_off"}', values: 1x9}
    promql_expr_test:
      - eval_time: 3m
        expr: 'count by (member, cause) (ALERTS{alertname="FlotillaNodeSick", alertstate="firing"})'
        exp_samples: [{labels: '{member="flotilla-2", cause="cut_off"}', value: 1}]
  # Only a finding that is new raises the alert.
  - interval: 1m
    input_series:
      - {series: 'flotilla_running_scanned_images{namespace="flotilla", job="flotilla", result="critical"}', values: 4x19}
      - {series: 'flotilla_running_scanned_images{namespace="flotilla", job="flotilla", result="new_critical"}', values: 0x9 1x9}
    promql_expr_test:
      - {eval_time: 9m, expr: &new_finding 'count(ALERTS{alertname="FlotillaNewCriticalFinding", alertstate="firing"})', exp_samples: []}
      - {eval_time: 19m, expr: *new_finding, exp_samples: [{labels: '{}', value: 1}]}
  # Seven problems last for 20 minutes. An upgrade may wait for longer.
  - interval: 1m
    input_series:
      - {series: 'flotilla_problems{namespace="flotilla", job="flotilla", name="audit_failing"}', values: 0x9 1x20 0x9}
      - {series: 'flotilla_problems{namespace="flotilla", job="flotilla", name="pods_unchecked"}', values: 0x9 1x20 0x9}
      - {series: 'flotilla_problems{namespace="flotilla", job="flotilla", name="copies_unchecked"}', values: 0x9 1x20 0x9}
      - {series: 'flotilla_problems{namespace="flotilla", job="flotilla", name="shared_disk_low"}', values: 0x9 1x20 0x9}
      - {series: 'flotilla_problems{namespace="flotilla", job="flotilla", name="nodes_not_spread"}', values: 0x9 1x20 0x9}
      - {series: 'flotilla_problems{namespace="flotilla", job="flotilla", name="task_failing"}', values: 0x9 1x20 0x9}
      - {series: 'flotilla_problems{namespace="flotilla", job="flotilla", name="upgrade_waiting"}', values: 0x9 1x20 0x9}
    promql_expr_test:
      - {eval_time: 9m, expr: &problems 'count by (alertstate) (ALERTS{name!=""})', exp_samples: []}
      - {eval_time: 29m, expr: *problems, exp_samples: [{labels: '{alertstate="firing"}', value: 6}, {labels: '{alertstate="pending"}', value: 1}]}
      - {eval_time: 39m, expr: *problems, exp_samples: []}
