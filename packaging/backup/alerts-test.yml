# For `promtool test rules`. The clock starts at 0, and the last good run was at 10 minutes.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'nats_backup_last_success_timestamp_seconds{repository="r"}', values: 600x90 }
      - { series: 'kube_cronjob_status_last_successful_time{cronjob="nats-backup"}', values: 600x90 }
      - { series: 'kube_cronjob_created{cronjob="nats-backup"}', values: 0x90 }
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 70m
        exp_samples: [{ value: 0 }]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - { labels: '{alertname="NatsBackupTooOld"}', value: 1 }
          - { labels: '{alertname="NatsBackupJobTooOld"}', value: 1 }
  # Nothing has ever succeeded.
  - interval: 1m
    input_series:
      - { series: 'kube_cronjob_created{cronjob="nats-backup"}', values: 0x90 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="NatsBackupNotReported"}', value: 1 }
          - { labels: '{alertname="NatsBackupJobTooOld"}', value: 1 }
