//! Reports on a cluster. In: the facts and the [`Draft`]. Out: the status, with counts, members, replacements, and
//! conditions that the user can act on.

pub(super) mod backups;
pub(super) mod conditions;
pub(super) mod data_loss;
mod differences;
pub(super) mod follow;
pub(crate) mod health;
mod members;
pub(super) mod oom;
pub(super) mod outages;
pub(super) mod persistence;
pub(super) mod reachability;
pub(super) mod standstill;
pub(super) mod unapplied;
mod verdict;
pub(super) mod warnings;

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use ringmaster_ring::{CompressionUse, ConnectionCounts, Generation, MemberId, Ring, SlotMove};

use crate::crd::{CacheClusterStatus, ConnectionCount, CopyCount, MoveReport, ReplacementReport, ShardCount};
use crate::plan::decisions::draft::{Draft, Replacement};
use crate::plan::facts::migrations::{Migration, of_move};
use crate::plan::facts::shards;
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::NOT_FORMED;
use crate::{Bytes, names};
use conditions::conditions;
use members::{of_founder, of_member};

pub(super) fn report(view: &View<'_>, draft: &Draft) -> CacheClusterStatus {
    let spec = view.spec;
    let (fewest, serving) = match view.ring {
        Some(ring) => {
            let serving = shards::with_slots(ring).filter(|(shard, _)| view.is_serving(ring, *shard));
            (fewest_copies(view, ring), serving.count())
        }
        None => (0, 0),
    };
    let members = match view.ring {
        Some(ring) => ring.members.iter().map(|(id, member)| of_member(view, draft, ring, *id, member)).collect(),
        None => view.observed.workloads.iter().map(|(id, workload)| of_founder(view, *id, workload.shard)).collect(),
    };
    let generation = view.ring.map(|ring| ring.generation).or(view.observed.identity.as_ref().map(|i| i.generation));
    let mut conditions = conditions(view, draft, fewest, serving);
    let problems = draft.blockers.iter().chain(&draft.warnings).chain(&view.observed.environment.held_back);
    conditions.extend(health::of_cluster(&view.observed.cluster, &conditions, problems, view.now));
    let (state, message) = summarize(&conditions);
    CacheClusterStatus {
        observed_generation: spec.observed_generation,
        state,
        message,
        conditions,
        binding: crate::connection::binding(view.observed),
        image: spec.image.clone(),
        memory: view.ring.and_then(|ring| most_memory(view, ring)).map(|memory| memory.to_string()).unwrap_or_default(),
        compression_ratio: view.ring.map(|ring| compression_ratio(view, ring)).unwrap_or_default(),
        ring_generation: generation.map_or(0, |generation| generation.0),
        ring_epoch: generation.and_then(|generation| newest_ring(view, generation)),
        feature_level: generation.and_then(|generation| feature_level(view, generation)),
        copies: CopyCount {
            wanted: i32::from(spec.copies),
            fewest: saturating_i32(fewest),
            summary: format!("{fewest}/{}", spec.copies),
        },
        shards: ShardCount {
            wanted: i32::from(spec.shards),
            serving: saturating_i32(serving),
            summary: format!("{serving}/{}", spec.shards),
            selector: view.ring.map(|ring| primaries_selector(view, ring)).unwrap_or_default(),
        },
        moves: view.ring.map(|ring| moves(view, ring)).unwrap_or_default(),
        stalls: draft.stalls.clone(),
        connections: connections(view),
        members,
        follow: follow::report(view),
        import_warnings: backups::import_warnings(view),
        canary: draft.canary.clone(),
        replacing: draft.replacing.iter().chain(&draft.postponed).map(|due| of_replacement(view, due)).collect(),
        accepted_spec: serde_json::to_string(&view.observed.cluster.spec.spelled_out()).unwrap_or_default(),
    }
}

/// The ring epoch to record. The survivors of a lost majority may have an outdated ring, so their epoch is never the
/// first one recorded.
fn newest_ring(view: &View<'_>, generation: Generation) -> Option<i64> {
    let known = view.last_status.newest_ring(generation);
    let ring = view.ring.filter(|ring| known.is_some() || !view.is_majority_silent(ring));
    known.max(ring.map(|ring| ring.epoch)).and_then(|epoch| i64::try_from(epoch.0).ok())
}

