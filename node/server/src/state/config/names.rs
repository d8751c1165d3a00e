//! Tables of Valkey 9.1's settings: the type of each value, and why some cannot be changed here.
//!
//! The values are Valkey's defaults, or the ones that apply on every member. `config` substitutes the values that
//! depend on the member.

use super::ValueType::{self, Bytes, Integer, OneOf, Text, YesNo};

const MAX: i64 = i64::MAX;

/// Settings for Valkey's internals: storage, expiry, eviction, persistence, replication, failure detection and logging.
/// Members implement these differently, and no application depends on the settings for correctness, so every valid
/// value is accepted and shown.
pub(super) const WITHOUT_EFFECT: &[(&str, &str, ValueType)] = &[
    ("active-defrag-cycle-max", "25", Integer(1, 99)),
    ("active-defrag-cycle-min", "1", Integer(1, 99)),
    ("active-defrag-cycle-us", "500", Integer(0, 100_000)),
    ("active-defrag-ignore-bytes", "104857600", Bytes),
    ("active-defrag-max-scan-fields", "1000", Integer(1, MAX)),
    ("active-defrag-threshold-lower", "10", Integer(0, 1000)),
    ("active-defrag-threshold-upper", "100", Integer(0, 1000)),
    ("active-expire-effort", "1", Integer(1, 10)),
    ("activerehashing", "yes", YesNo),
    ("aof-load-truncated", "yes", YesNo),
    ("aof-rewrite-incremental-fsync", "yes", YesNo),
    ("aof-timestamp-enabled", "no", YesNo),
    ("aof-use-rdb-preamble", "yes", YesNo),
    ("appendfsync", "everysec", OneOf(&["everysec", "always", "no"])),
    ("auto-aof-rewrite-min-size", "67108864", Bytes),
    ("auto-aof-rewrite-percentage", "100", Integer(0, MAX)),
    ("availability-zone", "", Text),
    ("cluster-allow-pubsubshard-when-down", "yes", YesNo),
    ("cluster-allow-replica-migration", "yes", YesNo),
    ("cluster-blacklist-ttl", "60", Integer(0, MAX)),
    ("cluster-link-sendbuf-limit", "0", Bytes),
    ("cluster-manual-failover-timeout", "5000", Integer(1, MAX)),
    ("cluster-migration-barrier", "1", Integer(0, MAX)),
    ("cluster-node-timeout", "15000", Integer(0, MAX)),
    ("cluster-replica-validity-factor", "10", Integer(0, MAX)),
    ("cluster-slot-migration-log-max-len", "1000", Integer(0, MAX)),
    ("crash-log-enabled", "yes", YesNo),
    ("crash-memcheck-enabled", "yes", YesNo),
    ("dual-channel-replication-enabled", "no", YesNo),
    ("extended-redis-compatibility", "yes", YesNo),
    ("hash-max-listpack-entries", "512", Integer(0, MAX)),
    ("hash-max-listpack-value", "64", Bytes),
    ("hide-user-data-from-log", "yes", YesNo),
    ("hll-sparse-max-bytes", "3000", Bytes),
    ("hz", "10", Integer(0, MAX)),
    ("ignore-warnings", "", Text),
    ("jemalloc-bg-thread", "yes", YesNo),
    ("lazyfree-lazy-eviction", "yes", YesNo),
    ("lazyfree-lazy-expire", "yes", YesNo),
    ("lazyfree-lazy-server-del", "yes", YesNo),
    ("lazyfree-lazy-user-del", "yes", YesNo),
    ("lazyfree-lazy-user-flush", "yes", YesNo),
    ("lfu-decay-time", "1", Integer(0, MAX)),
    ("lfu-log-factor", "10", Integer(0, MAX)),
    ("list-compress-depth", "0", Integer(0, MAX)),
    ("list-max-listpack-size", "-2", Integer(-2_147_483_648, 2_147_483_647)),
    ("log-format", "legacy", OneOf(&["legacy", "logfmt"])),
    ("log-timestamp-format", "legacy", OneOf(&["legacy", "iso8601", "milliseconds"])),
    ("loglevel", "notice", OneOf(&["debug", "verbose", "notice", "warning", "nothing"])),
    ("max-new-connections-per-cycle", "10", Integer(1, 1000)),
    ("max-new-tls-connections-per-cycle", "1", Integer(1, 1000)),
    ("maxmemory-eviction-tenacity", "10", Integer(0, 100)),
    ("maxmemory-samples", "5", Integer(1, 64)),
    ("no-appendfsync-on-rewrite", "no", YesNo),
    ("oom-score-adj", "no", OneOf(&["no", "yes", "relative", "absolute"])),
    ("oom-score-adj-values", "0 200 800", Text),
    ("prefetch-batch-max-size", "16", Integer(0, 128)),
    ("proc-title-template", "{title} {listen-addr} {server-mode}", Text),
    ("propagation-error-behavior", "ignore", OneOf(&["ignore", "panic", "panic-on-replicas"])),
    ("rdb-del-sync-files", "no", YesNo),
    ("rdb-save-incremental-fsync", "yes", YesNo),
    ("rdb-version-check", "strict", OneOf(&["strict", "relaxed"])),
    ("rdbcompression", "yes", YesNo),
    ("repl-backlog-size", "10485760", Bytes),
    ("repl-backlog-ttl", "3600", Integer(0, MAX)),
    ("repl-disable-tcp-nodelay", "no", YesNo),
    ("repl-diskless-load", "disabled", OneOf(&["disabled", "on-empty-db", "swapdb", "flush-before-load"])),
    ("repl-diskless-sync", "yes", YesNo),
    ("repl-diskless-sync-delay", "5", Integer(0, MAX)),
    ("repl-diskless-sync-max-replicas", "0", Integer(0, MAX)),
    ("repl-ping-replica-period", "10", Integer(1, MAX)),
    ("repl-timeout", "60", Integer(1, MAX)),
    ("replica-ignore-disk-write-errors", "no", YesNo),
    ("replica-ignore-maxmemory", "yes", YesNo),
    ("replica-lazy-flush", "yes", YesNo),
    ("set-max-intset-entries", "512", Integer(0, MAX)),
    ("set-max-listpack-entries", "128", Integer(0, MAX)),
    ("set-max-listpack-value", "64", Integer(0, MAX)),
    ("shutdown-on-sigint", "default", Text),
    ("shutdown-on-sigterm", "default", Text),
    ("shutdown-timeout", "10", Integer(0, MAX)),
    ("slot-migration-max-failover-repl-bytes", "0", Integer(-1, MAX)),
    ("stop-writes-on-bgsave-error", "yes", YesNo),
    ("stream-node-max-bytes", "4096", Bytes),
    ("stream-node-max-entries", "100", Integer(0, MAX)),
    ("zset-max-listpack-entries", "128", Integer(0, MAX)),
    ("zset-max-listpack-value", "64", Bytes),
];

