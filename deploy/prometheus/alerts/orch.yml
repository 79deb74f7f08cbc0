# Severity "page" needs immediate attention. Severity "ticket" needs attention within a day.
groups:
  - name: orch-cluster
    rules:
      - alert: OrchManagerNotScraped
        expr: up{job="orch-manager"} == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "No metrics from the manager at {{ $labels.instance }}"
          action: "Check orch cluster info and the orchd log on that host. Containers keep running without it."
      - alert: OrchNoLeader
        expr: max(orch_raft_has_leader) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The managers have no leader, so deploys and rescheduling are blocked"
          action: "Check which managers are running: orch --stale node ls. A majority of them must be up."
      - alert: OrchObjectFaulted
        expr: max by (kind, name) (orch_object_faulted) == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "The leader cannot process {{ $labels.kind }} {{ $labels.name }}"
          action: "orch cluster info shows the error. Update or remove the object, and report the traceback in the leader's log."
      - alert: OrchNodeDown
        expr: max by (node) (orch_node_state{state="down"}) == 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Node {{ $labels.node }} is down"
          action: "Its tasks are rescheduled if other nodes have capacity. Check the host, then run orch node inspect {{ $labels.node }}"
      - alert: OrchNodeUnhealthy
        expr: max by (node) (orch_node_state{state="unhealthy"}) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Node {{ $labels.node }} cannot start tasks"
          action: "Read the PROBLEMS column of orch node ls."
      - alert: OrchCommitSlow
        expr: orch:raft_commit_seconds:p99_5m > 0.5
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The p99 write latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          action: "Move the manager's state directory to a faster disk, or reduce other I/O on it."
  - name: orch-services
    rules:
      - alert: OrchServiceBelowDesired
        expr: orch:service_replicas_missing > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Service {{ $labels.service }} is missing {{ $value }} replicas"
          action: "Find the cause with orch service ps {{ $labels.service }}"
      - alert: OrchJobFailed
        expr: max by (stack, service) (orch_job_slots{state="failed"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Job {{ $labels.service }} has failed permanently"
          action: "Read orch logs {{ $labels.service }}, then run it again: orch service restart {{ $labels.service }}"
      - alert: OrchServiceCrashLoop
        expr: orch:service_task_failures:rate10m > 5
        labels: {severity: page}
        annotations:
          summary: 'Tasks of {{ $labels.service }} failed {{ $value | printf "%.0f" }} times in ten minutes'
          action: "Check orch service logs --tail 50 {{ $labels.service }}"
      - alert: OrchTaskPending
        expr: max(orch_task_pending_seconds_max) > 300
        labels: {severity: ticket}
        annotations:
          summary: "A task has been waiting for a node for {{ $value | humanizeDuration }}"
          action: "Read the ERROR column of orch ps --filter desired-state=running"
  - name: orch-node
    rules:
      - alert: OrchNodeNotScraped
        expr: up{job="orch-node"} == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "No metrics from the node at {{ $labels.instance }}"
          action: "Check that orchd is running on that host; its containers do not depend on it."
      - alert: OrchAgentWithoutSession
        expr: orch_agent_session_connected == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The node at {{ $labels.instance }} has no session with a manager"
          action: "It keeps its containers running but gets no new ones. Check the managers and the network path to them."
      - alert: OrchCertificateNotRenewed
        expr: orch_certificate_expiry_timestamp_seconds - time() < 10 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The certificate of the node at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "Check the orchd log for renewal errors. If the certificate expires, the node must rejoin."
      - alert: OrchContainerOutOfMemory
        # The alert outlives the container, but not its service.
        expr: >-
          increase(container_oom_events_total[10m]) > 0
          and on (container_label_com_docker_swarm_service_name) (
            container_oom_events_total
            or label_replace(orch_service_replicas_desired or orch_job_completions_desired,
                             "container_label_com_docker_swarm_service_name", "$1", "service", "(.+)"))
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.name }} ran out of memory"
          action: "Raise deploy.resources.limits.memory of its service, or find the leak."
      - alert: OrchContainerThrottled
        expr: >-
          rate(container_cpu_cfs_throttled_periods_total[5m])
          / rate(container_cpu_cfs_periods_total[5m]) > 0.25
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.name }} is throttled by its CPU limit in {{ $value | humanizePercentage }} of periods"
          action: "Raise deploy.resources.limits.cpus of its service."
      - alert: OrchKernelDriftRepeats
        expr: sum by (instance, kind) (increase(orch_agent_reconcile_drift_total[30m])) > 10
        labels: {severity: ticket}
        annotations:
          summary: "orch keeps repairing {{ $labels.kind }} on {{ $labels.instance }}"
          action: "Find the program that changes orch's interfaces, routes or rules, and configure it to ignore them."
