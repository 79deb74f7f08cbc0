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
          action: "Run orch --stale cluster info on a manager. It names the cause and what to do."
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
      - alert: OrchNodeShortage
        # The node has already applied the threshold and the duration.
        expr: max by (node, resource) (orch_node_shortage) unless on (node) orch_node_state{state="down"}
        labels: {severity: ticket}
        annotations:
          summary: "Node {{ $labels.node }} is nearly out of {{ $labels.resource }}"
          action: "Run orch status, which names the largest consumers."
      - alert: OrchCommitSlow
        expr: orch:raft_commit_seconds:p99_5m > 0.5
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The p99 write latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          action: "Move the state to a faster disk, or reduce other I/O on it. It is in the managers' state directories, or in etcd if the cluster uses that."
  # These series exist only in a cluster on etcd.
  - name: orch-datastore
    rules:
      - alert: OrchDatastoreUnusable
        expr: orch_datastore_usable == 0 unless orch_datastore_full == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The manager at {{ $labels.instance }} cannot use etcd"
          action: "Run orch doctor etcd on that manager. It names the cause and what to do. Tasks keep running."
      - alert: OrchDatastoreFull
        expr: max(orch_datastore_full) == 1
        labels: {severity: page}
        annotations:
          summary: "etcd is full, so deploys and rescheduling are blocked"
          action: "Compact and defragment etcd, then disarm its alarm. orch doctor etcd prints the commands."
      - alert: OrchDatastoreSpaceLow
        expr: max by (endpoint) (orch_datastore_size_bytes / orch_datastore_quota_bytes) > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "etcd at {{ $labels.endpoint }} has used {{ $value | humanizePercentage }} of its space"
          action: "Compact and defragment etcd, or raise its quota. orch doctor etcd prints the commands."
      - alert: OrchDatastoreMemberDown
        # A manager that can use no endpoint says nothing about a single member.
        expr: >-
          min by (endpoint) (
            orch_datastore_endpoint_up and on (instance) max by (instance) (orch_datastore_endpoint_up) == 1) == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The etcd member at {{ $labels.endpoint }} is unusable"
          action: "Start or replace it before another one fails. orch doctor etcd shows the error, and which managers get it."
      - alert: OrchDatastoreSlow
        expr: max by (endpoint) (quantile_over_time(0.5, orch_datastore_latency_seconds[5m])) > 0.1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A read from etcd at {{ $labels.endpoint }} takes {{ $value | humanizeDuration }}"
          action: "Check the load, the disk and the network of etcd's hosts."
      - alert: OrchDatastoreCertificateExpiring
        expr: orch_datastore_certificate_expiry_timestamp_seconds - time() < 10 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The manager at {{ $labels.instance }} has a client certificate for etcd that expires in {{ $value | humanizeDuration }}"
          action: "Replace the certificate and key files on that host. The manager reads them again automatically."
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
        expr: max by (stack, service) (orch_job_slots{state="failed"}) > 0 unless on (stack, service) orch_job_run_failed
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Job {{ $labels.service }} has failed permanently"
          action: "Read orch logs {{ $labels.service }}, then run it again: orch service restart {{ $labels.service }}"
      - alert: OrchScheduledRunFailed
        expr: max by (stack, service) (orch_job_run_failed) > 0
        labels: {severity: page}
        annotations:
          summary: "A run of {{ $labels.service }} has failed or was missed"
          action: "Read orch job history {{ $labels.service }}, then run it again: orch job run {{ $labels.service }}"
      - alert: OrchBackupFailed
        expr: max by (repository) (orch_backup_failed) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "The backup of {{ $labels.repository }} has failed"
          action: "Find the cause with orch status, then run orch backup run"
      - alert: OrchBackupOverdue
        expr: max by (repository) (orch_backup_overdue) > 0 unless max by (repository) (orch_backup_failed) > 0
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "The backup of {{ $labels.repository }} is overdue"
          action: "Run orch backup run, and see what blocks it"
      - alert: OrchBackupDamaged
        expr: max by (repository) (orch_backup_damaged) > 0
        labels: {severity: page}
        annotations:
          summary: "The backups of {{ $labels.repository }} are damaged"
          action: "Follow the advice of orch status, then run orch backup check"
      - alert: OrchBackupsPaused
        expr: max(orch_backups_paused) > 0
        for: 1h
        labels: {severity: page}
        annotations:
          summary: "Backups and scheduled jobs are paused"
          action: "Unless this is a rehearsal, run orch backup resume"
      - alert: OrchStandbyOverdue
        expr: max by (volume) (orch_standby_overdue) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The standby of {{ $labels.volume }} is missing or too old"
          action: "Find the cause with orch status"
      - alert: OrchServiceCrashLoop
        expr: orch:service_task_failures:rate10m > 5
        labels: {severity: page}
        annotations:
          summary: 'Tasks of {{ $labels.service }} failed {{ $value | printf "%.0f" }} times in ten minutes'
          action: "Check orch service logs --tail 50 {{ $labels.service }}"
      - alert: OrchRouteErrors
        # The leader's decision, as in orch status. For other thresholds, use the nodes' counters of requests.
        expr: >-
          max by (stack, service, host, path) (orch_service_failing_route_ratio)
          unless on (stack, service) max_over_time(orch_service_stopped[5m]) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.host }}{{ $labels.path }} fail"
          action: "Check orch explain {{ $labels.service }} and orch logs {{ $labels.service }}"
      - alert: OrchTaskPending
        expr: max(orch_task_pending_seconds_max) > 300
        labels: {severity: ticket}
        annotations:
          summary: "A task has been waiting for a node for {{ $value | humanizeDuration }}"
          action: "Read the ERROR column of orch ps --filter desired-state=running"
  - name: orch-certificates
    rules:
      - alert: OrchRouteCertificateFailing
        expr: max by (host) (orch_certificate_failing) == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The certificate for {{ $labels.host }} cannot be obtained or renewed"
          action: "Read the error in orch route ls, fix its cause and deploy again."
      - alert: OrchRouteCertificateExpiring
        # Renewal starts with a third of the life left, however short that is.
        expr: |
          max by (host) (orch_certificate_expiry_timestamp_seconds) - time() < clamp_max(
            max by (host) (orch_certificate_expiry_timestamp_seconds - orch_certificate_start_timestamp_seconds) / 6,
            14 * 86400
          )
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The certificate for {{ $labels.host }} expires in {{ $value | humanizeDuration }}"
          action: "Read the error in orch route ls. If the certificate is your own, deploy a new one."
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
          action: "It keeps its containers running but gets no new ones. Check orch --stale cluster info, and the network path to the managers."
      - alert: OrchCertificateNotRenewed
        expr: orch_certificate_expiry_timestamp_seconds{host=""} - time() < 10 * 86400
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
          action: "Find the process that changes orch's interfaces, routes or rules, and configure it to ignore them."
