# promtool test rules deploy/prometheus/tests/datastore_test.yml
rule_files:
  - ../rules/orch.yml
  - ../alerts/orch.yml
evaluation_interval: 30s
tests:
  - name: a manager that cannot use etcd alerts, but not during an election of etcd
    interval: 30s
    input_series:
      - {series: 'orch_datastore_usable{instance="m1"}', values: "0x20"}
      - {series: 'orch_datastore_usable{instance="m2"}', values: "1x8 0 1x10"}
      - {series: 'orch_datastore_full{instance="m1"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 4m30s
        alertname: OrchDatastoreUnusable
        exp_alerts:
          - exp_labels: {severity: page, instance: m1}
            exp_annotations:
              summary: "The manager at m1 cannot use etcd"
              action: "Run orch doctor etcd on that manager. It names the cause and what to do. Tasks keep running."
      - {eval_time: 5m, alertname: OrchDatastoreFull, exp_alerts: []}
  - name: a full etcd pages once
    interval: 30s
    input_series:
      - {series: 'orch_datastore_usable{instance="m1"}', values: "0x20"}
      - {series: 'orch_datastore_full{instance="m1"}', values: "1x20"}
      - {series: 'orch_datastore_full{instance="m2"}', values: "1x20"}
    alert_rule_test:
      - {eval_time: 5m, alertname: OrchDatastoreUnusable, exp_alerts: []}
      - eval_time: 5m
        alertname: OrchDatastoreFull
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "etcd is full, so deploys and rescheduling are blocked"
              action: "Compact and defragment etcd, then disarm its alarm. orch doctor etcd prints the commands."
  - name: only the member that is short of space, down or slow alerts
    interval: 30s
    input_series:
      - {series: 'orch_datastore_size_bytes{instance="m1", endpoint="a"}', values: "85x30"}
      - {series: 'orch_datastore_size_bytes{instance="m1", endpoint="b"}', values: "75x30"}
      - {series: 'orch_datastore_quota_bytes{instance="m1", endpoint="a"}', values: "100x30"}
      - {series: 'orch_datastore_quota_bytes{instance="m1", endpoint="b"}', values: "100x30"}
      - {series: 'orch_datastore_endpoint_up{instance="m1", endpoint="a"}', values: "1x30"}
      - {series: 'orch_datastore_endpoint_up{instance="m1", endpoint="c"}', values: "0x30"}
      - {series: 'orch_datastore_endpoint_up{instance="m2", endpoint="a"}', values: "0x30"}
      - {series: 'orch_datastore_endpoint_up{instance="m2", endpoint="c"}', values: "0x30"}
      - {series: 'orch_datastore_latency_seconds{instance="m1", endpoint="a"}', values: "0.002x10 3 0.002x19"}
      - {series: 'orch_datastore_latency_seconds{instance="m1", endpoint="b"}', values: "0.25x30"}
    alert_rule_test:
      - eval_time: 10m
        alertname: OrchDatastoreSpaceLow
        exp_alerts:
          - exp_labels: {severity: ticket, endpoint: a}
            exp_annotations:
              summary: "etcd at a has used 85% of its space"
              action: "Compact and defragment etcd, or raise its quota. orch doctor etcd prints the commands."
      - eval_time: 10m
        alertname: OrchDatastoreMemberDown
        exp_alerts:
          - exp_labels: {severity: ticket, endpoint: c}
            exp_annotations:
              summary: "The etcd member at c is unusable"
              action: "Start or replace it before another one fails. orch doctor etcd shows the error, and which managers get it."
      - eval_time: 10m
        alertname: OrchDatastoreSlow
        exp_alerts:
          - exp_labels: {severity: ticket, endpoint: b}
            exp_annotations:
              summary: "A read from etcd at b takes 250ms"
              action: "Check the load, the disk and the network of etcd's hosts."
  - name: a client certificate alerts ten days before it expires
    interval: 30s
    input_series:
      - {series: 'orch_datastore_certificate_expiry_timestamp_seconds{instance="m1"}', values: "259260x10"}
      - {series: 'orch_datastore_certificate_expiry_timestamp_seconds{instance="m2"}', values: "950400x10"}
    alert_rule_test:
      - eval_time: 1m
        alertname: OrchDatastoreCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: ticket, instance: m1}
            exp_annotations:
              summary: "The manager at m1 has a client certificate for etcd that expires in 3d 0h 0m 0s"
              action: "Replace the certificate and key files on that host. The manager reads them again automatically."
