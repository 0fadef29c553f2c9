# promtool test rules drigs.test.yml
rule_files: [drigs.rules.yml]
evaluation_interval: 1m

tests:
  - name: a cluster without a leader
    interval: 1m
    input_series:
      - {series: 'drigs_raft_is_leader{instance="ctl1"}', values: "1x5 0x20"}
      - {series: 'drigs_raft_is_leader{instance="ctl2"}', values: "0x25"}
    alert_rule_test:
      - {eval_time: 5m, alertname: DrigsNoLeader}
      - eval_time: 10m
        alertname: DrigsNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The cluster has no leader
              description: Running jobs continue, but no job is accepted or started. Run `drigs cluster status` to find unreachable controllers.

  - name: only the leader's values count
    interval: 1m
    input_series:
      - {series: 'drigs_raft_is_leader{instance="ctl1"}', values: "1x10"}
      - {series: 'drigs_raft_is_leader{instance="ctl2"}', values: "0x10"}
      - {series: 'drigs_active_workers{instance="ctl1"}', values: "0x10"}
      - {series: 'drigs_active_workers{instance="ctl2"}', values: "4x10"}
    promql_expr_test:
      - {expr: "drigs:leader:active_workers", eval_time: 5m, exp_samples: [{labels: "drigs:leader:active_workers", value: 0}]}
    alert_rule_test:
      - eval_time: 8m
        alertname: DrigsNoWorkers
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: No worker is ready, description: "Run `drigs workers` to see the state of each worker."}

  - name: one controller stalls while the others make progress
    interval: 1m
    input_series:
      - {series: 'drigs_raft_applied_index{instance="ctl1"}', values: "0+9x30"}
      - {series: 'drigs_raft_applied_index{instance="ctl2"}', values: "0+9x5 45x25"}
    alert_rule_test:
      - {eval_time: 9m, alertname: DrigsControllerStandsStill}
      - eval_time: 20m
        alertname: DrigsControllerStandsStill
        exp_alerts:
          - exp_labels: {severity: warning, instance: ctl2, alias: DrigsControllerStalled}
            exp_annotations:
              summary: Controller ctl2 has stopped applying the Raft log
              description: Other controllers are making progress. Check this controller's log and network connection.

  - name: an allocated GPU stays idle across a leader change
    interval: 1m
    input_series:
      - {series: 'drigs_gpu_utilization_percent{instance="ctl1", worker_id="w1", device_id="gpu-0"}', values: "0x80 _x80"}
      - {series: 'drigs_gpu_utilization_percent{instance="ctl2", worker_id="w1", device_id="gpu-0"}', values: "_x80 0x80"}
      - {series: 'drigs_gpu_memory_used_bytes{instance="ctl2", worker_id="w1", device_id="gpu-0"}', values: "80e9x160"}
      - {series: 'drigs_gpu_utilization_percent{instance="ctl1", worker_id="w1", device_id="gpu-1"}', values: "0x160"}
      - {series: 'drigs_gpu_memory_used_bytes{instance="ctl1", worker_id="w1", device_id="gpu-1"}', values: "0x160"}
    alert_rule_test:
      - eval_time: 150m
        alertname: DrigsGpuIdle
        exp_alerts:
          - exp_labels: {severity: info, worker_id: w1, device_id: gpu-0}
            exp_annotations: {summary: GPU gpu-0 on w1 has been allocated but idle for two hours}

  - name: an alert with an alias fires once and carries both names
    interval: 1m
    input_series:
      - {series: 'drigs_gpu_memory_foreign_bytes{instance="ctl1", worker_id="w1", device_id="gpu-0"}', values: "2e9x40"}
      - {series: 'drigs_raft_is_leader{instance="ctl1"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname, alias) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="DrigsGpuUsedByStrangers", alias="DrigsGpuForeignProcesses"}', value: 1}]

  - name: chunks that repair cannot restore
    interval: 1m
    input_series:
      - {series: 'drigs_storage_missing_chunks{instance="ctl1"}', values: "2x40"}
      - {series: 'drigs_storage_missing_chunks{instance="ctl2"}', values: "2x10 0x30"}
    alert_rule_test:
      - eval_time: 35m
        alertname: DrigsStorageChunksMissing
        exp_alerts:
          - exp_labels: {severity: warning, instance: ctl1}
            exp_annotations: {summary: Controller ctl1 cannot restore some job data; see drigs storage status}

  - name: only the leader's problems count
    interval: 1m
    input_series:
      - {series: 'drigs_raft_is_leader{instance="ctl1"}', values: "1x10"}
      - {series: 'drigs_raft_is_leader{instance="ctl2"}', values: "0x10"}
      - {series: 'drigs_problems{instance="ctl1", kind="backup"}', values: "1x10"}
      - {series: 'drigs_problems{instance="ctl1", kind="offline"}', values: "0x10"}
      - {series: 'drigs_problems{instance="ctl2", kind="offline"}', values: "2x10"}
    alert_rule_test:
      - eval_time: 8m
        alertname: DrigsProblem
        exp_alerts:
          - exp_labels: {severity: warning, kind: backup}
            exp_annotations: {summary: The cluster has a problem of the kind backup, description: "Run `drigs status` for its cause and remedy."}
