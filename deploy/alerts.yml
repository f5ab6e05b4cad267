# Alert rules for Prometheus. Check them: promtool check rules alerts.yml && promtool test rules alerts.test.yml
groups:
  - name: zmesh
    rules:
      - alert: ZmeshNodeDown
        expr: up{job="zmesh"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down"
          next: "Check that the process is running, and read its log output: journalctl -u zmesh."
      - alert: ZmeshNoTargets
        expr: absent(up{job="zmesh"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no zmesh node, so no other alert can fire"
          next: "Check that the nodes exist, and that the scrape job is named zmesh."
      - alert: ZmeshNoLeader
        expr: max by (job, service) (zmesh_replica_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} has no leader: writes are unavailable"
          next: "A majority of members must be up and able to reach each other: zmesh status --all."
      - alert: ZmeshReplicaStopped
        expr: zmesh_replica_running == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} on {{ $labels.instance }} is not running"
          next: "Check /readyz on that node for the reason."
      - alert: ZmeshStalled
        expr: max by (job, instance) (zmesh_replica_stalled) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is stalled: its disk or a thread does not respond"
          next: "Check its volume and the kernel log. The member resumes when the disk does."
      - alert: ZmeshUnderReplicated
        expr: zmesh_replica_under_replicated == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} is under-replicated: a voter lags behind the leader {{ $labels.instance }}"
          next: "Find the member with zmesh_follower_lag_entries, then check its disk and network."
      - alert: ZmeshElections
        expr: max by (job, service) (increase(zmesh_replica_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.service }} changes frequently"
          next: "A disk or a machine is too slow for --election-timeout, or the network is dropping messages."
      - alert: ZmeshDiskFull
        expr: zmesh_replica_has_room == 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full: writes are refused"
          next: "Enlarge the disk, or free the space of other programs. zmesh status lists the topics that grow."
      - alert: ZmeshDiskFillsUp
        expr: predict_linear(zmesh_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day"
          next: "Enlarge the disk, or find the topics that grow: zmesh log topics."
      - alert: ZmeshTopicsFillDisk
        expr: zmesh_disk_topic_bytes > 4 * zmesh_disk_spare_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Topics have used more than 80% of their space on {{ $labels.instance }}"
          next: "Enlarge the disk, or find the topics that grow with zmesh status. A queue keeps only unprocessed records."
      - alert: ZmeshStateFillsUp
        expr: zmesh_state_other_bytes > 0.8 * zmesh_state_other_limit_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The state outside the store has used more than 80% of its memory on {{ $labels.instance }}"
          next: "Raise --memory-max, and find the largest part with zmesh status."
      - alert: ZmeshStoreFull
        expr: max by (job) (zmesh_store_full) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The store is full: writes that need space are refused"
          next: "Raise the limit with zmesh kv limits, and if memory limits it, --memory-max."
      - alert: ZmeshStoreFillsUp
        expr: max by (job) (zmesh_store_bytes / zmesh_store_limit_bytes) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The store has used more than 90% of its limit"
          next: "Raise the limit with zmesh kv limits, and if memory limits it, --memory-max."
      - alert: ZmeshEvictions
        expr: max by (job) (increase(zmesh_store_evicted_keys_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The store evicts keys before they expire"
          next: "Raise the limit with zmesh kv limits, and if memory limits it, --memory-max."
      - alert: ZmeshRedisLimit
        expr: max by (job) (increase(zmesh_redis_limited_total[15m])) > 2.5
        labels: {severity: critical}
        annotations:
          summary: "Redis commands or scripts keep exceeding a limit, so a queue may be stuck"
          next: "Raise the limit that the client's error names, for example with CONFIG SET work-limit."
      - alert: ZmeshManyLeases
        expr: max by (job) (zmesh_store_leases) > 50000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The store has more than 50,000 leases, so a client may be leaking them"
          next: "List them with zmesh kv lease list, and look for a program that grants leases without revoking them."
      - alert: ZmeshClockSkew
        expr: abs(zmesh_clock_skew_seconds) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the cluster's"
          next: "Check time synchronization on that machine: timedatectl."
      - alert: ZmeshSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(zmesh_disk_sync_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow: p99 sync latency is {{ $value | humanizeDuration }}"
          next: "Every write waits for a majority of members to sync: check for other load on this disk."
      - alert: ZmeshDamaged
        expr: zmesh_replica_damaged == 1 or zmesh_replica_diverged == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} on {{ $labels.instance }} has corrupt or diverged data"
          next: "Find the cause with zmesh status --all. While the other members are sound, stop this one and run zmesh repair."
      - alert: ZmeshBackupOverdue
        expr: min by (job) (zmesh_backup_age_seconds) > 1.5 * min by (job) (zmesh_backup_interval_seconds)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "There is no recent verified backup"
          next: "Find the cause with zmesh status --all, then take one: zmesh backup now."
      - alert: ZmeshMirrorStopped
        expr: max by (job) (min by (job, kind, name) (zmesh_mirror_state{state="no_contact"})) == 1
        labels: {severity: critical}
        annotations:
          summary: "A mirror has stopped, so this cluster's copy is getting old"
          next: "Find it with zmesh mirror status, then check its process and the source."
      - alert: ZmeshStandbyBehind
        expr: min by (job) (zmesh_mirror_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The standby is {{ $value | humanizeDuration }} behind its source"
          next: "Check the mirror's log output, the link to the source, and this cluster's disks."
      - alert: ZmeshLosses
        expr: sum by (job, instance, cause) (rate(zmesh_drops_total[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is losing messages: {{ $labels.cause }}"
          next: "The node's web console explains the cause."
      - alert: ZmeshGroupBehind
        expr: zmesh_group_lag_records > 10000 and deriv(zmesh_group_lag_records[15m]) >= 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Consumer group {{ $labels.group }} is falling behind on {{ $labels.topic }}"
          next: "Add consumers, or find out why they are slow: zmesh log groups."
      - alert: ZmeshNoConsumer
        expr: zmesh_jobs_without_consumer > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Jobs of {{ $labels.topic }} wait without a consumer"
          next: "Start a worker. A consumer group that should wait can be paused: zmesh log groups."
      - alert: ZmeshJobsWaiting
        expr: zmesh_group_oldest_waiting_seconds > 60 and zmesh_group_members > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Jobs of {{ $labels.topic }} wait long for their workers"
          next: "Add workers, or find the limit or the queue that holds them back: zmesh job list."
      - alert: ZmeshQueueStopped
        expr: zmesh_queue_stopped == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The queue {{ $labels.topic }} has stopped: {{ $labels.reason }}"
          next: "Find the cause and its remedy with zmesh job list."
      - alert: ZmeshDeadLetters
        expr: delta(zmesh_group_dead_records[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Consumer group {{ $labels.group }} has new dead letters on {{ $labels.topic }}"
          next: "Find out why the records fail, then requeue them: zmesh log groups."
      - alert: ZmeshRecordsSkipped
        expr: increase(zmesh_group_skipped_records_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Consumer group {{ $labels.group }} has lost unprocessed records of {{ $labels.topic }}"
          next: "Unless they were removed on purpose, raise the limits of the topic or stream: zmesh log configure."
      - alert: ZmeshLinkMissing
        expr: zmesh_member_linked == 0 and on (job, member) label_replace(zmesh_node_info, "member", "$1", "node", "(.+)")
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no link to {{ $labels.member }}, although both are up"
          next: "Open the port of each member to all others: one more failure may stop the cluster."
      - alert: ZmeshOutboxBlocked
        expr: max by (job) (zmesh_outbox_blocked_topics) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Records wait in the outbox for a topic that does not accept them"
          next: "Find the topic and the reason: zmesh kv outbox."
      - alert: ZmeshCredentialExpires
        expr: min by (job, identity, kind) (zmesh_credential_expiry_seconds)
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} of {{ $labels.identity }} expires in {{ $value | humanizeDuration }}"
          next: "Replace a token with zmesh access rotate --overlap, or extend an account with zmesh access add --ttl."
      - alert: ZmeshTokenWithoutAddress
        expr: min by (job, identity) (zmesh_token_addresses) == 0
        labels: {severity: warning}
        annotations:
          summary: "A join token of {{ $labels.identity }} has the address of no member"
          next: "Its programs cannot start. Replace it with zmesh access rotate --overlap, or set ZMESH_CONNECT."
      - alert: ZmeshCertificateExpires
        expr: zmesh_certificate_expiry_seconds < 7 * 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the {{ $labels.port }} port of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          next: "Replace its files. The port loads them without a restart."
