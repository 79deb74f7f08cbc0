# Alerts. "page": somebody should look now; "ticket": somebody should look today.
groups:
  - name: orch-cluster
    rules:
      - alert: OrchManagerNotScraped
        expr: up{job="orch-manager"} == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "No metrics from the manager at {{ $labels.instance }}"
          action: "On that host: orch cluster info, and the log of orchd. Containers go on running without it."
      - alert: OrchNoLeader
        expr: max(orch_raft_has_leader) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The managers have no leader: nothing can be deployed or healed"
          action: "Check which managers run: orch node ls. A majority of them must be up."
      - alert: OrchNodeDown
        expr: max by (node) (orch_node_state{state="down"}) == 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Node {{ $labels.node }} is down"
          action: "Its tasks are replaced elsewhere where they fit. Check the host, then: orch node inspect {{ $labels.node }}"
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
          summary: "One write in a hundred takes {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          action: "The disk below the manager's state folder is slow or busy: give it a faster one, or fewer neighbours."
  - name: orch-services
    rules:
      - alert: OrchServiceBelowDesired
        expr: orch:service_replicas_missing > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Service {{ $labels.service }} misses {{ $value }} replicas"
          action: "Why: orch service ps {{ $labels.service }}"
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
          summary: "Tasks of {{ $labels.service }} failed {{ $value | humanize }} times in ten minutes"
          action: "Look at: orch service logs --tail 50 {{ $labels.service }}"
      - alert: OrchTaskPending
        expr: max(orch_task_pending_seconds_max) > 300
        labels: {severity: ticket}
        annotations:
          summary: "A task has been waiting for a node for {{ $value | humanizeDuration }}"
          action: "The reason stands in the ERROR column of: orch ps --filter desired-state=running"
  - name: orch-node
    rules:
      - alert: OrchNodeNotScraped
        expr: up{job="orch-node"} == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "No metrics from the node at {{ $labels.instance }}"
          action: "Check that orchd runs there; its containers do not depend on it."
      - alert: OrchAgentWithoutSession
        expr: orch_agent_session_connected == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The node at {{ $labels.instance }} has no session with a manager"
          action: "It keeps its containers running but gets no new ones. Check the managers and the way to them."
      - alert: OrchCertificateNotRenewed
        expr: orch_certificate_expiry_timestamp_seconds - time() < 10 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The certificate of the node at {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          action: "It should have been renewed long ago. orchd's log there says why not; once expired, the node joins again."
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
          summary: "{{ $labels.name }} is held back by its CPU limit in {{ $value | humanizePercentage }} of periods"
          action: "Raise deploy.resources.limits.cpus of its service."
      - alert: OrchKernelDriftRepeats
        expr: sum by (instance, kind) (increase(orch_agent_reconcile_drift_total[30m])) > 10
        labels: {severity: ticket}
        annotations:
          summary: "orch repairs {{ $labels.kind }} on {{ $labels.instance }} again and again"
          action: "Something else on that host changes orch's links, routes or rules: find it, or exempt them from it."