/// The feature level to record. It never decreases, whatever responds at a member's address, because the operator uses
/// it to decide whether the ring's token may be sent in plaintext.
fn feature_level(view: &View<'_>, generation: Generation) -> Option<i64> {
    let level = view.last_status.feature_level(generation).max(view.ring.map(|ring| ring.feature_level));
    level.map(|level| level.0.into())
}

/// The largest `memory.max` of the in-sync members. `None` unless it is known for all of them.
fn most_memory(view: &View<'_>, ring: &Ring) -> Option<Bytes> {
    let in_sync =
        ring.members.iter().filter(|(id, m)| m.is_active() && m.shard.is_some() && view.is_in_sync(ring, **id));
    // Deduplicate by template hash, so that only a few specs have to be parsed.
    let kinds: BTreeMap<&str, MemberId> = in_sync.map(|(id, member)| (member.template.as_str(), *id)).collect();
    let of_kind = |(template, id): (&str, MemberId)| match template == view.spec.template.0 {
        true => Some(view.spec.memory_max),
        false => view.member_spec(id, template).map(|spec| spec.memory_max),
    };
    kinds.into_iter().map(of_kind).collect::<Option<Vec<Bytes>>>()?.into_iter().max()
}

fn fewest_copies(view: &View<'_>, ring: &Ring) -> usize {
    shards::with_slots(ring).map(|(_, shard)| view.copies_in_sync(ring, shard)).min().unwrap_or(0)
}

/// Selects the pods of the primaries. An autoscaler multiplies by the number of pods that it finds, so it must find
/// only one per shard.
fn primaries_selector(view: &View<'_>, ring: &Ring) -> String {
    let primaries: Vec<String> = shards::with_slots(ring).map(|(_, shard)| shard.primary.member.to_string()).collect();
    let cluster = names::LABEL_CLUSTER;
    let member = names::LABEL_MEMBER;
    format!("{cluster}={},{member} in ({})", view.spec.uid, primaries.join(","))
}

/// The reason and message of the most important condition.
fn summarize(conditions: &[Condition]) -> (String, String) {
    let has = |kind: &str, status: &str| conditions.iter().find(|c| c.type_ == kind && c.status == status);
    let first = has("Degraded", "True")
        .or_else(|| has("Ready", "False").filter(|ready| ready.reason != NOT_FORMED))
        .or_else(|| has(differences::COPIES_DIFFER, "True"))
        .or_else(|| conditions.iter().find(|condition| condition.type_ == "Progressing"));
    first.map(|condition| (condition.reason.clone(), condition.message.clone())).unwrap_or_default()
}

/// `None` while there are none. A count is kept while it is nearly right, since each change is a write to the API server.
fn connections(view: &View<'_>) -> Option<ConnectionCount> {
    let sum = |count: fn(&ConnectionCounts) -> u64, last: i32| {
        let all = view.observed.statuses.values().map(|status| count(&status.connections));
        let now = i32::try_from(all.fold(0, u64::saturating_add)).unwrap_or(i32::MAX);
        if now.abs_diff(last) <= now.unsigned_abs() / 10 { last } else { now }
    };
    let last = view.last_status.connections().unwrap_or_default();
    let with_sidecar = sum(|counts| counts.with_sidecar, last.with_sidecar);
    let without_sidecar = sum(|counts| counts.without_sidecar, last.without_sidecar);
    Some(ConnectionCount { with_sidecar, without_sidecar }).filter(|count| *count != ConnectionCount::default())
}

/// The ratio over the primaries that have reported.
fn compression_ratio(view: &View<'_>, ring: &Ring) -> String {
    let primaries = || ring.shards.values().filter_map(|shard| view.observed.statuses.get(&shard.primary.member));
    let compressed: CompressionUse = primaries().flat_map(|status| status.compression.values().copied()).sum();
    compressed.ratio(primaries().map(|status| status.used_bytes).fold(0, u64::saturating_add))
}

fn of_replacement(view: &View<'_>, replacing: &Replacement) -> ReplacementReport {
    ReplacementReport {
        member: view.name(replacing.member),
        spare: replacing.spare.map(|spare| view.name(spare)).unwrap_or_default(),
        reason: replacing.reason.clone(),
        waiting_for: replacing.waiting_for.clone(),
    }
}

fn saturating_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

fn moves(view: &View<'_>, ring: &Ring) -> Vec<MoveReport> {
    let moves = ring.moves.iter().map(|&SlotMove { slots, from, to, .. }| Migration { slots, from, to });
    moves.map(|moved| of_move(view, ring, &moved)).collect()
}
