# `cluster` is the Kubernetes cluster, where a Prometheus knows several. OPERATOR stands for the labels of this release's
# operator. Series are added up over operators: after an upgrade another pod tells the same.
groups:
  - name: ringmaster
    rules:
      - alert: ShardNotServed
        # A cluster that was never formed, or is being restored, has lost nothing yet: see CopiesMissing.
        expr: |
          max by (cluster, namespace, cachecluster) (
            ringmaster_cachecluster_condition{type="Ready", reason!~"NotFormed|Restoring"}
          ) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Clients of {{ $labels.namespace }}/{{ $labels.cachecluster }} cannot reach some or all of its keys.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/ShardNotServed.md

      - alert: DataLost
        # The condition stays for as long as the cluster lives. The alert tells of each loss, for an hour.
        expr: |
          time() - max by (cluster, namespace, cachecluster) (
            ringmaster_cachecluster_data_lost_timestamp_seconds
          ) < 3600
        labels: {severity: critical}
        annotations:
          summary: Every copy of a shard of {{ $labels.namespace }}/{{ $labels.cachecluster }} was lost at once, and acknowledged writes may be gone.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/DataLost.md

      - alert: CopiesMissing
        expr: |
          max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_copies)
            < max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_copies_wanted)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A shard of {{ $labels.namespace }}/{{ $labels.cachecluster }} lacks copies ({{ $value }} in sync). The next loss may cost data.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/CopiesMissing.md

      - alert: CopiesDiffer
        # A repair may be over between two scrapes, so the members' counter keeps the alert up for an hour.
        expr: |
          max by (cluster, namespace, cachecluster) (
            ringmaster_cachecluster_condition{type="CopiesDiffer"}
              or increase(ringmaster_copy_check_differences_total[1h])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: Two copies of a shard of {{ $labels.namespace }}/{{ $labels.cachecluster }} were found to hold different data.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/CopiesDiffer.md

      - alert: ReplacementStuck
        # A long roll or a large sync is no reason: `Progressing` stays True while there is anything to do. Nor is what somebody put off.
        expr: |
          max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_replacing) > 0
            and on (cluster, namespace, cachecluster)
          max by (cluster, namespace, cachecluster) (
            ringmaster_cachecluster_condition{type="Progressing", reason!~"Paused|WaitingForWindow"}
          ) == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} members of {{ $labels.namespace }}/{{ $labels.cachecluster }} are waiting for replacement, but their spares cannot start.'
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/ReplacementStuck.md

      - alert: ClusterStalled
        # An aborted update has an alert of its own.
        expr: |
          max by (cluster, namespace, cachecluster) (
            ringmaster_cachecluster_condition{type="Stalled", reason!="RollAborted"} == 1
              or 1 - ringmaster_cachecluster_observed
          ) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The operator cannot apply the spec of {{ $labels.namespace }}/{{ $labels.cachecluster }}, or cannot observe the cluster.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/ClusterStalled.md

      - alert: RollAborted
        expr: |
          max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_roll_aborted) == 1
        labels: {severity: warning}
        annotations:
          summary: The new image of {{ $labels.namespace }}/{{ $labels.cachecluster }} failed in its canary. The other members keep the previous image.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/RollAborted.md

      - alert: MemoryFull
        # Where keys may be evicted, a full cache is a good one. So is full memory while a disk tier has room.
        expr: |
          max by (cluster, namespace, cachecluster, shard) (
            ringmaster_used_bytes / (ringmaster_max_bytes > 0)
              and ignoring (version, policy) ringmaster_info{policy="noeviction"}
              unless (ringmaster_tier_used_bytes / ringmaster_tier_size_bytes < 0.9 and ringmaster_tier_exhausted == 0)
          ) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Shard {{ $labels.shard }} of {{ $labels.namespace }}/{{ $labels.cachecluster }} is {{ $value | humanizePercentage }} full. It refuses writes when it is full.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/MemoryFull.md

      - alert: BucketRefuses
        # A bucket that evicts is a cache at work. One that refuses makes its application fail.
        expr: |
          sum by (cluster, namespace, cachecluster, bucket, limit) (rate(ringmaster_bucket_refusals_total[3m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The bucket {{ $labels.bucket }} of {{ $labels.namespace }}/{{ $labels.cachecluster }} refuses requests that exceed its {{ $labels.limit }} limit.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/BucketRefuses.md

      - alert: MemoryPressure
        # At level 1 a member only defragments harder, which clients do not notice. The level may fall back for moments.
        expr: |
          max by (cluster, namespace, cachecluster) (max_over_time(ringmaster_memory_pressure[2m])) >= 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A member of {{ $labels.namespace }}/{{ $labels.cachecluster }} is close to its container's memory limit. It slows writes, and may evict keys or refuse writes.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/MemoryPressure.md

      - alert: NotPersistent
        # Only clusters with storage have the condition. Other alerts tell of a cluster without a ring, and of a roll that does not end.
        expr: |
          max by (cluster, namespace, cachecluster) (
            ringmaster_cachecluster_condition{type="Persistent", reason!~"NotFormed|RingUnknown|StorageChanging"}
          ) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A copy of {{ $labels.namespace }}/{{ $labels.cachecluster }} does not write to its disk. A power cut may cost more than storage.sync allows.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/NotPersistent.md

      - alert: VolumeAlmostFull
        expr: |
          max by (cluster, namespace, cachecluster) (
            ringmaster_cachecluster_condition{type="Persistent", reason="VolumeAlmostFull"}
          ) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A volume of {{ $labels.namespace }}/{{ $labels.cachecluster }} is at least 80% full. Its member stops writing to it when it is full.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/VolumeAlmostFull.md

      - alert: BackupFailed
        expr: |
          max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_backup_failed) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The last backup of {{ $labels.namespace }}/{{ $labels.cachecluster }} has failed.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/BackupFailed.md

      - alert: BackupOverdue
        # Also fires if no backup ever starts, as with an invalid schedule.
        expr: |
          time() > max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_backup_due_timestamp_seconds)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: No backup of {{ $labels.namespace }}/{{ $labels.cachecluster }} has completed since the last scheduled one was due.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/BackupOverdue.md

      - alert: RestoreStuck
        # A long restore raises no alert. A failing one looks healthy for moments during each attempt.
        expr: |
          max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_condition{type="Restored"}) == 0
            and on (cluster, namespace, cachecluster)
          min by (cluster, namespace, cachecluster) (
            min_over_time(ringmaster_cachecluster_condition{type="Progressing", reason!="Paused"}[10m])
          ) == 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The restore of {{ $labels.namespace }}/{{ $labels.cachecluster }} keeps failing. Clients get LOADING until it succeeds.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/RestoreStuck.md

      - alert: FollowStuck
        # A long first copy raises no alert. A failing one looks healthy during each attempt.
        expr: |
          max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_condition{type="CaughtUp"}) == 0
            and on (cluster, namespace, cachecluster)
          min by (cluster, namespace, cachecluster) (
            min_over_time(ringmaster_cachecluster_condition{type="CaughtUp", reason!~"Copying|NotFormed"}[10m])
          ) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The copy in {{ $labels.namespace }}/{{ $labels.cachecluster }} does not catch up with its source, so it cannot cut over.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/FollowStuck.md

      - alert: ClientsRefused
        expr: |
          sum by (cluster, namespace, cachecluster) (increase(ringmaster_connections_refused_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Members of {{ $labels.namespace }}/{{ $labels.cachecluster }} are refusing clients because too many are connected.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/ClientsRefused.md

      - alert: TlsHandshakesFail
        expr: |
          sum by (cluster, namespace, cachecluster) (increase(ringmaster_tls_handshake_failures_total[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Clients of {{ $labels.namespace }}/{{ $labels.cachecluster }} keep failing the TLS handshake, perhaps because a CA was renewed.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/TlsHandshakesFail.md

      - alert: CertificateExpires
        # cert-manager renews when a third is left, or a sixth in its own example. The chart replaces the threshold.
        expr: |
          min by (cluster, namespace, cachecluster) (
            (ringmaster_certificate_not_after_timestamp_seconds - time())
              / (ringmaster_certificate_not_after_timestamp_seconds - ringmaster_certificate_not_before_timestamp_seconds)
          ) < 10 / 100
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.namespace }}/{{ $labels.cachecluster }} is about to expire ({{ $value | humanizePercentage }} of its time is left). TLS clients cannot connect after that.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/CertificateExpires.md

      - alert: CertificateWrong
        # Members keep their certificate, so nothing else shows it before they are replaced.
        expr: |
          max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_certificate_wrong) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The Secret with the certificate of {{ $labels.namespace }}/{{ $labels.cachecluster }} is missing or wrong. Clients over TLS may not reach new members.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/CertificateWrong.md

      - alert: MetricsMissing
        # Compared with the members that the operator knows to be in sync: a pod on a lost node answers nobody, and need not.
        expr: |
          (
            sum by (cluster, namespace, cachecluster) (up{cachecluster!=""})
              or max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_shards) * 0
          ) < max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_shards)
            * max by (cluster, namespace, cachecluster) (ringmaster_cachecluster_copies)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus scrapes too few members of {{ $labels.namespace }}/{{ $labels.cachecluster }} ({{ $value }}), so other alerts may stay silent.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/MetricsMissing.md

      - alert: OperatorMissing
        expr: |
          absent(ringmaster_operator_leads{OPERATOR} == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No Ringmaster operator leads. Caches keep serving, but lost members are not replaced, and drains wait.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/OperatorMissing.md

      - alert: NamespaceUnwatched
        expr: |
          max by (cluster, watched_namespace) (ringmaster_operator_watches{OPERATOR}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The Ringmaster operator cannot watch the namespace "{{ $labels.watched_namespace }}", so it does not manage the caches there.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/NamespaceUnwatched.md

      - alert: Paused
        # Bridges the moment in which another operator takes over.
        expr: |
          max by (cluster, namespace, cachecluster) (max_over_time(ringmaster_cachecluster_paused[15m])) == 1
        for: 24h
        labels: {severity: warning}
        annotations:
          summary: Maintenance of {{ $labels.namespace }}/{{ $labels.cachecluster }} has been paused for a day. Lost members are not replaced.
          runbook_url: https://github.com/ringmaster-cache/ringmaster/blob/main/docs/runbooks/Paused.md
