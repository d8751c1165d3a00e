//! Encodes a member's metrics for Prometheus, as OpenMetrics text. Counting happens elsewhere, and costs the same
//! whether or not the metrics are scraped.
//!
//! In: unlabelled samples, and per-command statistics. Out: the body of `/metrics`. Prometheus adds the labels
//! `namespace`, `pod`, `cachecluster` and `shard`, which it takes from the pod.

use std::collections::BTreeMap;
use std::fmt::Error;
use std::sync::atomic::Ordering::Relaxed;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use ringmaster_cluster::CheckCounters;
use ringmaster_engine::BucketCounts;
use ringmaster_ring::{CompressionUse, HitCurve, StorageCause};
use ringmaster_runtime::stats::{CommandTotals, Sample, SampleValue, TimeHistogram};

pub(crate) fn text(samples: Vec<Sample>, check: &CheckCounters, labelled: LabelledMetrics) -> String {
    let mut registry = registry_of("ringmaster", samples);
    register_check(&mut registry, check);
    registry.register_collector(Box::new(labelled));
    encoded(&registry)
}

pub(crate) fn of_sidecar(samples: Vec<Sample>) -> String {
    encoded(&registry_of("ringmaster_sidecar", samples))
}

fn registry_of(prefix: &'static str, samples: Vec<Sample>) -> Registry {
    let mut registry = Registry::with_prefix(prefix);
    for Sample { name, help, value } in samples {
        match value {
            SampleValue::Counter(value) => registry.register(name, help, ConstCounter::new(value)),
            SampleValue::Gauge(value) => registry.register(name, help, ConstGauge::new(value)),
            SampleValue::ByReason(counts) => {
                let family = Family::<[(&str, &str); 1], Counter>::default();
                for (reason, count) in counts {
                    family.get_or_create(&[("reason", reason)]).inc_by(count);
                }
                registry.register(name, help, family);
            }
        }
    }
    registry
}

fn encoded(registry: &Registry) -> String {
    let mut text = String::new();
    if let Err(error) = encode(&mut text, registry) {
        tracing::error!(%error, "metrics could not be encoded");
    }
    text
}

fn register_check(registry: &mut Registry, CheckCounters { busy_ns, bytes, passes, differences }: &CheckCounters) {
    let busy = ConstCounter::new(seconds(busy_ns.load(Relaxed)));
    registry.register("copy_check_seconds", "CPU time spent on comparing copies", busy);
    for (name, help, count) in [
        ("copy_check_bytes", "Data found equal at replicas, as an estimate", bytes),
        ("copy_check_passes", "Complete checks that found a replica equal", passes),
        ("copy_check_differences", "Checks that found a replica to differ", differences),
    ] {
        registry.register(name, help, ConstCounter::new(count.load(Relaxed)));
    }
}

/// The metrics that have labels.
#[derive(Debug)]
pub(crate) struct LabelledMetrics {
    pub(crate) policy: &'static str,
    pub(crate) commands: Vec<CommandTotals>,
    pub(crate) clients: ClientCounts,
    pub(crate) storage_problem: Option<StorageCause>,
    pub(crate) hit_curves: BTreeMap<String, HitCurve>,
    pub(crate) compression: BTreeMap<String, CompressionUse>,
    pub(crate) buckets: BTreeMap<String, BucketCounts>,
}

/// How many clients are connected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientCounts {
    pub(crate) plain: u64,
    /// `None` if TLS is not enabled for clients.
    pub(crate) over_tls: Option<u64>,
}

/// A per-command metric: its name, its help text, and the function that reads its value.
type CommandMetric = (&'static str, &'static str, fn(&CommandTotals) -> f64);

const COMMAND_METRICS: [CommandMetric; 3] = [
    ("command_calls", "Requests, by command", |command| command.calls.saturating_add(command.rejected) as f64),
    ("command_failures", "Requests answered with an error, by command", |command| {
        command.failed.saturating_add(command.rejected) as f64
    }),
    ("command_seconds", "Time spent on executing, by command, as an estimate", |command| seconds(command.timed_ns)),
];

/// Like [`CommandMetric`], for the compressed strings of a bucket.
type CompressionMetric = (&'static str, &'static str, fn(&CompressionUse) -> u64);

