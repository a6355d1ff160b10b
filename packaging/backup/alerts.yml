# Alerts on the age of the last good restore point; see docs/restore-points.md. Use the rules for your scheduler.
# tests/prometheus/run checks them with alerts-test.yml.
groups:
  # For `--metrics-file`, which the textfile collector of the node exporter reads.
  - name: nats-backup
    rules:
      - alert: NatsBackupTooOld
        expr: time() - nats_backup_last_success_timestamp_seconds > 3600
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.repository }} has had no good backup for an hour"
          description: "The output of `nats-server backup save` names the stream and the error."

      - alert: NatsBackupNotReported
        expr: absent(nats_backup_last_success_timestamp_seconds)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "No backup reports its age"
          description: "Check the timer, `--metrics-file` and the node exporter."

  # For cronjob.yaml, with kube-state-metrics. A job that has never succeeded counts from its creation.
  - name: nats-backup-cronjob
    rules:
      - alert: NatsBackupJobTooOld
        expr: >
          time() - (kube_cronjob_status_last_successful_time{cronjob="nats-backup"} or kube_cronjob_created{cronjob="nats-backup"}) > 3600
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The backup job in {{ $labels.namespace }} has not succeeded for an hour"
          description: "The log of its last pod names the stream and the error."