/// Fixed settings, written as `name=value` and grouped by the reason why other values are refused.
pub(super) const FIXED: &[(&str, &str)] = &[
    (
        "it is chosen when a member starts",
        "aclfile= always-show-logo=no aof-rewrite-cpulist= appenddirname= appendfilename= bgsave-cpulist= bio-cpulist= \
         cluster-config-file= cluster-config-save-behavior=sync cluster-port=0 daemonize=no \
         disable-thp=no enable-debug-command=no enable-module-command=no enable-protected-configs=no hash-seed= logfile= mptcp=no \
         pidfile= rdbchecksum=no rdma-completion-vector=-1 rdma-rx-size=1048576 repl-mptcp=no server-cpulist= set-proc-title=no \
         socket-mark-id=0 supervised=no syslog-enabled=no syslog-facility=local0 syslog-ident= tcp-backlog=1024 unixsocket= \
         unixsocketgroup= unixsocketperm=0",
    ),
    ("there are always 16 databases", "cluster-databases=16 databases=16"),
    (
        "whether members keep data on disks is set by 'storage' of the CacheCluster, or --dir of a standalone server",
        "appendonly=no dbfilename= dir= save=",
    ),
    (
        "members are found by their pods' addresses and the cluster's Services",
        "bind= bind-source-addr= cluster-announce-bus-port=0 cluster-announce-client-ipv4= \
         cluster-announce-client-ipv6= cluster-announce-client-port=0 cluster-announce-client-tls-port=0 cluster-announce-hostname= \
         cluster-announce-human-nodename= cluster-announce-ip= cluster-announce-port=0 cluster-announce-tls-port=0 \
         cluster-preferred-endpoint-type=ip port=0 rdma-bind= rdma-port=0 replica-announce-ip= replica-announce-port=0 \
         replica-announced=yes",
    ),
    (
        "TLS is a matter of the resource: spec.tls",
        "tls-auth-clients=yes tls-auth-clients-user=off tls-auto-reload-interval=0 tls-ca-cert-dir= tls-ca-cert-file= tls-cert-file= \
         tls-ciphers= tls-ciphersuites= tls-client-cert-file= tls-client-key-file= tls-client-key-file-pass= tls-cluster=no \
         tls-dh-params-file= tls-key-file= tls-key-file-pass= tls-port=0 tls-prefer-server-ciphers=no tls-protocols= \
         tls-replication=no tls-session-cache-size=20480 tls-session-cache-timeout=300 tls-session-caching=yes",
    ),
    (
        "the operator decides who copies whom and who takes writes",
        "cluster-replica-no-failover=no import-mode=no primaryauth= primaryuser= replica-priority=100 replica-read-only=yes \
         replica-serve-stale-data=no replicaof=",
    ),
    (
        "each shard is served for as long as it has a primary with a lease, whatever becomes of the others",
        "cluster-allow-reads-when-down=no cluster-require-full-coverage=no",
    ),
    ("clusterMode of the CacheCluster decides this", "cluster-enabled=no"),
    ("change memory.max of the CacheCluster instead", "maxmemory=0"),
    ("change memory.policy of the CacheCluster instead", "maxmemory-policy=noeviction"),
    ("change threads of the CacheCluster instead", "io-threads=1"),
    ("change the Secret that auth.passwordSecret of the CacheCluster names", "protected-mode=no requirepass="),
    ("change consistency.minInSync of the CacheCluster instead", "min-replicas-to-write=0"),
    ("change consistency.copyLagMs of the CacheCluster instead", "min-replicas-max-lag=10"),
    ("give each user its channels, or set it in a standalone server's file", "acl-pubsub-default=resetchannels"),
    ("texts are compared byte by byte", "locale-collate="),
];

