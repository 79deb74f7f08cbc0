# promtool test rules deploy/prometheus/tests/alerts_test.yml
rule_files:
  - ../rules/orch.yml
  - ../alerts/orch.yml
evaluation_interval: 30s
tests:
  - name: missing replicas raise an alert only after five minutes
    interval: 30s
    input_series:
      - series: 'orch_service_replicas_desired{stack="shop", service="shop_web", instance="m1"}'
        values: "3x30"
      - series: 'orch_service_replicas_running{stack="shop", service="shop_web", instance="m1"}'
        values: "3x2 2x28"
      - series: 'orch_service_replicas_desired{stack="shop", service="shop_db", instance="m1"}'
        values: "1x30"
      - series: 'orch_service_replicas_running{stack="shop", service="shop_db", instance="m1"}'
        values: "0x2 1x28"
    alert_rule_test:
      - eval_time: 10m
        alertname: OrchServiceBelowDesired
        exp_alerts:
          - exp_labels: {severity: page, stack: shop, service: shop_web}
            exp_annotations:
              summary: "Service shop_web is missing 1 replicas"
              action: "Find the cause with orch service ps shop_web"
  - name: a permanently failed job alerts, a completed one does not
    interval: 30s
    input_series:
      - series: 'orch_job_slots{stack="s", service="s_a", state="failed", instance="m1"}'
        values: "1x10"
      - series: 'orch_job_slots{stack="s", service="s_b", state="failed", instance="m1"}'
        values: "0x10"
      - series: 'orch_job_slots{stack="s", service="s_b", state="completed", instance="m1"}'
        values: "1x10"
    alert_rule_test:
      - eval_time: 3m
        alertname: OrchJobFailed
        exp_alerts:
          - exp_labels: {severity: page, stack: s, service: s_a}
            exp_annotations:
              summary: "Job s_a has failed permanently"
              action: "Read orch logs s_a, then run it again: orch service restart s_a"
  - name: a failed run of a scheduled job raises one alert
    interval: 30s
    input_series:
      - series: 'orch_job_slots{stack="s", service="s_a", state="failed", instance="m1"}'
        values: "1x10"
      - series: 'orch_job_run_failed{stack="s", service="s_a", instance="m1"}'
        values: "1x10"
      - series: 'orch_job_run_failed{stack="s", service="s_b", instance="m1"}'
        values: "0x10"
    alert_rule_test:
      - {eval_time: 3m, alertname: OrchJobFailed, exp_alerts: []}
      - eval_time: 3m
        alertname: OrchScheduledRunFailed
        exp_alerts:
          - exp_labels: {severity: page, stack: s, service: s_a}
            exp_annotations:
              summary: "A run of s_a has failed or was missed"
              action: "Read orch job history s_a, then run it again: orch job run s_a"
  - name: a failing route alerts once for all managers, and a stopped one does not
    interval: 30s
    input_series:
      - series: 'orch_service_failing_route_ratio{stack="s", service="s_web", host="bad.test", path="/", instance="m1"}'
        values: "0.1+0x30"
      - series: 'orch_service_failing_route_ratio{stack="s", service="s_web", host="bad.test", path="/", instance="m2"}'
        values: "0.1+0x30"
      - series: 'orch_service_failing_route_ratio{stack="s", service="s_stopped", host="stopped.test", path="/", instance="m1"}'
        values: "1+0x30"
      - series: 'orch_service_stopped{stack="s", service="s_stopped"}'
        values: "1+0x30"
      - series: 'orch_service_stopped{stack="s", service="s_web"}'
        values: "0+0x30"
    alert_rule_test:
      - eval_time: 30s
        alertname: OrchRouteErrors
      - eval_time: 10m
        alertname: OrchRouteErrors
        exp_alerts:
          - exp_labels: {severity: page, stack: s, service: s_web, host: bad.test, path: /}
            exp_annotations:
              summary: "10% of the requests to bad.test/ fail"
              action: "Check orch explain s_web and orch logs s_web"
  - name: reports from three managers raise one alert
    interval: 30s
    input_series:
      - series: 'orch_node_state{node="n2", state="down", instance="m1"}'
        values: "1x20"
      - series: 'orch_node_state{node="n2", state="down", instance="m2"}'
        values: "1x20"
      - series: 'orch_node_state{node="n1", state="down", instance="m1"}'
        values: "0x20"
    alert_rule_test:
      - eval_time: 5m
        alertname: OrchNodeDown
        exp_alerts:
          - exp_labels: {severity: page, node: n2}
            exp_annotations:
              summary: "Node n2 is down"
              action: "Its tasks are rescheduled if other nodes have capacity. Check the host, then run orch node inspect n2"
  - name: a node that stays unhealthy raises an alert
    interval: 30s
    input_series:
      - series: 'orch_node_state{node="n2", state="unhealthy", instance="m1"}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 6m
        alertname: OrchNodeUnhealthy
        exp_alerts:
          - exp_labels: {severity: ticket, node: n2}
            exp_annotations:
              summary: "Node n2 cannot start tasks"
              action: "Read the PROBLEMS column of orch node ls."
  - name: resource pressure raises an alert unless its node is down
    interval: 30s
    input_series:
      - series: 'orch_node_shortage{node="n1", resource="space", instance="m1"}'
        values: "1x4"
      - series: 'orch_node_shortage{node="n2", resource="memory", instance="m1"}'
        values: "1x4"
      - series: 'orch_node_state{node="n2", state="down", instance="m1"}'
        values: "1x4"
    alert_rule_test:
      - eval_time: 1m
        alertname: OrchNodeShortage
        exp_alerts:
          - exp_labels: {severity: ticket, node: n1, resource: space}
            exp_annotations:
              summary: "Node n1 is nearly out of space"
              action: "Run orch status, which names the largest consumers."
  - name: six failures in ten minutes are a crash loop, whatever their reasons
    interval: 30s
    input_series:
      - series: 'orch_service_task_failures_total{stack="s", service="s_a", reason="exit_code", instance="m1"}'
        values: "0 0 1 1 2 2 3 3 4 4 4 4 4 4 4 4 4 4 4 4 4"
      - series: 'orch_service_task_failures_total{stack="s", service="s_a", reason="oom", instance="m1"}'
        values: "0 1 1 2 2 3 3 3 3 3 3 3 3 3 3 3 3 3 3 3 3"
      - series: 'orch_service_task_failures_total{stack="s", service="s_b", reason="oom", instance="m1"}'
        values: "0 1 1 2 2 2 2 2 2 2 2 2 2 2 2 2 2 2 2 2 2"
    promql_expr_test:
      - expr: count(ALERTS{alertname="OrchServiceCrashLoop"})
        eval_time: 10m
        exp_samples:
          - labels: "{}"
            value: 1
  - name: a service's alerts resolve when it is removed
    interval: 30s
    input_series:
      - series: 'orch_service_task_failures_total{stack="s", service="s_a", reason="oom", instance="m1"}'
        values: "0+2x10 stale"
      - series: 'orch_service_replicas_desired{stack="s", service="s_a", instance="m1"}'
        values: "1x10 stale"
      - series: 'container_oom_events_total{name="s_a.1", container_label_com_docker_swarm_service_name="s_a"}'
        values: "0 1 stale"
    promql_expr_test:
      - expr: count(ALERTS{alertname=~"OrchServiceCrashLoop|OrchContainerOutOfMemory"})
        eval_time: 5m
        exp_samples:
          - labels: "{}"
            value: 2
      - expr: count(ALERTS{alertname=~"OrchServiceCrashLoop|OrchContainerOutOfMemory"})
        eval_time: 7m
        exp_samples: []
  - name: a standby that stays too old raises an alert
    interval: 30s
    input_series:
      - series: 'orch_standby_overdue{volume="shop_data",node="node-3"}'
        values: "1x20"
    alert_rule_test:
      - {eval_time: 3m, alertname: OrchStandbyOverdue, exp_alerts: []}
      - eval_time: 7m
        alertname: OrchStandbyOverdue
        exp_alerts:
          - exp_labels: {severity: page, volume: shop_data}
            exp_annotations:
              summary: "The standby of shop_data is missing or too old"
              action: "Find the cause with orch status"
  - name: backups that fail, are overdue, damaged or paused raise one alert each
    interval: 30s
    input_series:
      - series: 'orch_backup_failed{repository="volumes/failed"}'
        values: "1x130"
      - series: 'orch_backup_overdue{repository="volumes/failed"}'
        values: "1x130"
      - series: 'orch_backup_failed{repository="volumes/overdue"}'
        values: "0x130"
      - series: 'orch_backup_overdue{repository="volumes/overdue"}'
        values: "1x130"
      - series: 'orch_backup_damaged{repository="volumes/damaged"}'
        values: "1x130"
      - series: 'orch_backups_paused'
        values: "1x130"
    alert_rule_test:
      - {eval_time: 3m, alertname: OrchBackupFailed, exp_alerts: []}
      - eval_time: 62m
        alertname: OrchBackupFailed
        exp_alerts:
          - exp_labels: {severity: page, repository: volumes/failed}
            exp_annotations:
              summary: "The backup of volumes/failed has failed"
              action: "Find the cause with orch status, then run orch backup run"
      - eval_time: 62m
        alertname: OrchBackupOverdue
        exp_alerts:
          - exp_labels: {severity: page, repository: volumes/overdue}
            exp_annotations:
              summary: "The backup of volumes/overdue is overdue"
              action: "Run orch backup run, and see what blocks it"
      - eval_time: 62m
        alertname: OrchBackupDamaged
        exp_alerts:
          - exp_labels: {severity: page, repository: volumes/damaged}
            exp_annotations:
              summary: "The backups of volumes/damaged are damaged"
              action: "Follow the advice of orch status, then run orch backup check"
      - eval_time: 62m
        alertname: OrchBackupsPaused
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "Backups and scheduled jobs are paused"
              action: "Unless this is a rehearsal, run orch backup resume"
