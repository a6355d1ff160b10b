# Alert rules for the metrics at /metrics; see docs/metrics.md. tests/prometheus/run checks them.
groups:
  # What a server cannot report itself, and early warnings whose thresholds are yours to set.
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

      - alert: NatsConsumerBacklog
        expr: max without (instance, server_name) (jetstream_top_consumer_num_pending) > 10000
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.stream_name }} > {{ $labels.consumer_name }} has {{ $value }} pending messages"
          description: "Its clients are missing or too slow. Set the threshold to suit your traffic."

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

  # One rule for each kind in the servers' list of problems. Route `owner: account` to the account's team.
  - name: nats-problems
    rules:
      - alert: NatsJetStreamStopped
        expr: gnatsd_problems{kind="jetstream_stopped"} > 0
        for: 1m
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "JetStream has stopped: {{ $labels.server_name }}"
          description: "Mend the cause that the server's log names, and restart the server."
          runbook: docs/runbook.md#jetstream_stopped

      - alert: NatsNoMetaLeader
        expr: gnatsd_problems{kind="no_meta_leader"} > 0
        for: 1m
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "No meta leader: {{ $labels.server_name }}"
          description: "Start the missing servers."
          runbook: docs/runbook.md#no_meta_leader

      - alert: NatsDiskFull
        expr: gnatsd_problems{kind="disk_full"} > 0
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Disk is full: {{ $labels.server_name }}"
          description: "Make room on the disk, or purge streams."
          runbook: docs/runbook.md#disk_full

      - alert: NatsStoreFailed
        expr: gnatsd_problem_start_time_seconds{kind="store_failed"}
        for: 1m
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Store has failed: {{ with $labels.account }}{{ . }} > {{ $labels.stream_name }} on {{ end }}{{ $labels.server_name }}"
          description: "Mend the disk or the file, and restart the server if the problem stays."
          runbook: docs/runbook.md#store_failed

      - alert: NatsMessagesLost
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="messages_lost"})
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Messages are lost: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Check the disk. Restore a backup, or accept the loss."
          runbook: docs/runbook.md#messages_lost

      - alert: NatsStreamEmptied
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="stream_emptied"})
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Stream was re-created empty: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Restore a backup, or accept the loss."
          runbook: docs/runbook.md#stream_emptied

      - alert: NatsStreamSetAside
        expr: gnatsd_problems{kind="stream_set_aside"} > 0
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Stream was set aside: {{ $labels.server_name }}"
          description: "Export and restore it if you need it. Then move its files out of the store."
          runbook: docs/runbook.md#stream_set_aside

      - alert: NatsForeignCluster
        expr: gnatsd_problems{kind="foreign_cluster"} > 0
        for: 1m
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Two clusters are linked: {{ $labels.server_name }}"
          description: "Remove the link between them, or move all streams to one of them first."
          runbook: docs/runbook.md#foreign_cluster

      - alert: NatsReplicasDiffer
        expr: gnatsd_problem_start_time_seconds{kind="replica_differs"}
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Replica differs: {{ $labels.account }} > {{ $labels.stream_name }} on {{ $labels.server_name }}"
          description: "Remove the wrong replica, so that it is copied again."
          runbook: docs/runbook.md#replica_differs

      - alert: NatsStreamsUnavailable
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="stream_unavailable"})
        for: 1m
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Stream is unavailable: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Start its missing servers."
          runbook: docs/runbook.md#stream_unavailable

      - alert: NatsConsumerUnavailable
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="consumer_unavailable"})
        for: 1m
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Consumer is unavailable: {{ $labels.account }} > {{ $labels.stream_name }} > {{ $labels.consumer_name }}"
          description: "Start its missing servers."
          runbook: docs/runbook.md#consumer_unavailable

      - alert: NatsCertificateExpired
        expr: gnatsd_problem_start_time_seconds{kind="certificate_expired"}
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Certificate has expired: {{ $labels.item }} on {{ $labels.server_name }}"
          description: "Replace its files; the server loads them by itself."
          runbook: docs/runbook.md#certificate_expired

      - alert: NatsServerAtLimit
        expr: gnatsd_problems{kind="server_limit"} > 0
        for: 1m
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Server is at its limit: {{ $labels.server_name }}"
          description: "Purge streams, or raise max_file_store or max_memory_store."
          runbook: docs/runbook.md#server_limit

      - alert: NatsAccountAtLimit
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="account_limit"})
        for: 1m
        labels: { severity: critical, owner: account }
        annotations:
          summary: "Account is at its limit: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Purge streams, or have the account's limit raised."
          runbook: docs/runbook.md#account_limit

      - alert: NatsStreamAtLimit
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="stream_limit"})
        for: 1m
        labels: { severity: critical, owner: account }
        annotations:
          summary: "Stream is at its limit: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Raise its limit, or consume or purge its messages."
          runbook: docs/runbook.md#stream_limit

      - alert: NatsJobsDiscarded
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="jobs_discarded"})
        labels: { severity: critical, owner: account }
        annotations:
          summary: "Work queue discards jobs: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Add workers, raise its limit, or set discard to new."
          runbook: docs/runbook.md#jobs_discarded

      - alert: NatsConnectionLimit
        expr: gnatsd_problem_start_time_seconds{kind="connection_limit"}
        for: 1m
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "Server refuses connections: {{ $labels.server_name }}"
          description: "Close leaked connections, or raise max_connections."
          runbook: docs/runbook.md#connection_limit

      - alert: NatsAccountConnectionLimit
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="account_connection_limit"})
        for: 1m
        labels: { severity: critical, owner: account }
        annotations:
          summary: "Account refuses connections: {{ $labels.account }}"
          description: "Close leaked connections, or have the account's limit raised."
          runbook: docs/runbook.md#account_connection_limit

      - alert: NatsCalloutUnanswered
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="callout_unanswered"})
        for: 1m
        labels: { severity: critical, owner: account }
        annotations:
          summary: "Auth callout does not answer: {{ $labels.account }}"
          description: "Start the authorization service, and check its connection."
          runbook: docs/runbook.md#callout_unanswered

      - alert: NatsOidcKeysMissing
        expr: gnatsd_problem_start_time_seconds{kind="oidc_keys_missing"}
        for: 1m
        labels: { severity: critical, owner: operator }
        annotations:
          summary: "OIDC provider has no keys: {{ $labels.item }} on {{ $labels.server_name }}"
          description: "Start the identity provider, or mend what the server's log names."
          runbook: docs/runbook.md#oidc_keys_missing

      - alert: NatsReloadFailed
        expr: gnatsd_problem_start_time_seconds{kind="reload_failed"}
        for: 5m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Reload has failed: {{ $labels.server_name }}"
          description: "Correct the configuration, and reload it again."
          runbook: docs/runbook.md#reload_failed

      - alert: NatsRemoteStorageFailing
        expr: min without (account, stream_name) (gnatsd_problem_start_time_seconds{kind="remote_storage_failing"})
        for: 1m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Remote storage is failing: {{ $labels.server_name }}"
          description: "Fix the cause before the disk fills up. The server retries by itself."
          runbook: docs/runbook.md#remote_storage_failing

      - alert: NatsAuditLinesDropped
        expr: gnatsd_problem_start_time_seconds{kind="audit_lines_dropped"}
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Audit log drops lines: {{ $labels.server_name }}"
          description: "Make room on the disk of the audit log, or fix that disk."
          runbook: docs/runbook.md#audit_lines_dropped

      - alert: NatsAuditIncomplete
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="audit_incomplete"})
        for: 5m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Server has no audit log: {{ $labels.item }}"
          description: "Run this version with audit_log on all servers."
          runbook: docs/runbook.md#audit_incomplete

      - alert: NatsSenderUnverified
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="sender_unverified"})
        for: 5m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Server does not verify senders: {{ $labels.item }}"
          description: "Run this version with the same sender_header on all servers."
          runbook: docs/runbook.md#sender_unverified

      - alert: NatsPoliciesDiffer
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="policies_differ"})
        for: 5m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Servers have different policies: {{ $labels.item }}"
          description: "Run this version with the same policies and declared streams on all servers."
          runbook: docs/runbook.md#policies_differ

      - alert: NatsDeclaredStreamMissing
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="declared_stream_missing"})
        for: 5m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Declared stream is missing: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Restore it, fix the cause and reload, or remove its declaration."
          runbook: docs/runbook.md#declared_stream_missing

      - alert: NatsDeclaredStreamDiffers
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="declared_stream_differs"})
        for: 5m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Declared stream differs: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Edit the stream, or correct its file and reload."
          runbook: docs/runbook.md#declared_stream_differs

      - alert: NatsPeerOffline
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="server_offline"})
        for: 2m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Server is offline: {{ $labels.item }}"
          description: "Start it or mend its routes. If it is lost for good, remove it."
          runbook: docs/runbook.md#server_offline

      - alert: NatsServerUnhealthy
        expr: gnatsd_problems{kind="server_unhealthy"} > 0
        for: 10m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Server is not ready: {{ $labels.server_name }}"
          description: "Read its /healthz?details=true. Restart no other server meanwhile."
          runbook: docs/runbook.md#server_unhealthy

      - alert: NatsStreamsDegraded
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="stream_degraded"})
        for: 10m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Stream lacks a replica: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Wait for the catch-up, or start or add a server. Restart no other server meanwhile."
          runbook: docs/runbook.md#stream_degraded

      - alert: NatsLinkDown
        expr: gnatsd_problem_start_time_seconds{kind="link_down"}
        for: 2m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Link is down: {{ $labels.item }} on {{ $labels.server_name }}"
          description: "Start the other side, or mend what the server's log names."
          runbook: docs/runbook.md#link_down

      - alert: NatsCertificateExpires
        expr: gnatsd_problem_start_time_seconds{kind="certificate_expiring"}
        for: 1h
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Certificate expires soon: {{ $labels.item }} on {{ $labels.server_name }}"
          description: "Replace its files; the server loads them by itself."
          runbook: docs/runbook.md#certificate_expiring

      - alert: NatsTimestampsAhead
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="timestamps_ahead"})
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Time stamps are ahead: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Set the clocks right. Then wait until that time, or create the stream again."
          runbook: docs/runbook.md#timestamps_ahead

      - alert: NatsClientErrors
        expr: gnatsd_problem_start_time_seconds{kind="client_errors"}
        for: 15m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Clients keep failing: {{ $labels.item }} on {{ $labels.server_name }}"
          description: "Find the clients in the server's log, and fix them or their permissions."
          runbook: docs/runbook.md#client_errors

      - alert: NatsMessagesDropped
        expr: gnatsd_problem_start_time_seconds{kind="messages_dropped"}
        for: 5m
        labels: { severity: warning, owner: operator }
        annotations:
          summary: "Server drops messages: {{ $labels.item }} on {{ $labels.server_name }}"
          description: "Follow the remedy that the server's log names for the rule."
          runbook: docs/runbook.md#messages_dropped

      - alert: NatsPublishesRefused
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="publishes_refused"})
        for: 5m
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Stream refuses messages: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Fix the publishers, or change the setting that refuses their messages."
          runbook: docs/runbook.md#publishes_refused

      - alert: NatsRequestsRefused
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="requests_refused"})
        for: 5m
        labels: { severity: warning, owner: account }
        annotations:
          summary: "JetStream refuses requests: {{ $labels.account }}"
          description: "Fix the clients, or have the limit raised that refuses their requests."
          runbook: docs/runbook.md#requests_refused

      - alert: NatsMessagesNotCopied
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="messages_not_copied"})
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Messages were not copied: {{ $labels.account }} > {{ $labels.stream_name }} from {{ $labels.item }}"
          description: "Raise the limits of the origin, and accept the loss."
          runbook: docs/runbook.md#messages_not_copied

      - alert: NatsMessagesMissed
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="messages_missed"})
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Consumer has missed messages: {{ $labels.account }} > {{ $labels.stream_name }} > {{ $labels.consumer_name }}"
          description: "Start or add clients, or raise the stream's limits. Then accept the loss."
          runbook: docs/runbook.md#messages_missed

      - alert: NatsOriginUnreachable
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="origin_unreachable"})
        for: 2m
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Origin is unreachable: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Bring the origin back, or mend the link or import that leads to it."
          runbook: docs/runbook.md#origin_unreachable

      - alert: NatsMirrorDiverged
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="mirror_diverged"})
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Mirror differs from its origin: {{ $labels.account }} > {{ $labels.stream_name }}"
          description: "Delete the mirror, and create it again."
          runbook: docs/runbook.md#mirror_diverged

      - alert: NatsDeadLettersStuck
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="dead_letters_stuck"})
        for: 2m
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Dead letters are stuck: {{ $labels.account }} > {{ $labels.stream_name }} > {{ $labels.consumer_name }}"
          description: "Create a stream for the dead-letter subject, or make room in it."
          runbook: docs/runbook.md#dead_letters_stuck

      - alert: NatsMessagesExhausted
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="messages_exhausted"})
        for: 1m
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Consumer gives up messages: {{ $labels.account }} > {{ $labels.stream_name }} > {{ $labels.consumer_name }}"
          description: "Fix its clients. Then publish the failed messages again."
          runbook: docs/runbook.md#messages_exhausted

      - alert: NatsDeliveriesFailing
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="deliveries_failing"})
        for: 5m
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Deliveries keep failing: {{ $labels.account }} > {{ $labels.stream_name }} > {{ $labels.consumer_name }}"
          description: "Fix its clients, or raise ack_wait if they are only slow."
          runbook: docs/runbook.md#deliveries_failing

      - alert: NatsAckPendingFull
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="ack_pending_full"})
        for: 5m
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Consumer waits for acknowledgements: {{ $labels.account }} > {{ $labels.stream_name }} > {{ $labels.consumer_name }}"
          description: "Have its clients acknowledge or terminate the messages, or raise max_ack_pending."
          runbook: docs/runbook.md#ack_pending_full

      - alert: NatsKeyBlocked
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="key_blocked"})
        for: 5m
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Key is blocked: {{ $labels.account }} > {{ $labels.stream_name }} > {{ $labels.consumer_name }}"
          description: "Fix the clients so that they process the named message, or terminate it."
          runbook: docs/runbook.md#key_blocked

      - alert: NatsConsumerNotRead
        expr: min without (instance, server_name) (gnatsd_problem_start_time_seconds{kind="consumer_backlog"})
        for: 15m
        labels: { severity: warning, owner: account }
        annotations:
          summary: "Consumer is not read: {{ $labels.account }} > {{ $labels.stream_name }} > {{ $labels.consumer_name }}"
          description: "Start its clients, or pause or delete it."
          runbook: docs/runbook.md#consumer_backlog
