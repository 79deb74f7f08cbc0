groups:
  - name: queue
    rules:
      - alert: QueueIsLong
        expr: queue_length > 100
