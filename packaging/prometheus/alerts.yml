# Alert rules for the metrics at /metrics; see docs/metrics.md. tests/prometheus/run checks them.
groups:
  - name: nats
    rules:
      - alert: NatsServerDown
        expr: up{job="nats"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Start the server. If it is lost for good, remove it from the cluster."

      - alert: NatsServerUnhealthy
        expr: gnatsd_healthz_status == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.server_id }} fails /healthz"
          description: "Its /healthz?details=true lists the problems. A server that has restarted fails until it has caught up."

      - alert: NatsNoMetaLeader
        expr: jetstream_raft_has_leader{raft_group="_meta_"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.server_name }} knows no meta leader"
          description: "Streams and consumers cannot be created or changed. Its log names the missing servers."

      - alert: NatsPeerOffline
        expr: max without (instance, server_name) (jetstream_cluster_servers_offline) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Members of the meta group that are offline: {{ $value }}"
          description: "A server is down, or its routes are cut. The status page names it."

      - alert: NatsStreamsUnavailable
        expr: max without (instance, server_name) (jetstream_cluster_streams_unavailable) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Streams without a leader: {{ $value }}"
          description: "They accept no messages. The status page names them and their missing servers."

      - alert: NatsStreamsDegraded
        expr: max without (instance, server_name) (jetstream_cluster_streams_degraded) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Streams with a replica that is offline, behind or not placed: {{ $value }}"
          description: "Another failure may stop them. Do not restart further servers."

      - alert: NatsConsumerBacklog
        expr: max by (job, cluster, account, stream_name, consumer_name) (jetstream_consumer_num_pending{is_consumer_leader="true"}) > 10000
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.stream_name }} > {{ $labels.consumer_name }} has {{ $value }} pending messages"
          description: "Its clients are missing or too slow. Set the threshold to suit your traffic."

      - alert: NatsReplicasDiffer
        expr: increase(jetstream_digest_mismatches_total[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "A replica on {{ $labels.server_name }} differs from its leader"
          description: "The log of that server names the stream and the sequences."

      - alert: NatsMessagesLost
        expr: increase(jetstream_repair_unrecoverable_messages_total[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.server_name }} found damaged messages that no replica has"
          description: "The log of that server names the stream. Check the disks."

      - alert: NatsDiskLow
        expr: jetstream_server_disk_free_bytes < 2 * 1024 ^ 3
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.server_name }} has {{ $value | humanize1024 }}B of free disk"
          description: "Enlarge the disk, or purge streams or lower their limits."

      - alert: NatsStorageNearLimit
        expr: gnatsd_varz_jetstream_stats_storage / (gnatsd_varz_jetstream_config_max_storage > 0) > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.server_id }} uses {{ $value | humanizePercentage }} of max_file_store"
          description: "At the limit its streams refuse messages."

      - alert: NatsSlowSyncs
        expr: rate(gnatsd_jetstream_sync_seconds_sum[5m]) / rate(gnatsd_jetstream_sync_seconds_count[5m]) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A sync takes {{ $value | humanizeDuration }} on {{ $labels.server_id }}"
          description: "Publishers wait for these syncs. Check the disk."

      - alert: NatsSlowConsumers
        expr: increase(gnatsd_varz_slow_consumers[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.server_id }} has connections that read too slowly"
          description: "They may have lost messages. The log of that server names them."

      - alert: NatsConnectionsNearLimit
        expr: gnatsd_varz_connections / (gnatsd_varz_max_connections > 0) > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.server_id }} uses {{ $value | humanizePercentage }} of max_connections"
          description: "At the limit it refuses clients."

      - alert: NatsDescriptorsNearLimit
        expr: process_open_fds / process_max_fds > 0.9 and on (job, instance) gnatsd_varz_connections
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: "Raise the limit of open files of the process."

      - alert: NatsCertificateExpires
        expr: gnatsd_tls_certificate_days_left < 14
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.server_id }} expires in {{ $value }} days"
          description: "Replace its files; the server loads them by itself."
