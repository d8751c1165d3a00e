//! The server's part of a member's status and metrics.

use std::sync::atomic::Ordering;

use ringmaster_ring::{LongestWrite, RequestRates};
use ringmaster_runtime::bus::Bus;
use ringmaster_runtime::env::boot_now;
use ringmaster_runtime::stats::{ClientStats, CommandTotals, Sample, SampleValue};

use super::Shared;
use super::stats::Totals;

impl ClientStats for Shared {
    fn has_passwords(&self) -> bool {
        self.acl.has_passwords()
    }

    fn clients(&self) -> u64 {
        self.registry.count() as u64
    }

    fn clients_over_tls(&self) -> Option<u64> {
        self.tls.as_ref().map(|_| self.registry.over_tls() as u64)
    }

    fn recent_clients_over_tls(&self, within_ms: u64) -> u64 {
        self.tls.as_ref().map_or(0, |_| self.registry.recent_over_tls(within_ms) as u64)
    }

    fn connections(&self) -> ringmaster_ring::ConnectionCounts {
        self.registry.totals().connections
    }

    fn last_use_ms(&self) -> Option<u64> {
        self.last_needed_ms()
    }

    fn longest_write(&self) -> Option<LongestWrite> {
        self.stats.longest_write(boot_now())
    }

    fn work(&self) -> ringmaster_ring::Work {
        self.stats.work()
    }

    fn rates(&self) -> Option<RequestRates> {
        let rates = [&self.rates.commands, &self.rates.hits, &self.rates.misses];
        let [requests, hits, misses] = rates.map(|rate| rate.load(Ordering::Relaxed));
        Some(RequestRates { requests, hits, misses })
    }

    fn samples(&self) -> Vec<Sample> {
        let Totals {
            commands,
            connections_accepted,
            connections_refused,
            bytes_read,
            bytes_written,
            moved,
            forwarded,
            replica_reads,
            parked,
            rerun,
            unanswerable,
            protocol_errors,
            slow_readers,
            auth_failures,
            errors,
            keyspace_hits,
            keyspace_misses,
        } = self.stats.totals();
        let counters = [
            ("commands", "Requests executed or refused", commands),
            ("connections_accepted", "Connections taken in", connections_accepted),
            ("connections_refused", "Connections turned away: too many", connections_refused),
            ("read_bytes", "Bytes read from clients", bytes_read),
            ("written_bytes", "Bytes written to clients", bytes_written),
            ("moved", "Requests redirected to another member", moved),
            ("forwarded", "Connections whose requests another member executes, since they began", forwarded),
            ("replica_reads", "Reads that a replica answered under a read lease", replica_reads),
            ("parked", "Requests that waited for a change of role", parked),
            ("rerun", "Reads executed again after a change of role", rerun),
            ("unanswerable", "Connections closed because a request could not be answered any more", unanswerable),
            ("protocol_errors", "Connections closed because they broke the protocol", protocol_errors),
            ("slow_readers", "Connections closed because they did not read their replies", slow_readers),
            ("auth_failures", "Wrong passwords", auth_failures),
            ("error_replies", "Replies that were errors", errors),
            (
                "messages_dropped",
                "Messages that some member of the ring did not get",
                self.bus.as_ref().map_or(0, Bus::dropped) + self.pubsub.followers.dropped(),
            ),
            (
                "messages_sent",
                "Published messages sent to other members, once for each",
                self.bus.as_ref().map_or(0, Bus::sent),
            ),
            ("expired_keys", "Keys taken out because they had expired", self.engine.removals.expired_keys()),
            ("evicted_keys", "Keys taken out to make room", self.engine.removals.evicted_keys()),
            ("refill_tokens", "Refill tokens given to clients", self.engine.refills.counts().issued),
            ("refills_refused", "Refills whose tokens were void", self.engine.refills.counts().refused),
            ("keyspace_hits", "Keys that were read and found", keyspace_hits),
            ("keyspace_misses", "Keys that were read and not found", keyspace_misses),
            ("clients_evicted", "Connections closed because clients held too much together", self.registry.evicted()),
        ];
        let counters = counters.into_iter().chain(self.tls.iter().flat_map(|tls| tls.counters()));
        let counters = counters.map(|(name, help, value)| Sample { name, help, value: SampleValue::Counter(value) });
        let waiting = "Connections whose oldest request waits for data, a role or acknowledgements";
        let longest_write_s = self.longest_write().map_or(0.0, |write| write.took_us as f64 / 1e6);
        let gauges = [
            ("clients_blocked", waiting, self.registry.blocked() as f64),
            ("client_bytes", "Memory that clients hold together", self.registry.memory_bytes() as f64),
            ("longest_write_seconds", "The longest write of the last minute", longest_write_s),
        ];
        let validity_s = self.tls.as_ref().and_then(|tls| tls.validity_s());
        let certificate = validity_s.map(|(not_before_s, not_after_s)| {
            [
                ("certificate_not_before_timestamp_seconds", "From when the certificate is valid", not_before_s as f64),
                ("certificate_not_after_timestamp_seconds", "Until when the certificate is valid", not_after_s as f64),
            ]
        });
        let gauges = gauges.into_iter().chain(certificate.into_iter().flatten());
        let gauges = gauges.map(|(name, help, value)| Sample { name, help, value: SampleValue::Gauge(value) });
        counters.chain([self.refusals.sample()]).chain(gauges).collect()
    }

    fn commands(&self) -> Vec<CommandTotals> {
        self.stats.by_command()
    }
}
