# Every controller reports cluster metrics from its own replica. The `drigs:leader:` series use only the leader's values,
# because a partitioned follower reports stale ones. README.md explains the `alias` label.
groups:
  - name: drigs
    rules:
      - record: drigs:leader:queued_jobs
        expr: max(drigs_queued_jobs and on (instance) drigs_raft_is_leader == 1)
      - record: drigs:leader:running_jobs
        expr: max(drigs_running_jobs and on (instance) drigs_raft_is_leader == 1)
      - record: drigs:leader:recovering_jobs
        expr: max(drigs_recovering_jobs and on (instance) drigs_raft_is_leader == 1)
      - record: drigs:leader:active_workers
        expr: max(drigs_active_workers and on (instance) drigs_raft_is_leader == 1)

  - name: drigs-controllers
    rules:
      - alert: DrigsNoLeader
        expr: sum(drigs_raft_is_leader) == 0 or absent(drigs_raft_is_leader)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader
          description: Running jobs continue, but no job is accepted or started. Run `drigs cluster status` to find unreachable controllers.
      - alert: DrigsControllerDown
        expr: up{job="drigs"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Controller {{ $labels.instance }} is down
          description: The cluster keeps working while a majority of controllers is up. Check this controller's log for the cause.
      - alert: DrigsProblem
        expr: max by (kind) (drigs_problems and on (instance) drigs_raft_is_leader == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The cluster has a problem of the kind {{ $labels.kind }}
          description: Run `drigs status` for its cause and remedy.
      - alert: DrigsControllerStandsStill
        expr: changes(drigs_raft_applied_index[5m]) == 0 and on () max(changes(drigs_raft_applied_index[5m])) > 0
        for: 5m
        labels: {severity: warning, alias: DrigsControllerStalled}
        annotations:
          summary: Controller {{ $labels.instance }} has stopped applying the Raft log
          description: Other controllers are making progress. Check this controller's log and network connection.
      - alert: DrigsLeadersChange
        expr: max(increase(drigs_raft_leader_changes_total[30m])) > 5
        labels: {severity: warning, alias: DrigsFrequentLeaderChanges}
        annotations:
          summary: The leader changed {{ $value | humanize }} times in 30 minutes
          description: Check the controllers for network or disk latency spikes. Raise `--election-max` to tolerate longer pauses.
      - alert: DrigsDecidesSlowly
        expr: histogram_quantile(0.99, sum by (le) (rate(drigs_scheduling_latency_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning, alias: DrigsHighSchedulingLatency}
        annotations:
          summary: The 99th percentile of scheduling latency is {{ $value | humanizeDuration }}

  - name: drigs-work
    rules:
      - alert: DrigsNoWorkers
        expr: drigs:leader:active_workers == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No worker is ready
          description: "Run `drigs workers` to see the state of each worker."
      - alert: DrigsWorkerOutOfTouch
        expr: drigs:leader:recovering_jobs > 0
        for: 10m
        labels: {severity: warning, alias: DrigsWorkerUnreachable}
        annotations:
          summary: "{{ $value }} tasks are on unreachable workers"
          description: The tasks are requeued once they have certainly stopped. If a machine is permanently down, `drigs worker delete NAME` requeues them now.
      - alert: DrigsQueueStandsStill
        expr: drigs:leader:queued_jobs > 0 and drigs:leader:running_jobs == 0
        for: 15m
        labels: {severity: warning, alias: DrigsQueueStalled}
        annotations:
          summary: "{{ $value }} tasks are queued and none is running"
          description: "Run `drigs explain ID` to see why a job is waiting."
      - alert: DrigsMostTasksFail
        expr: max(increase(drigs_failed_jobs_total[1h])) > 10 and max(increase(drigs_failed_jobs_total[1h])) > max(increase(drigs_completed_jobs_total[1h]))
        labels: {severity: warning, alias: DrigsHighTaskFailureRate}
        annotations:
          summary: "{{ $value | humanize }} tasks failed in the last hour, more than completed"

  - name: drigs-gpus
    rules:
      - alert: DrigsGpuIdle
        expr: max by (worker_id, device_id) (drigs_gpu_utilization_percent) == 0 and max by (worker_id, device_id) (drigs_gpu_memory_used_bytes) > 0
        for: 2h
        labels: {severity: info}
        annotations:
          summary: GPU {{ $labels.device_id }} on {{ $labels.worker_id }} has been allocated but idle for two hours
      - alert: DrigsGpuHot
        expr: max by (worker_id, device_id) (drigs_gpu_temperature_celsius) > 90
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "GPU {{ $labels.device_id }} on {{ $labels.worker_id }} is at {{ $value }} °C"
      - alert: DrigsGpuUsedByStrangers
        expr: max by (worker_id, device_id) (drigs_gpu_memory_foreign_bytes) > 1e9
        for: 30m
        labels: {severity: info, alias: DrigsGpuForeignProcesses}
        annotations:
          summary: Processes that DRIGS did not start use {{ $value | humanize1024 }}B of GPU {{ $labels.device_id }} on {{ $labels.worker_id }}

  - name: drigs-storage
    rules:
      - alert: DrigsStorageChunksMissing
        expr: drigs_storage_missing_chunks > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Controller {{ $labels.instance }} cannot restore some job data; see drigs storage status
