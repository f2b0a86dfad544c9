# Unit tests of the alerts, for `promtool test rules`.
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - interval: 30s
    input_series:
      - series: 'pollux_raft_has_leader{instance="n1"}'
        values: '1 1 1 0x10'
      - series: 'pollux_raft_has_leader{instance="n2"}'
        values: '1 1 1 0x10'
      - series: 'pollux_vms_at_risk{instance="n1"}'
        values: '0x4 1x20'
      - series: 'pollux_fault_on_purpose{instance="n1",node="n2"}'
        values: '0x4 1x4 0x20'
      - series: 'pollux_pool_free_bytes{instance="n1",pool="fast"}'
        values: '50x20'
      - series: 'pollux_pool_size_bytes{instance="n1",pool="fast"}'
        values: '100x20'
    alert_rule_test:
      - eval_time: 1m
        alertname: PolluxNoMajority
        exp_alerts: []
      - eval_time: 3m
        alertname: PolluxNoMajority
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: The cluster has no quorum
              todo: "No changes are possible; existing workloads continue. On any node: pollux cluster status"
      - eval_time: 3m
        alertname: PolluxFaultOnPurpose
        exp_alerts:
          - exp_labels: { severity: info, node: n2 }
            exp_annotations:
              summary: n2 has an injected fault, which may cause other alerts
              todo: pollux chaos list shows who allowed it and until when; pollux chaos abort ends it
      - eval_time: 6m
        alertname: PolluxFaultOnPurpose
        exp_alerts: []
      - eval_time: 4m
        alertname: PolluxVmAtRisk
        exp_alerts: []
      - eval_time: 9m
        alertname: PolluxVmAtRisk
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: 1 protected VMs would not survive the loss of their host now
              todo: pollux cluster status shows why
      - eval_time: 9m
        alertname: PolluxPoolNearlyFull
        exp_alerts: []
  # The clock of a test begins with 1970: a failover of 90 days ago was before that.
  - interval: 1m
    input_series:
      - series: 'pollux_vms_protected{instance="n1",kind="lockstep"}'
        values: '2x90'
      - series: 'pollux_vms_protected{instance="n1",kind="restart"}'
        values: '1x90'
      - series: 'pollux_failover_proven_timestamp_seconds{instance="n1",kind="lockstep"}'
        values: '-7776000x90'
      - series: 'pollux_failover_proven_timestamp_seconds{instance="n1",kind="restart"}'
        values: '-7776000x90'
      - series: 'pollux_failover_proven_timestamp_seconds{instance="n2",kind="restart"}'
        values: '-86400x90'
    alert_rule_test:
      - eval_time: 30m
        alertname: PolluxFailoverNotProven
        exp_alerts: []
      - eval_time: 80m
        alertname: PolluxFailoverNotProven
        exp_alerts:
          - exp_labels: { severity: warning, kind: lockstep }
            exp_annotations:
              summary: No VM has survived the loss of its host by lockstep within 90 days, and some rely on that
              todo: 'Test a host failure: docs/vms.md, "Proof that it works"'
  - interval: 1m
    input_series:
      - series: 'pollux_vms_protected{instance="n1",kind="lockstep"}'
        values: '0x90'
      - series: 'pollux_failover_proven_timestamp_seconds{instance="n1",kind="lockstep"}'
        values: '-9000000x90'
    alert_rule_test:
      - eval_time: 80m
        alertname: PolluxFailoverNotProven
        exp_alerts: []