const COMPRESSION_METRICS: [CompressionMetric; 5] = [
    ("compressed_values", "Compressed strings in memory, by bucket", |used| used.values),
    ("compressed_plain_bytes", "Size of the compressed strings as clients see them", |used| used.plain_bytes),
    ("compressed_stored_bytes", "Size of the compressed strings as they are stored", |used| used.stored_bytes),
    ("compression_dictionaries", "Compression dictionaries, by bucket", |used| used.dictionaries),
    ("compression_dictionary_bytes", "Memory of the compression dictionaries", |used| used.dictionary_bytes),
];

/// Like [`CommandMetric`], for a bucket.
type BucketMetric = (&'static str, &'static str, fn(&BucketCounts) -> u64);

const BUCKET_GAUGES: [BucketMetric; 3] = [
    ("bucket_keys", "Keys, by bucket", |bucket| bucket.used.keys),
    ("bucket_used_bytes", "Memory of a bucket's data", |bucket| bucket.used.bytes),
    ("bucket_max_bytes", "This shard's share of a bucket's quota", |bucket| bucket.bytes_max),
];

impl Collector for LabelledMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let labels = [("version", env!("CARGO_PKG_VERSION")), ("policy", self.policy)];
        let mut info = encoder.encode_descriptor("info", "What this member is", None, MetricType::Gauge)?;
        info.encode_family(&labels)?.encode_gauge(&1_i64)?;
        let mut clients = encoder.encode_descriptor("clients", "Clients connected", None, MetricType::Gauge)?;
        let ClientCounts { plain, over_tls } = self.clients;
        match over_tls {
            None => clients.encode_gauge(&(plain as f64))?,
            Some(over_tls) => {
                clients.encode_family(&[("tls", "false")])?.encode_gauge(&(plain as f64))?;
                clients.encode_family(&[("tls", "true")])?.encode_gauge(&(over_tls as f64))?;
            }
        }
        if let Some(cause) = self.storage_problem {
            let help = "Why the disk does not keep the data; absent while it does";
            let mut problem = encoder.encode_descriptor("storage_problem", help, None, MetricType::Gauge)?;
            problem.encode_family(&[("cause", format!("{cause:?}"))])?.encode_gauge(&1_i64)?;
        }
        encode_hit_curves(&mut encoder, &self.hit_curves)?;
        encode_buckets(&mut encoder, &self.buckets)?;
        for (name, help, value) in COMPRESSION_METRICS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (bucket, used) in &self.compression {
                family.encode_family(&[("bucket", bucket.as_str())])?.encode_gauge(&(value(used) as f64))?;
            }
        }
        for (name, help, value) in COMMAND_METRICS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for command in &self.commands {
                let labels = [("command", command.name)];
                family.encode_family(&labels)?.encode_counter::<NoLabelSet, f64, f64>(&value(command), None)?;
            }
        }
        let mut times = TimeHistogram::default();
        let mut ns = 0_u64;
        for command in &self.commands {
            times.add(&command.times);
            ns = ns.saturating_add(command.timed_ns);
        }
        let bound = |within_us: Option<u64>| within_us.map_or(f64::INFINITY, |us| us as f64 / 1e6);
        let buckets: Vec<(f64, u64)> = times.counts().map(|(within_us, count)| (bound(within_us), count)).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        let help = "How long commands took to execute, without waiting for replicas; an estimate";
        encoder
            .encode_descriptor("command_latency_seconds", help, None, MetricType::Histogram)?
            .encode_histogram::<NoLabelSet>(seconds(ns), count, &buckets, None)
    }
}

fn encode_buckets(encoder: &mut DescriptorEncoder<'_>, buckets: &BTreeMap<String, BucketCounts>) -> Result<(), Error> {
    if buckets.is_empty() {
        return Ok(());
    }
    for (name, help, value) in BUCKET_GAUGES {
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (bucket, counts) in buckets {
            family.encode_family(&[("bucket", bucket.as_str())])?.encode_gauge(&(value(counts) as f64))?;
        }
    }
    let help = "Keys that a bucket has evicted";
    let mut evicted = encoder.encode_descriptor("bucket_evicted_keys", help, None, MetricType::Counter)?;
    for (bucket, counts) in buckets {
        let labels = [("bucket", bucket.as_str())];
        evicted.encode_family(&labels)?.encode_counter::<NoLabelSet, u64, f64>(&counts.evictions, None)?;
    }
    let help = "Requests that a bucket has refused, by the limit that they exceeded";
    let mut refused = encoder.encode_descriptor("bucket_refusals", help, None, MetricType::Counter)?;
    for (bucket, counts) in buckets {
        for (limit, count) in ["memory", "rate"].into_iter().zip(&counts.refusals) {
            let labels = [("bucket", bucket.as_str()), ("limit", limit)];
            refused.encode_family(&labels)?.encode_counter::<NoLabelSet, u64, f64>(count, None)?;
        }
    }
    Ok(())
}

