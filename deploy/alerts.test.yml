# promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      # A member that is cut off from its own cluster does not fire the alerts.
      - {series: 'zmesh_mirror_state{job="standby", instance="a", kind="keys", state="no_contact"}', values: '1x20'}
      - {series: 'zmesh_mirror_state{job="standby", instance="b", kind="keys", state="no_contact"}', values: '0x9 1x10'}
      - {series: 'zmesh_mirror_lag_seconds{job="standby", instance="a", kind="keys"}', values: '600+60x20'}
      - {series: 'zmesh_mirror_lag_seconds{job="standby", instance="b", kind="keys"}', values: '0x9 60+60x10'}
    alert_rule_test:
      - {eval_time: 9m, alertname: ZmeshMirrorStopped, exp_alerts: []}
      - {eval_time: 9m, alertname: ZmeshStandbyBehind, exp_alerts: []}
      - eval_time: 10m
        alertname: ZmeshMirrorStopped
        exp_alerts:
          - exp_labels: {severity: critical, job: standby}
            exp_annotations:
              summary: "A mirror has stopped, so this cluster's copy is getting old"
              next: "Find it with zmesh mirror status, then check its process and the source."
      - eval_time: 19m
        alertname: ZmeshStandbyBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: standby}
            exp_annotations:
              summary: "The standby is 10m 0s behind its source"
              next: "Check the mirror's log output, the link to the source, and this cluster's disks."
  - interval: 1m
    input_series:
      # A member that cannot read the target does not fire the alert.
      - {series: 'zmesh_backup_age_seconds{job="fresh", instance="a"}', values: '0+60x60'}
      - {series: 'zmesh_backup_age_seconds{job="fresh", instance="b"}', values: 'Inf+0x60'}
      - {series: 'zmesh_backup_age_seconds{job="never", instance="a"}', values: 'Inf+0x60'}
      - {series: 'zmesh_backup_age_seconds{job="stale", instance="a"}', values: '3600+60x60'}
      - {series: 'zmesh_backup_interval_seconds{job="fresh", instance="a"}', values: '3600x60'}
      - {series: 'zmesh_backup_interval_seconds{job="never", instance="a"}', values: '3600x60'}
      - {series: 'zmesh_backup_interval_seconds{job="stale", instance="a"}', values: '3600x60'}
    alert_rule_test:
      - {eval_time: 10m, alertname: ZmeshBackupOverdue, exp_alerts: []}
      - eval_time: 50m
        alertname: ZmeshBackupOverdue
        exp_alerts:
          - exp_labels: {severity: critical, job: never}
            exp_annotations: &backup
              summary: "There is no recent verified backup"
              next: "Find the cause with zmesh status --all, then take one: zmesh backup now."
          - exp_labels: {severity: critical, job: stale}
            exp_annotations: *backup
  - interval: 1m
    input_series:
      - {series: 'up{job="zmesh", instance="a"}', values: '1 1 0 0 0 0'}
      - {series: 'zmesh_replica_has_leader{job="zmesh", instance="a", service="kv"}', values: '1 0 0 0 0 0'}
      - {series: 'zmesh_replica_has_leader{job="zmesh", instance="b", service="kv"}', values: '1 1 0 0 0 0'}
      - {series: 'zmesh_replica_has_room{job="zmesh", instance="a", service="kv"}', values: '1 1 1 1 1 0'}
      - {series: 'zmesh_replica_damaged{job="zmesh", instance="a", service="kv"}', values: '0x5'}
    alert_rule_test:
      # One replica without a leader does not fire the alert.
      - {eval_time: 1m, alertname: ZmeshNoLeader, exp_alerts: []}
      - eval_time: 3m
        alertname: ZmeshNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh, service: kv}
            exp_annotations:
              summary: "kv has no leader: writes are unavailable"
              next: "A majority of members must be up and able to reach each other: zmesh status --all."
      - eval_time: 4m
        alertname: ZmeshNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh, instance: a}
            exp_annotations:
              summary: "a is down"
              next: "Check that the process is running, and read its log output: journalctl -u zmesh."
      - {eval_time: 4m, alertname: ZmeshDiskFull, exp_alerts: []}
      - eval_time: 5m
        alertname: ZmeshDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh, instance: a, service: kv}
            exp_annotations:
              summary: "The disk of a is full: writes are refused"
              next: "Enlarge the disk, or free the space of other programs. zmesh status lists the topics that grow."
      - {eval_time: 5m, alertname: ZmeshDamaged, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'zmesh_replica_term{job="zmesh", instance="a", service="kv"}', values: '2x20 3 4 5 6 7 8 9 10 11 12'}
      - {series: 'zmesh_drops_total{job="zmesh", instance="a", cause="dropped_full"}', values: '0+600x30'}
      - {series: 'zmesh_drops_total{job="zmesh", instance="a", cause="expired"}', values: '7x30'}
      - {series: 'zmesh_group_lag_records{job="zmesh", instance="a", topic="t", group="g"}', values: '20000+100x40'}
      - {series: 'zmesh_group_lag_records{job="zmesh", instance="a", topic="t", group="h"}', values: '20000-100x40'}
      - {series: 'zmesh_group_lag_records{job="zmesh", instance="a", topic="t", group="stuck"}', values: '12000x40'}
      - {series: 'zmesh_disk_sync_duration_seconds_bucket{job="zmesh", instance="a", service="kv", le="0.25"}', values: '0+90x40'}
      - {series: 'zmesh_disk_sync_duration_seconds_bucket{job="zmesh", instance="a", service="kv", le="0.5"}', values: '0+100x40'}
      - {series: 'zmesh_disk_sync_duration_seconds_bucket{job="zmesh", instance="a", service="kv", le="+Inf"}', values: '0+100x40'}
      - {series: 'zmesh_disk_sync_duration_seconds_bucket{job="zmesh", instance="b", service="kv", le="0.25"}', values: '0+100x40'}
      - {series: 'zmesh_disk_sync_duration_seconds_bucket{job="zmesh", instance="b", service="kv", le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - {eval_time: 9m, alertname: ZmeshSlowDisk, exp_alerts: []}
      - eval_time: 20m
        alertname: ZmeshSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, instance: a}
            exp_annotations:
              summary: "The disk of a is slow: p99 sync latency is 475ms"
              next: "Every write waits for a majority of members to sync: check for other load on this disk."
      - {eval_time: 15m, alertname: ZmeshElections, exp_alerts: []}
      - eval_time: 30m
        alertname: ZmeshElections
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, service: kv}
            exp_annotations:
              summary: "The leader of kv changes frequently"
              next: "A disk or a machine is too slow for --election-timeout, or the network is dropping messages."
      - eval_time: 20m
        alertname: ZmeshLosses
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, instance: a, cause: dropped_full}
            exp_annotations:
              summary: "a is losing messages: dropped_full"
              next: "The node's web console explains the cause."
      - eval_time: 35m
        alertname: ZmeshGroupBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, instance: a, topic: t, group: g}
            exp_annotations:
              summary: "Consumer group g is falling behind on t"
              next: "Add consumers, or find out why they are slow: zmesh log groups."
          - exp_labels: {severity: warning, job: zmesh, instance: a, topic: t, group: stuck}
            exp_annotations:
              summary: "Consumer group stuck is falling behind on t"
              next: "Add consumers, or find out why they are slow: zmesh log groups."
  - interval: 1m
    input_series:
      - {series: 'zmesh_store_full{job="zmesh", instance="a"}', values: '0x4 1x15'}
      - {series: 'zmesh_store_full{job="zmesh", instance="b"}', values: '0x4 1x15'}
      - {series: 'zmesh_store_bytes{job="zmesh", instance="a"}', values: '50x4 99x15'}
      - {series: 'zmesh_store_limit_bytes{job="zmesh", instance="a"}', values: '100x20'}
      - {series: 'zmesh_store_evicted_keys_total{job="zmesh", instance="a"}', values: '0x4 1+1x15'}
      - {series: 'zmesh_store_leases{job="zmesh", instance="a"}', values: '9x4 60000x15'}
      - {series: 'zmesh_clock_skew_seconds{job="zmesh", instance="a"}', values: '0x4 -2x15'}
      - {series: 'zmesh_clock_skew_seconds{job="zmesh", instance="b"}', values: '0.1x20'}
    alert_rule_test:
      - {eval_time: 4m, alertname: ZmeshStoreFull, exp_alerts: []}
      - eval_time: 16m
        alertname: ZmeshStoreFull
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh}
            exp_annotations:
              summary: "The store is full: writes that need space are refused"
              next: "Raise the limit with zmesh kv limits, and if memory limits it, --memory-max."
      - {eval_time: 4m, alertname: ZmeshStoreFillsUp, exp_alerts: []}
      - eval_time: 16m
        alertname: ZmeshStoreFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh}
            exp_annotations:
              summary: "The store has used more than 90% of its limit"
              next: "Raise the limit with zmesh kv limits, and if memory limits it, --memory-max."
      - {eval_time: 4m, alertname: ZmeshEvictions, exp_alerts: []}
      - eval_time: 16m
        alertname: ZmeshEvictions
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh}
            exp_annotations:
              summary: "The store evicts keys before they expire"
              next: "Raise the limit with zmesh kv limits, and if memory limits it, --memory-max."
      - {eval_time: 4m, alertname: ZmeshManyLeases, exp_alerts: []}
      - eval_time: 16m
        alertname: ZmeshManyLeases
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh}
            exp_annotations:
              summary: "The store has more than 50,000 leases, so a client may be leaking them"
              next: "List them with zmesh kv lease list, and look for a program that grants leases without revoking them."
      - {eval_time: 4m, alertname: ZmeshClockSkew, exp_alerts: []}
      - eval_time: 16m
        alertname: ZmeshClockSkew
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, instance: a}
            exp_annotations:
              summary: "The clock of a differs from the cluster's"
              next: "Check time synchronization on that machine: timedatectl."
  # Deleted pods leave service discovery instead of being reported as down.
  - interval: 1m
    input_series:
      - {series: 'up{job="zmesh", instance="a"}', values: '1x10 stale'}
    alert_rule_test:
      - {eval_time: 10m, alertname: ZmeshNoTargets, exp_alerts: []}
      - eval_time: 17m
        alertname: ZmeshNoTargets
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh}
            exp_annotations:
              summary: "Prometheus finds no zmesh node, so no other alert can fire"
              next: "Check that the nodes exist, and that the scrape job is named zmesh."
  - interval: 1m
    input_series:
      - {series: 'zmesh_disk_topic_bytes{job="zmesh", instance="a"}', values: '300x4 900x5'}
      - {series: 'zmesh_disk_spare_bytes{job="zmesh", instance="a"}', values: '700x4 100x5'}
      - {series: 'zmesh_state_other_bytes{job="zmesh", instance="a"}', values: '300x4 900x5'}
      - {series: 'zmesh_state_other_limit_bytes{job="zmesh", instance="a"}', values: '1000x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: ZmeshTopicsFillDisk, exp_alerts: []}
      - eval_time: 8m
        alertname: ZmeshTopicsFillDisk
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, instance: a}
            exp_annotations:
              summary: "Topics have used more than 80% of their space on a"
              next: "Enlarge the disk, or find the topics that grow with zmesh status. A queue keeps only unprocessed records."
      - {eval_time: 4m, alertname: ZmeshStateFillsUp, exp_alerts: []}
      - eval_time: 8m
        alertname: ZmeshStateFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, instance: a}
            exp_annotations:
              summary: "The state outside the store has used more than 80% of its memory on a"
              next: "Raise --memory-max, and find the largest part with zmesh status."
  - interval: 1m
    input_series:
      - {series: 'zmesh_group_skipped_records_total{job="zmesh", topic="jobs", group="g"}', values: '3x4 9x5'}
    alert_rule_test:
      - {eval_time: 4m, alertname: ZmeshRecordsSkipped, exp_alerts: []}
      - eval_time: 6m
        alertname: ZmeshRecordsSkipped
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh, topic: jobs, group: g}
            exp_annotations:
              summary: "Consumer group g has lost unprocessed records of jobs"
              next: "Unless they were removed on purpose, raise the limits of the topic or stream: zmesh log configure."
  - interval: 1m
    input_series:
      - {series: 'zmesh_node_info{job="zmesh", instance="b:7780", node="b"}', values: '1x10'}
      - {series: 'zmesh_member_linked{job="zmesh", instance="a", member="b"}', values: '1x3 0x6'}
      - {series: 'zmesh_member_linked{job="zmesh", instance="a", member="down"}', values: '0x10'}
      - {series: 'zmesh_outbox_blocked_topics{job="zmesh", instance="a"}', values: '0x3 1x6'}
      - {series: 'zmesh_credential_expiry_seconds{job="zmesh", instance="a", identity="orders", kind="join token"}', values: '_x4 90x5'}
    alert_rule_test:
      - {eval_time: 3m, alertname: ZmeshLinkMissing, exp_alerts: []}
      - eval_time: 6m
        alertname: ZmeshLinkMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh, instance: a, member: b}
            exp_annotations:
              summary: "a has no link to b, although both are up"
              next: "Open the port of each member to all others: one more failure may stop the cluster."
      - {eval_time: 6m, alertname: ZmeshOutboxBlocked, exp_alerts: []}
      - eval_time: 10m
        alertname: ZmeshOutboxBlocked
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh}
            exp_annotations:
              summary: "Records wait in the outbox for a topic that does not accept them"
              next: "Find the topic and the reason: zmesh kv outbox."
      - {eval_time: 3m, alertname: ZmeshCredentialExpires, exp_alerts: []}
      - eval_time: 6m
        alertname: ZmeshCredentialExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, identity: orders, kind: join token}
            exp_annotations:
              summary: "The join token of orders expires in 1m 30s"
              next: "Replace a token with zmesh access rotate --overlap, or extend an account with zmesh access add --ttl."
  - interval: 1m
    input_series:
      - {series: 'zmesh_token_addresses{job="zmesh", instance="a", identity="orders"}', values: '1x3 0x6'}
      - {series: 'zmesh_certificate_expiry_seconds{job="zmesh", instance="a", port="redis"}', values: '604800x3 90x3 7776000x3'}
    alert_rule_test:
      - {eval_time: 3m, alertname: ZmeshTokenWithoutAddress, exp_alerts: []}
      - eval_time: 6m
        alertname: ZmeshTokenWithoutAddress
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, identity: orders}
            exp_annotations:
              summary: "A join token of orders has the address of no member"
              next: "Its programs cannot start. Replace it with zmesh access rotate --overlap, or set ZMESH_CONNECT."
      - {eval_time: 3m, alertname: ZmeshCertificateExpires, exp_alerts: []}
      - eval_time: 6m
        alertname: ZmeshCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, instance: a, port: redis}
            exp_annotations:
              summary: "The certificate of the redis port of a expires in 1m 30s"
              next: "Replace its files. The port loads them without a restart."
      - {eval_time: 10m, alertname: ZmeshCertificateExpires, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'zmesh_redis_limited_total{job="zmesh", instance="a"}', values: '0x20 1x20 1+1x5'}
    alert_rule_test:
      - {eval_time: 30m, alertname: ZmeshRedisLimit, exp_alerts: []}
      - eval_time: 46m
        alertname: ZmeshRedisLimit
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh}
            exp_annotations:
              summary: "Redis commands or scripts keep exceeding a limit, so a queue may be stuck"
              next: "Raise the limit that the client's error names, for example with CONFIG SET work-limit."
  - interval: 1m
    input_series:
      - {series: 'zmesh_replica_stalled{job="zmesh", instance="a", service="kv"}', values: '0 1x3'}
      - {series: 'zmesh_replica_stalled{job="zmesh", instance="b", service="kv"}', values: '0x4'}
    alert_rule_test:
      - {eval_time: 1m, alertname: ZmeshStalled, exp_alerts: []}
      - eval_time: 2m
        alertname: ZmeshStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh, instance: a}
            exp_annotations:
              summary: "a is stalled: its disk or a thread does not respond"
              next: "Check its volume and the kernel log. The member resumes when the disk does."
  - interval: 1m
    input_series:
      - {series: 'zmesh_jobs_without_consumer{job="zmesh", topic="mails", group="g"}', values: '0x2 4x8'}
    alert_rule_test:
      - {eval_time: 7m, alertname: ZmeshNoConsumer, exp_alerts: []}
      - eval_time: 9m
        alertname: ZmeshNoConsumer
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, topic: mails, group: g}
            exp_annotations:
              summary: "Jobs of mails wait without a consumer"
              next: "Start a worker. A consumer group that should wait can be paused: zmesh log groups."
  - interval: 1m
    input_series:
      - {series: 'zmesh_group_oldest_waiting_seconds{job="zmesh", topic="mails", group="g"}', values: '0+60x20'}
      - {series: 'zmesh_group_members{job="zmesh", topic="mails", group="g"}', values: '1x20'}
      - {series: 'zmesh_group_oldest_waiting_seconds{job="zmesh", topic="idle", group="g"}', values: '0+60x20'}
      - {series: 'zmesh_group_members{job="zmesh", topic="idle", group="g"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 16m, alertname: ZmeshJobsWaiting, exp_alerts: []}
      - eval_time: 18m
        alertname: ZmeshJobsWaiting
        exp_alerts:
          - exp_labels: {severity: warning, job: zmesh, topic: mails, group: g}
            exp_annotations:
              summary: "Jobs of mails wait long for their workers"
              next: "Add workers, or find the limit or the queue that holds them back: zmesh job list."
  - interval: 1m
    input_series:
      - {series: 'zmesh_queue_stopped{job="zmesh", topic="mails", reason="stuck"}', values: '_x2 1x4'}
    alert_rule_test:
      - {eval_time: 2m, alertname: ZmeshQueueStopped, exp_alerts: []}
      - eval_time: 4m
        alertname: ZmeshQueueStopped
        exp_alerts:
          - exp_labels: {severity: critical, job: zmesh, topic: mails, reason: stuck}
            exp_annotations:
              summary: "The queue mails has stopped: stuck"
              next: "Find the cause and its remedy with zmesh job list."
