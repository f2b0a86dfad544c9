# Prometheus alerts for a Pollux cluster:
#
#   rule_files: [/usr/share/doc/pollux/monitoring/alerts.yaml]
#
# The `todo` annotation gives the next step. docs/metrics.md describes the metrics.
groups:
  - name: pollux
    rules:
      - alert: PolluxNoMajority
        expr: max(pollux_raft_has_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The cluster has no quorum
          todo: "No changes are possible; existing workloads continue. On any node: pollux cluster status"
      - alert: PolluxNodeSilent
        expr: up{job="pollux"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The daemon of {{ $labels.instance }} is not responding"
          todo: "pollux cluster status lists its VMs and how to recover them"
      - alert: PolluxLogNotWritable
        expr: pollux_raft_log_writable == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write its log"
          todo: "Free up space on the file system of its state directory, or repair its disk: it rejoins automatically"
      - alert: PolluxLogNearlyFull
        expr: pollux_raft_log_free_bytes < 1e9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is low on space for its log"
          todo: "Free up space on the file system of its state directory"
      - alert: PolluxElectionsWithoutNeed
        expr: increase(pollux_raft_leader_changes_total[1h]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen several leaders within an hour"
          todo: "Check the load on the voters' disks and the network between them"
      - alert: PolluxVmDoesNotStart
        expr: max(pollux_vms_failing) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} VMs should be running but fail to start"
          todo: "pollux vm list, then pollux vm why VM"
      - alert: PolluxVmWaitsForItsTarget
        expr: max(pollux_vms{phase="arriving"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: A VM has switched over, and its target has not confirmed that it runs
          todo: "pollux cluster status"
      - alert: PolluxVmAtRisk
        expr: max(pollux_vms_at_risk) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} protected VMs would not survive the loss of their host now"
          todo: "pollux cluster status shows why"
      - alert: PolluxFailoverNotProven
        expr: >-
          time() - max by (kind) (pollux_failover_proven_timestamp_seconds) > 90 * 86400
          and max by (kind) (pollux_vms_protected) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "No VM has survived the loss of its host by {{ $labels.kind }} within 90 days, and some rely on that"
          todo: "Test a host failure: docs/vms.md, \"Proof that it works\""
      - alert: PolluxFaultOnPurpose
        expr: max by (node) (pollux_fault_on_purpose) > 0
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.node }} has an injected fault, which may cause other alerts"
          todo: "pollux chaos list shows who allowed it and until when; pollux chaos abort ends it"
      - alert: PolluxVolumeFailed
        expr: max(pollux_volumes{health="failed"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} volumes have no usable replica"
          todo: "pollux volume list, then pollux volume show VOLUME"
      - alert: PolluxVolumeDegraded
        expr: max(pollux_volumes{health="degraded"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} volumes have fewer replicas in sync than they should"
          todo: "pollux cluster status"
      - alert: PolluxVolumeDiffers
        expr: pollux_volume_differing_bytes > 0
        labels: { severity: critical }
        annotations:
          summary: "Replicas of volume {{ $labels.volume }} differ: a disk returned wrong data"
          todo: "pollux cluster status names the volume, and the command that repairs it"
      - alert: PolluxPoolNearlyFull
        expr: pollux_pool_free_bytes / pollux_pool_size_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Pool {{ $labels.pool }} of {{ $labels.instance }} is nearly full"
          todo: "Guests that write to it are paused when it is full: pollux volume move VOLUME --to NODE:POOL"
      - alert: PolluxPoolNotUsable
        expr: pollux_pool_ready == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Pool {{ $labels.pool }} of {{ $labels.instance }} cannot be used"
          todo: "pollux pool list shows why; perhaps it is not mounted"
      - alert: PolluxBackupFailed
        expr: max by (backup_job) (pollux_backup_job_failed_tasks) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} backups or restore tests of job {{ $labels.backup_job }} have failed"
          todo: "pollux backup tasks"
      - alert: PolluxBackupOverdue
        expr: max by (backup_job) (pollux_backup_job_overdue_tasks) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} backups of job {{ $labels.backup_job }} are overdue"
          todo: "pollux backup tasks"
      - alert: PolluxStaleFramesStopped
        expr: increase(pollux_gate_frames_total{outcome="refused_stale"}[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} blocked network frames of a VM that another node has taken over"
          todo: "That instance of the VM should not be running: check the host"
      - alert: PolluxPanicked
        expr: increase(pollux_panics_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A {{ $labels.work }} on {{ $labels.instance }} failed because of a bug"
          todo: "Report it with the output of journalctl -u pollux -g panic"
      - alert: PolluxStranger
        expr: increase(pollux_link_refusals_total{why="wrong_cluster"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects connections of a node of another cluster, or of an unknown client"
          todo: "pollux node show NODE has the counts; its log has the address"