/// Aliases, from before Valkey or from before a setting was renamed.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("aof_rewrite_cpulist", "aof-rewrite-cpulist"),
    ("bgsave_cpulist", "bgsave-cpulist"),
    ("bio_cpulist", "bio-cpulist"),
    ("cluster-slave-no-failover", "cluster-replica-no-failover"),
    ("cluster-slave-validity-factor", "cluster-replica-validity-factor"),
    ("hash-max-ziplist-entries", "hash-max-listpack-entries"),
    ("hash-max-ziplist-value", "hash-max-listpack-value"),
    ("list-max-ziplist-size", "list-max-listpack-size"),
    ("lua-time-limit", "busy-reply-threshold"),
    ("masterauth", "primaryauth"),
    ("masteruser", "primaryuser"),
    ("min-slaves-max-lag", "min-replicas-max-lag"),
    ("min-slaves-to-write", "min-replicas-to-write"),
    ("repl-ping-slave-period", "repl-ping-replica-period"),
    ("server_cpulist", "server-cpulist"),
    ("slave-announce-ip", "replica-announce-ip"),
    ("slave-announce-port", "replica-announce-port"),
    ("slave-ignore-maxmemory", "replica-ignore-maxmemory"),
    ("slave-lazy-flush", "replica-lazy-flush"),
    ("slave-priority", "replica-priority"),
    ("slave-read-only", "replica-read-only"),
    ("slave-serve-stale-data", "replica-serve-stale-data"),
    ("slaveof", "replicaof"),
    ("slowlog-log-slower-than", "commandlog-execution-slower-than"),
    ("slowlog-max-len", "commandlog-slow-execution-max-len"),
    ("zset-max-ziplist-entries", "zset-max-listpack-entries"),
    ("zset-max-ziplist-value", "zset-max-listpack-value"),
];
