# Recording rules shared by dashboards and alerts.
# Several managers report the same cluster, so max() over managers avoids double counting.
groups:
  - name: orch-services
    rules:
      - record: orch:service_replicas_missing
        expr: >-
          max by (stack, service) (orch_service_replicas_desired)
          - max by (stack, service) (orch_service_replicas_running)
      - record: orch:service_task_failures:rate10m
        # A range outlives its series. The "and" drops removed services at once.
        expr: >-
          max by (stack, service) (sum by (instance, stack, service) (increase(orch_service_task_failures_total[10m])))
          and on (stack, service)
          (orch_service_task_failures_total or orch_service_replicas_desired or orch_job_completions_desired)
      - record: orch:service_cpu_cores:rate2m
        expr: >-
          sum by (container_label_com_docker_stack_namespace, container_label_com_docker_swarm_service_name)
          (rate(container_cpu_usage_seconds_total[2m]))
      - record: orch:service_memory_working_set_bytes
        expr: >-
          sum by (container_label_com_docker_stack_namespace, container_label_com_docker_swarm_service_name)
          (container_memory_working_set_bytes)
  - name: orch-manager
    rules:
      - record: orch:raft_commit_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(orch_raft_commit_duration_seconds_bucket[5m])))
      - record: orch:schedule_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(orch_schedule_duration_seconds_bucket[5m])))