/// Exports rates because, unlike ratios, they can be summed over members.
fn encode_hit_curves(encoder: &mut DescriptorEncoder<'_>, curves: &BTreeMap<String, HitCurve>) -> Result<(), Error> {
    let known = || curves.iter().filter_map(|(bucket, curve)| Some((bucket.as_str(), curve, curve.estimates?)));
    if known().next().is_none() {
        return Ok(());
    }
    let help = "Recent lookups, by bucket, where there is enough traffic for an estimate";
    let mut lookups = encoder.encode_descriptor("hit_curve_lookups_per_second", help, None, MetricType::Gauge)?;
    for (bucket, curve, _) in known() {
        lookups.encode_family(&[("bucket", bucket)])?.encode_gauge(&curve.lookups_per_second)?;
    }
    let help = "How many of them would hit with this multiple of the memory, as an estimate";
    let mut hits = encoder.encode_descriptor("hit_curve_hits_per_second", help, None, MetricType::Gauge)?;
    for (bucket, curve, estimates) in known() {
        for (factor, ratio) in HitCurve::MEMORY_FACTORS.into_iter().zip(estimates).chain([(1.0, curve.hit_ratio)]) {
            let labels = [("bucket", bucket), ("memory", &factor.to_string())];
            hits.encode_family(&labels)?.encode_gauge(&(ratio * curve.lookups_per_second))?;
        }
    }
    Ok(())
}

fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_its_own_counters_and_all_share_one_histogram() {
        let mut times = TimeHistogram::default();
        times.record(3_000, 4);
        times.record(u64::MAX, 1);
        let get = CommandTotals {
            name: "get",
            calls: 5,
            execution_us: 0,
            timed_ns: 2_500_000_000,
            rejected: 2,
            failed: 1,
            times,
        };
        let commands = vec![get, CommandTotals { name: "set", ..get }];
        let curve = |estimates| HitCurve { lookups_per_second: 8.0, hit_ratio: 0.5, estimates, is_warming: false };
        let text = text(
            Vec::new(),
            &CheckCounters::default(),
            LabelledMetrics {
                policy: "noeviction",
                commands,
                clients: ClientCounts { plain: 3, over_tls: Some(4) },
                storage_problem: None,
                hit_curves: [("shop".into(), curve(Some([0.25, 0.75, 1.0]))), ("quiet".into(), curve(None))].into(),
                compression: [("shop".into(), CompressionUse { plain_bytes: 9, ..CompressionUse::default() })].into(),
                buckets: [("shop".into(), BucketCounts { refusals: [1, 2], ..BucketCounts::default() })].into(),
            },
        );
        for line in [
            &format!("ringmaster_info{{version=\"{}\",policy=\"noeviction\"}} 1", env!("CARGO_PKG_VERSION")),
            "ringmaster_clients{tls=\"true\"} 4.0",
            "ringmaster_compressed_plain_bytes{bucket=\"shop\"} 9.0",
            "ringmaster_bucket_refusals_total{bucket=\"shop\",limit=\"rate\"} 2",
            "ringmaster_command_calls_total{command=\"get\"} 7.0",
            "ringmaster_command_failures_total{command=\"set\"} 3.0",
            "ringmaster_command_seconds_total{command=\"get\"} 2.5",
            "ringmaster_hit_curve_lookups_per_second{bucket=\"shop\"} 8.0",
            "ringmaster_hit_curve_hits_per_second{bucket=\"shop\",memory=\"0.5\"} 2.0",
            "ringmaster_hit_curve_hits_per_second{bucket=\"shop\",memory=\"1\"} 4.0",
            "ringmaster_command_latency_seconds_sum 5.0",
            "ringmaster_command_latency_seconds_count 10",
            "ringmaster_command_latency_seconds_bucket{le=\"0.000002\"} 0",
            "ringmaster_command_latency_seconds_bucket{le=\"0.000004\"} 8",
            "ringmaster_command_latency_seconds_bucket{le=\"+Inf\"} 10",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
        assert!(!text.contains("quiet"), "{text}");
    }
}
