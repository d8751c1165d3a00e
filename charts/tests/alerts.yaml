# When each alert fires, and that none does in a drain or a roll: for `promtool test rules`. test_alerts.py puts the chart's rules beside it.
rule_files: [rules.yaml]
evaluation_interval: 30s

tests:
  - name: ShardNotServed fires a minute after a shard went, and not while a cluster is made
    interval: 30s
    input_series:
      - series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Ready", reason="Serving"}'
        values: 1x4 stale
      - series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Ready", reason="ShardsNotServing"}'
        values: _x4 0x20
      - series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="new", type="Ready", reason="NotFormed"}'
        values: 0x40
    alert_rule_test:
      - {eval_time: 3m, alertname: ShardNotServed}
      - eval_time: 3m30s
        alertname: ShardNotServed
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: critical}
            exp_annotations:
              summary: Clients of shop/sessions cannot reach some or all of its keys.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/ShardNotServed.md

  - name: DataLost fires at once and for an hour, for each loss
    interval: 1m
    input_series:
      - series: 'ringmaster_cachecluster_data_lost_timestamp_seconds{namespace="shop", cachecluster="sessions", instance="a"}'
        values: _x10 600x200 9000x200
    alert_rule_test:
      - {eval_time: 9m, alertname: DataLost}
      - eval_time: 11m
        alertname: DataLost
        exp_alerts: &lost
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: critical}
            exp_annotations:
              summary: Every copy of a shard of shop/sessions was lost at once, and acknowledged writes may be gone.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/DataLost.md
      - {eval_time: 71m, alertname: DataLost}
      - {eval_time: 213m, alertname: DataLost}

  - name: CopiesDiffer fires for an hour after a quick repair, and for as long as the condition lasts
    interval: 1m
    input_series:
      - series: 'ringmaster_copy_check_differences_total{namespace="shop", cachecluster="sessions", pod="sessions-1-0"}'
        values: 0x9 1x300
      - series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="CopiesDiffer", reason="RepairsFailed"}'
        values: _x100 1x100 stale
    alert_rule_test:
      - {eval_time: 9m, alertname: CopiesDiffer}
      - eval_time: 11m
        alertname: CopiesDiffer
        exp_alerts: &differ
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: Two copies of a shard of shop/sessions were found to hold different data.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/CopiesDiffer.md
      - {eval_time: 71m, alertname: CopiesDiffer}
      - {eval_time: 199m, alertname: CopiesDiffer, exp_alerts: *differ}
      - {eval_time: 203m, alertname: CopiesDiffer}

  - name: CopiesMissing fires after ten minutes
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_copies{namespace="shop", cachecluster="sessions"}', values: 2x5 1x30}
      - {series: 'ringmaster_cachecluster_copies_wanted{namespace="shop", cachecluster="sessions"}', values: 2x35}
    alert_rule_test:
      - {eval_time: 15m, alertname: CopiesMissing}
      - eval_time: 16m
        alertname: CopiesMissing
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: A shard of shop/sessions lacks copies (1 in sync). The next loss may cost data.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/CopiesMissing.md

  - name: ReplacementStuck fires after half an hour in which something kept the operator from going on, and not for what was put off
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_replacing{namespace="shop", cachecluster="sessions"}', values: 6x60}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Progressing", reason="Replacing"}', values: 1x5 stale}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Progressing", reason="Unschedulable"}', values: _x5 0x55}
      - {series: 'ringmaster_cachecluster_replacing{namespace="shop", cachecluster="paused"}', values: 6x60}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="paused", type="Progressing", reason="Paused"}', values: 0x60}
      - {series: 'ringmaster_cachecluster_replacing{namespace="shop", cachecluster="postponed"}', values: 6x60}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="postponed", type="Progressing", reason="WaitingForWindow"}', values: 0x60}
    alert_rule_test:
      - {eval_time: 35m, alertname: ReplacementStuck}
      - eval_time: 36m
        alertname: ReplacementStuck
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: 6 members of shop/sessions are waiting for replacement, but their spares cannot start.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/ReplacementStuck.md

  - name: MemoryFull fires after ten minutes above 90%, where nothing may be evicted
    interval: 1m
    input_series:
      - {series: 'ringmaster_used_bytes{namespace="shop", cachecluster="sessions", shard="0", pod="a"}', values: 92x30}
      - {series: 'ringmaster_max_bytes{namespace="shop", cachecluster="sessions", shard="0", pod="a"}', values: 100x30}
      - {series: 'ringmaster_info{namespace="shop", cachecluster="sessions", shard="0", pod="a", policy="noeviction", version="0.1.0"}', values: 1x30}
      - {series: 'ringmaster_used_bytes{namespace="shop", cachecluster="cache", shard="0", pod="b"}', values: 99x30}
      - {series: 'ringmaster_max_bytes{namespace="shop", cachecluster="cache", shard="0", pod="b"}', values: 100x30}
      - {series: 'ringmaster_info{namespace="shop", cachecluster="cache", shard="0", pod="b", policy="allkeys-lru", version="0.1.0"}', values: 1x30}
      - {series: 'ringmaster_used_bytes{namespace="shop", cachecluster="unlimited", shard="0", pod="c"}', values: 99x30}
      - {series: 'ringmaster_max_bytes{namespace="shop", cachecluster="unlimited", shard="0", pod="c"}', values: 0x30}
      - {series: 'ringmaster_info{namespace="shop", cachecluster="unlimited", shard="0", pod="c", policy="noeviction", version="0.1.0"}', values: 1x30}
      - {series: 'ringmaster_used_bytes{namespace="shop", cachecluster="tiered", shard="0", pod="d"}', values: 94x30}
      - {series: 'ringmaster_max_bytes{namespace="shop", cachecluster="tiered", shard="0", pod="d"}', values: 100x30}
      - {series: 'ringmaster_info{namespace="shop", cachecluster="tiered", shard="0", pod="d", policy="noeviction", version="0.1.0"}', values: 1x30}
      - {series: 'ringmaster_tier_used_bytes{namespace="shop", cachecluster="tiered", shard="0", pod="d"}', values: 200x30}
      - {series: 'ringmaster_tier_size_bytes{namespace="shop", cachecluster="tiered", shard="0", pod="d"}', values: 400x30}
      - {series: 'ringmaster_tier_exhausted{namespace="shop", cachecluster="tiered", shard="0", pod="d"}', values: 0x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: MemoryFull}
      - eval_time: 10m
        alertname: MemoryFull
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, shard: "0", severity: warning}
            exp_annotations:
              summary: Shard 0 of shop/sessions is 92% full. It refuses writes when it is full.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/MemoryFull.md

  - name: BucketRefuses fires after five minutes of refusals, and not for a burst
    interval: 1m
    input_series:
      - {series: 'ringmaster_bucket_refusals_total{namespace="shop", cachecluster="shared", pod="a", bucket="jobs", limit="memory"}', values: 0+10x10 100x10}
      - {series: 'ringmaster_bucket_refusals_total{namespace="shop", cachecluster="shared", pod="a", bucket="pages", limit="rate"}', values: 0 500x20}
    alert_rule_test:
      - {eval_time: 5m, alertname: BucketRefuses}
      - eval_time: 6m
        alertname: BucketRefuses
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: shared, bucket: jobs, limit: memory, severity: warning}
            exp_annotations:
              summary: The bucket jobs of shop/shared refuses requests that exceed its memory limit.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/BucketRefuses.md
      - {eval_time: 15m, alertname: BucketRefuses}

  - name: a volume that fills up fires VolumeAlmostFull and then NotPersistent, and a roll to volumes neither
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Persistent", reason="VolumeAlmostFull"}', values: 1x14 stale}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Persistent", reason="VolumeFull"}', values: _x15 0x20}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="rolled", type="Persistent", reason="StorageChanging"}', values: 0x35}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sound", type="Persistent", reason="OnDisk"}', values: 1x35}
    alert_rule_test:
      - {eval_time: 9m, alertname: VolumeAlmostFull}
      - eval_time: 10m
        alertname: VolumeAlmostFull
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: A volume of shop/sessions is at least 80% full. Its member stops writing to it when it is full.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/VolumeAlmostFull.md
      - {eval_time: 24m, alertname: NotPersistent}
      - eval_time: 25m
        alertname: NotPersistent
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: A copy of shop/sessions does not write to its disk. A power cut may cost more than storage.sync allows.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/NotPersistent.md

  - name: ClientsRefused fires after ten minutes, and not for a moment's rush
    interval: 1m
    input_series:
      - {series: 'ringmaster_connections_refused_total{namespace="shop", cachecluster="sessions", pod="a"}', values: 0x3 1+1x40}
      - {series: 'ringmaster_connections_refused_total{namespace="shop", cachecluster="rush", pod="b"}', values: 0x3 500x40}
    alert_rule_test:
      - {eval_time: 13m, alertname: ClientsRefused}
      - eval_time: 15m
        alertname: ClientsRefused
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: Members of shop/sessions are refusing clients because too many are connected.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/ClientsRefused.md

  - name: CertificateExpires fires when less than a tenth of its time is left
    interval: 5m
    input_series:
      - {series: 'ringmaster_certificate_not_before_timestamp_seconds{namespace="shop", cachecluster="sessions", pod="a"}', values: 0x320}
      - {series: 'ringmaster_certificate_not_after_timestamp_seconds{namespace="shop", cachecluster="sessions", pod="a"}', values: 100000x320}
      - {series: 'ringmaster_certificate_not_before_timestamp_seconds{namespace="shop", cachecluster="renewed", pod="b"}', values: 0x240 70000x80}
      - {series: 'ringmaster_certificate_not_after_timestamp_seconds{namespace="shop", cachecluster="renewed", pod="b"}', values: 100000x240 200000x80}
    alert_rule_test:
      - {eval_time: 1505m, alertname: CertificateExpires}
      - eval_time: 1520m
        alertname: CertificateExpires
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: The certificate of shop/sessions is about to expire (8.8% of its time is left). TLS clients cannot connect after that.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/CertificateExpires.md

  - name: CertificateWrong fires after ten minutes, and not while a certificate is being issued
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_certificate_wrong{namespace="shop", cachecluster="sessions"}', values: 0x2 1x20}
      - {series: 'ringmaster_cachecluster_certificate_wrong{namespace="shop", cachecluster="new"}', values: 1x3 0x20}
    alert_rule_test:
      - {eval_time: 12m, alertname: CertificateWrong}
      - eval_time: 14m
        alertname: CertificateWrong
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: The Secret with the certificate of shop/sessions is missing or wrong. Clients over TLS may not reach new members.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/CertificateWrong.md

  - name: MetricsMissing fires after ten minutes without an answer, also where Prometheus knows no member, and not for a lost node
    interval: 1m
    input_series:
      - {series: 'up{namespace="shop", cachecluster="blocked", pod="a"}', values: 1x3 0x30}
      - {series: 'up{namespace="shop", cachecluster="blocked", pod="b"}', values: 1x33}
      - {series: 'ringmaster_cachecluster_shards{namespace="shop", cachecluster="blocked"}', values: 1x33}
      - {series: 'ringmaster_cachecluster_copies{namespace="shop", cachecluster="blocked"}', values: 2x33}
      - {series: 'ringmaster_cachecluster_shards{namespace="shop", cachecluster="unknown"}', values: 3x33}
      - {series: 'ringmaster_cachecluster_copies{namespace="shop", cachecluster="unknown"}', values: 2x33}
      # The pod of the lost node stays until the node is back. Another member has its place.
      - {series: 'up{namespace="shop", cachecluster="lost-node", pod="a"}', values: 0x33}
      - {series: 'up{namespace="shop", cachecluster="lost-node", pod="b"}', values: 1x33}
      - {series: 'up{namespace="shop", cachecluster="lost-node", pod="c"}', values: 1x33}
      - {series: 'ringmaster_cachecluster_shards{namespace="shop", cachecluster="lost-node"}', values: 1x33}
      - {series: 'ringmaster_cachecluster_copies{namespace="shop", cachecluster="lost-node"}', values: 2x33}
    alert_rule_test:
      - {eval_time: 9m, alertname: MetricsMissing}
      - eval_time: 14m
        alertname: MetricsMissing
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: blocked, severity: warning}
            exp_annotations:
              summary: Prometheus scrapes too few members of shop/blocked (1), so other alerts may stay silent.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/MetricsMissing.md
          - exp_labels: {namespace: shop, cachecluster: unknown, severity: warning}
            exp_annotations:
              summary: Prometheus scrapes too few members of shop/unknown (0), so other alerts may stay silent.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/MetricsMissing.md

  - name: OperatorMissing fires after five minutes without a leader, whatever other releases do
    interval: 30s
    input_series:
      - {series: 'ringmaster_operator_leads{namespace="ringmaster-system", service="ringmaster-metrics", pod="a"}', values: 1x10 stale}
      - {series: 'ringmaster_operator_leads{namespace="ringmaster-system", service="ringmaster-metrics", pod="standby"}', values: 0x60}
      - {series: 'ringmaster_operator_leads{namespace="other", service="ringmaster-metrics", pod="b"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 10m, alertname: OperatorMissing}
      - eval_time: 11m
        alertname: OperatorMissing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: No Ringmaster operator leads. Caches keep serving, but lost members are not replaced, and drains wait.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/OperatorMissing.md

  - name: NamespaceUnwatched names the namespace that the leader cannot watch
    interval: 1m
    input_series:
      - {series: 'ringmaster_operator_watches{namespace="ringmaster-system", service="ringmaster-metrics", watched_namespace="gone"}', values: 0x10}
      - {series: 'ringmaster_operator_watches{namespace="ringmaster-system", service="ringmaster-metrics", watched_namespace="shop"}', values: 1x10}
    alert_rule_test:
      - {eval_time: 4m, alertname: NamespaceUnwatched}
      - eval_time: 6m
        alertname: NamespaceUnwatched
        exp_alerts:
          - exp_labels: {watched_namespace: gone, severity: warning}
            exp_annotations:
              summary: The Ringmaster operator cannot watch the namespace "gone", so it does not manage the caches there.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/NamespaceUnwatched.md

  - name: TlsHandshakesFail fires for failures that go on, and not for one burst
    interval: 30s
    input_series:
      - {series: 'ringmaster_tls_handshake_failures_total{namespace="shop", cachecluster="sessions", pod="a"}', values: 0+5x40}
      - {series: 'ringmaster_tls_handshake_failures_total{namespace="shop", cachecluster="scanned", pod="b"}', values: 0 0 90x38}
    alert_rule_test:
      - {eval_time: 9m, alertname: TlsHandshakesFail}
      - eval_time: 12m
        alertname: TlsHandshakesFail
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: Clients of shop/sessions keep failing the TLS handshake, perhaps because a CA was renewed.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/TlsHandshakesFail.md

  - name: ClusterStalled fires after a quarter of an hour with a refused spec, or without an observation
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_observed{namespace="shop", cachecluster="sessions"}', values: 1x40}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Stalled", reason="InvalidSpec"}', values: 1x17 stale}
      - {series: 'ringmaster_cachecluster_observed{namespace="shop", cachecluster="jobs"}', values: 1x19 0x20}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="pages", type="Stalled", reason="RollAborted"}', values: 1x40}
    alert_rule_test:
      - {eval_time: 14m, alertname: ClusterStalled}
      - eval_time: 16m
        alertname: ClusterStalled
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: The operator cannot apply the spec of shop/sessions, or cannot observe the cluster.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/ClusterStalled.md
      - eval_time: 36m
        alertname: ClusterStalled
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: jobs, severity: warning}
            exp_annotations:
              summary: The operator cannot apply the spec of shop/jobs, or cannot observe the cluster.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/ClusterStalled.md

  - name: RollAborted fires at once, and ends when the specification is changed
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_roll_aborted{namespace="shop", cachecluster="sessions", pod="a"}', values: 0x2 1x10 0x5}
    alert_rule_test:
      - {eval_time: 2m, alertname: RollAborted}
      - eval_time: 3m
        alertname: RollAborted
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: The new image of shop/sessions failed in its canary. The other members keep the previous image.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/RollAborted.md
      - {eval_time: 14m, alertname: RollAborted}

  - name: BackupFailed fires ten minutes after a backup has failed, and ends with the next one that is completed
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_backup_failed{namespace="shop", cachecluster="sessions"}', values: 0x4 1x15 0x10}
    alert_rule_test:
      - {eval_time: 14m, alertname: BackupFailed}
      - eval_time: 16m
        alertname: BackupFailed
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: The last backup of shop/sessions has failed.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/BackupFailed.md
      - {eval_time: 22m, alertname: BackupFailed}

  - name: MemoryPressure fires when writes are slowed for five minutes, and not for defragmentation
    interval: 1m
    input_series:
      - {series: 'ringmaster_memory_pressure{namespace="shop", cachecluster="sessions", pod="a"}', values: 0x4 2 3 1 2x8 1x10}
      - {series: 'ringmaster_memory_pressure{namespace="shop", cachecluster="compacting", pod="b"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: MemoryPressure}
      - eval_time: 11m
        alertname: MemoryPressure
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: A member of shop/sessions is close to its container's memory limit. It slows writes, and may evict keys or refuse writes.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/MemoryPressure.md
      - {eval_time: 22m, alertname: MemoryPressure}

  - name: BackupOverdue fires 15 minutes after a backup was due, and ends when one completes
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_backup_due_timestamp_seconds{namespace="shop", cachecluster="sessions"}', values: 300x29 90000x10}
    alert_rule_test:
      - {eval_time: 19m, alertname: BackupOverdue}
      - eval_time: 22m
        alertname: BackupOverdue
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: No backup of shop/sessions has completed since the last scheduled one was due.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/BackupOverdue.md
      - {eval_time: 32m, alertname: BackupOverdue}

  - name: RestoreStuck fires for a restore that keeps failing, and not for a long one
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Restored", reason="Restoring"}', values: 0x24 stale}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Progressing", reason="BackupMissing"}', values: 0x5 stale _ 0x16 stale}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="large", type="Restored", reason="Restoring"}', values: 0x40}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="large", type="Progressing", reason="Working"}', values: 1x40}
    alert_rule_test:
      - {eval_time: 14m, alertname: RestoreStuck}
      - eval_time: 16m
        alertname: RestoreStuck
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: critical}
            exp_annotations:
              summary: The restore of shop/sessions keeps failing. Clients get LOADING until it succeeds.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/RestoreStuck.md
      - {eval_time: 27m, alertname: RestoreStuck}

  - name: FollowStuck fires for a copy that keeps failing, and nothing for one that takes long or follows for long
    interval: 1m
    input_series:
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="CaughtUp", reason="SourceUnreachable"}', values: 0x24 stale}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="large", type="CaughtUp", reason="NoBridge"}', values: 0 stale}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="large", type="CaughtUp", reason="Copying"}', values: _ 0x40}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="patient", type="CaughtUp", reason="Following"}', values: 1x40}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="patient", type="Ready", reason="Forwarding"}', values: 1x40}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="patient", type="Progressing", reason="Settled"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 14m, alertname: FollowStuck}
      - eval_time: 16m
        alertname: FollowStuck
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: The copy in shop/sessions does not catch up with its source, so it cannot cut over.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/FollowStuck.md
      - {eval_time: 27m, alertname: FollowStuck}
      - {eval_time: 39m, alertname: RestoreStuck}
      - {eval_time: 39m, alertname: ShardNotServed}

  - name: Paused fires after a day, whichever operator tells of it
    interval: 5m
    input_series:
      - {series: 'ringmaster_cachecluster_paused{namespace="shop", cachecluster="sessions", pod="a"}', values: 1x100 stale}
      - {series: 'ringmaster_cachecluster_paused{namespace="shop", cachecluster="sessions", pod="b"}', values: _x102 1x300}
    alert_rule_test:
      - {eval_time: 23h50m, alertname: Paused}
      - eval_time: 24h10m
        alertname: Paused
        exp_alerts:
          - exp_labels: {namespace: shop, cachecluster: sessions, severity: warning}
            exp_annotations:
              summary: Maintenance of shop/sessions has been paused for a day. Lost members are not replaced.
              runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/Paused.md

  # An hour of a roll: six members one after the other, each with a spare that takes its time to start. Handovers leave a shard without a
  # primary for a moment, the operator is replaced as well, and clients connect anew.
  - name: no alert fires while members are replaced
    interval: 30s
    input_series:
      - {series: 'ringmaster_cachecluster_shards{namespace="shop", cachecluster="sessions"}', values: 3x19 2 3x19 2 3x80}
      - {series: 'ringmaster_cachecluster_shards_wanted{namespace="shop", cachecluster="sessions"}', values: 3x120}
      - {series: 'ringmaster_cachecluster_copies{namespace="shop", cachecluster="sessions"}', values: 2x120}
      - {series: 'ringmaster_cachecluster_copies_wanted{namespace="shop", cachecluster="sessions"}', values: 2x120}
      - {series: 'ringmaster_cachecluster_replacing{namespace="shop", cachecluster="sessions"}', values: 6x20 5x20 4x20 3x20 2x20 1x20}
      - {series: 'ringmaster_cachecluster_paused{namespace="shop", cachecluster="sessions"}', values: 0x120}
      - {series: 'ringmaster_cachecluster_roll_aborted{namespace="shop", cachecluster="sessions"}', values: 0x120}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Ready", reason="Serving"}', values: 1x19 stale 1x19 stale 1x80}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Ready", reason="ShardsNotServing"}', values: _x19 0 stale _x18 0 stale}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Progressing", reason="Replacing"}', values: 1x30 stale _x10 1x80}
      - {series: 'ringmaster_cachecluster_condition{namespace="shop", cachecluster="sessions", type="Progressing", reason="ContainerCreating"}', values: _x31 0x9 stale}
      - {series: 'ringmaster_operator_leads{namespace="ringmaster-system", service="ringmaster-metrics", pod="a"}', values: 1x50 stale}
      - {series: 'ringmaster_operator_leads{namespace="ringmaster-system", service="ringmaster-metrics", pod="b"}', values: _x54 1x66}
      - {series: 'up{namespace="shop", cachecluster="sessions", shard="0", pod="a"}', values: 1x120}
      - {series: 'up{namespace="shop", cachecluster="sessions", shard="0", pod="b"}', values: 1x20 0 stale}
      - {series: 'up{namespace="shop", cachecluster="sessions", shard="0", pod="c"}', values: _x10 0x2 1x108}
      - {series: 'up{namespace="shop", cachecluster="sessions", shard="1", pod="d"}', values: 1x120}
      - {series: 'up{namespace="shop", cachecluster="sessions", shard="1", pod="e"}', values: 1x120}
      - {series: 'up{namespace="shop", cachecluster="sessions", shard="2", pod="f"}', values: 1x120}
      - {series: 'up{namespace="shop", cachecluster="sessions", shard="2", pod="g"}', values: 1x120}
      - {series: 'ringmaster_connections_refused_total{namespace="shop", cachecluster="sessions", pod="a"}', values: 0x120}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h}
