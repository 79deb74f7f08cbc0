# promtool test rules deploy/prometheus/tests/certificates_test.yml
rule_files:
  - ../rules/orch.yml
  - ../alerts/orch.yml
evaluation_interval: 30s
tests:
  - name: a failing host alerts once for all managers, but not if a retry succeeds
    interval: 30s
    input_series:
      - {series: 'orch_certificate_failing{host="a", source="local", instance="m1"}', values: "1x30"}
      - {series: 'orch_certificate_failing{host="a", source="local", instance="m2"}', values: "1x30"}
      - {series: 'orch_certificate_failing{host="b", source="acme", instance="m1"}', values: "1x10 0x20"}
    alert_rule_test:
      - eval_time: 11m
        alertname: OrchRouteCertificateFailing
        exp_alerts:
          - exp_labels: {severity: ticket, host: a}
            exp_annotations:
              summary: "The certificate for a cannot be obtained or renewed"
              action: "Read the error in orch route ls, fix its cause and deploy again."
  - name: three days are little for a certificate of 90 days but not for one of six, and a month is enough for any
    interval: 30s
    input_series:
      - {series: 'orch_certificate_start_timestamp_seconds{host="a"}', values: "-7516800x10"}
      - {series: 'orch_certificate_expiry_timestamp_seconds{host="a"}', values: "259320x10"}
      - {series: 'orch_certificate_start_timestamp_seconds{host="b"}', values: "-259200x10"}
      - {series: 'orch_certificate_expiry_timestamp_seconds{host="b"}', values: "259320x10"}
      - {series: 'orch_certificate_start_timestamp_seconds{host="c"}', values: "-31536000x10"}
      - {series: 'orch_certificate_expiry_timestamp_seconds{host="c"}', values: "2592000x10"}
    alert_rule_test:
      - eval_time: 2m
        alertname: OrchRouteCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: page, host: a}
            exp_annotations:
              summary: "The certificate for a expires in 3d 0h 0m 0s"
              action: "Read the error in orch route ls. If the certificate is your own, deploy a new one."
  - name: a route's certificate is not taken for a node's
    interval: 5m
    input_series:
      - {series: 'orch_certificate_expiry_timestamp_seconds{host="a", instance="m1"}', values: "259320x20"}
    alert_rule_test:
      - {eval_time: 90m, alertname: OrchCertificateNotRenewed}
