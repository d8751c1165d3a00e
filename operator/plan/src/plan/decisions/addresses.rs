//! Maintains the stable addresses of each shard, so that clients find a replacement at the address of its predecessor
//! (docs/internals/adr/0009).
//!
//! Each address is a Service that points to the member that the ring assigns to it. An unassigned address points to the
//! shard's primary. The addresses are advertised to clients once all of them exist. From then on, a member becomes
//! primary only after its own Service points to it.
//!
//! A cluster that does not set `addresses` gets the Services at bootstrap and keeps them. A cluster that was created
//! without them keeps advertising pod addresses, because its clients may be unable to reach Services. So does a cluster
//! that cannot create all of its Services.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::{AddressTarget, Command, MemberId, Ring, ShardId, StableAddress, StableAddressTable};

use super::draft::Draft;
use super::step::Step;
use crate::crd::ClientAddresses;
use crate::names;
use crate::observed::AddressService;
use crate::plan::facts::shards;
use crate::plan::facts::view::View;

/// How old a Service must be before it is advertised. Nodes need a moment to program its routes, and until then
/// connections to it fail.
const PROPAGATION_S: i64 = 10;
/// How long a new cluster waits for its addresses before it becomes ready without them. A quota may keep it from ever
/// getting all of them.
const CREATE_TIMEOUT_S: i64 = 40;

/// The member that each stable address's Service should point to.
pub type Addresses = BTreeMap<(ShardId, StableAddress), AddressTarget>;

/// The Services of a cluster that has no ring yet. They are created while the pods start, with the targets that the
/// first ring will assign.
pub(crate) fn at_bootstrap(view: &View<'_>) -> Option<Addresses> {
    if !view.spec.cluster_mode || view.spec.addresses == Some(ClientAddresses::Pods) {
        return None;
    }
    let mut addresses = Addresses::new();
    for shard in view.spec.shard_ids() {
        let of_shard = view.observed.workloads.iter().filter(|(_, workload)| workload.shard == Some(shard));
        let founders: Vec<MemberId> = of_shard.map(|(id, _)| *id).collect();
        let fallback = AddressTarget { member: *founders.first()?, is_fallback: true };
        for number in 0..=view.spec.copies {
            let own = founders.get(usize::from(number)).map(|&member| AddressTarget { member, is_fallback: false });
            addresses.insert((shard, StableAddress(number)), own.unwrap_or(fallback));
        }
    }
    Some(addresses)
}

/// The Services that should exist. Those of a dissolved shard stay until its members are gone, because retired members
/// still redirect clients. If the cluster switches back to pod addresses, some clients still use the Services, so
/// existing ones stay until the user deletes them.
pub(crate) fn desired(view: &View<'_>, ring: &Ring) -> Addresses {
    let of_members = ring.members.values().filter_map(|member| member.shard);
    let shards: BTreeSet<ShardId> = ring.shards.keys().copied().chain(of_members).collect();
    let keys = shards.iter().flat_map(|&shard| {
        // An address is kept for as long as it is advertised.
        let advertised = u16::try_from(ring.stable_addresses.of_shard(shard).len()).unwrap_or(0);
        let count = count(view, ring, shard).max(advertised);
        (0..count).map(move |number| (shard, StableAddress(number)))
    });
    let present = view.observed.addresses.keys().copied();
    let were_advertised = has_advertised(ring) && !uses_stable_addresses(view, ring);
    let still_known = present.filter(|(shard, _)| were_advertised && shards.contains(shard));
    let keys: BTreeSet<(ShardId, StableAddress)> = keys.chain(still_known).collect();
    let known = keys.into_iter().filter_map(|(shard, number)| Some(((shard, number), target(ring, shard, number)?)));
    // The observed ring may be stale. Shard numbers are never reused, so a shard beyond the ring's last is a new one
    // and not a dissolved one. A ring that is known to be stale repoints nothing: it may name a primary that is cut off.
    let is_stale = view.is_stale(ring);
    let kept = view.observed.addresses.iter().filter(|((shard, _), _)| is_stale || *shard >= ring.next_shard());
    known.chain(kept.filter_map(|(key, address)| Some((*key, address.target?)))).collect()
}

/// Proposes the addresses to the ring once all of them are known.
pub(crate) fn reconcile(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    let is_propagated = |address: &&AddressService| view.seconds_since(address.created_at) >= PROPAGATION_S;
    let address = |shard, number| view.observed.addresses.get(&(shard, StableAddress(number))).filter(is_propagated);
    let host = |shard, number| address(shard, number).map(|address| address.host.clone());
    let hosts_of = |shard| (0..count(view, ring, shard)).map(|number| host(shard, number)).collect::<Option<Vec<_>>>();
    let shards = shards::all(ring).into_iter().filter(|_| uses_stable_addresses(view, ring));
    let hosts = shards.map(|shard| Some((shard, hosts_of(shard)?))).collect::<Option<BTreeMap<_, _>>>();
    let Some(hosts) = hosts else {
        return draft.activities.push("waiting for the Services to get their addresses".to_owned());
    };
    if hosts == ring.stable_addresses.addresses.hosts {
        return;
    }
    let why = match hosts.is_empty() {
        true => "Advertising the pods' addresses to clients.",
        false => "Advertising stable addresses to clients.",
    };
    let names = names::host_of_address(&view.spec.name, &view.spec.namespace);
    let addresses = StableAddressTable { port: names::CLIENT_PORT, hosts, names };
    draft
        .step(Step::Propose(Command::SetStableAddresses { if_version: ring.stable_addresses.version, addresses }), why);
}

/// Whether the address that is advertised for a member actually points to it.
pub(super) fn point_to(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let Some((shard, number, host)) = ring.stable_address_of(id) else { return true };
    let expected = Some(AddressTarget { member: id, is_fallback: false });
    let address = view.observed.addresses.get(&(shard, number));
    address.is_some_and(|address| address.host == host && address.target == expected)
}

/// Whether a cluster that is not ready yet is about to advertise its Services. A client that connected now would learn
/// pod addresses, and some clients never refresh them.
pub(crate) fn are_pending(view: &View<'_>, ring: &Ring) -> bool {
    uses_stable_addresses(view, ring) && !has_advertised(ring) && is_any_new(view) && !view.last_status.was_ready()
}

/// Whether stable addresses were ever advertised to clients.
fn has_advertised(ring: &Ring) -> bool {
    !ring.stable_addresses.are_untouched()
}

fn is_any_new(view: &View<'_>) -> bool {
    view.observed.addresses.values().any(|address| view.seconds_since(address.created_at) < CREATE_TIMEOUT_S)
}

/// Whether the cluster uses stable addresses. Without cluster mode it does not, because no member is advertised.
fn uses_stable_addresses(view: &View<'_>, ring: &Ring) -> bool {
    let are_wanted = match view.spec.addresses {
        Some(named) => named == ClientAddresses::Services,
        None if has_advertised(ring) => {
            !view.observed.addresses.is_empty() || !ring.stable_addresses.addresses.hosts.is_empty()
        }
        // The user did not ask for the Services. If some could not be created, the others only waste quota.
        None => {
            let has_all = |shard: &ShardId| {
                (0..=view.spec.copies)
                    .all(|number| view.observed.addresses.contains_key(&(*shard, StableAddress(number))))
            };
            is_any_new(view) || ring.shards.keys().all(has_all)
        }
    };
    are_wanted && view.spec.cluster_mode
}

/// The number of stable addresses of a shard: one more than `copies`, or more if members left from a higher `copies`
/// still use them.
fn count(view: &View<'_>, ring: &Ring, shard: ShardId) -> u16 {
    if !uses_stable_addresses(view, ring) {
        return 0;
    }
    let taken = ring.members_of(shard).filter_map(|(_, member)| member.stable_address).max();
    let copies = view.spec.copies.max(ring.settings.copies);
    copies.saturating_add(1).max(taken.map_or(0, |number| number.next().0))
}

fn target(ring: &Ring, shard: ShardId, number: StableAddress) -> Option<AddressTarget> {
    // Before a shard is founded and after it is dissolved, each address points to the last member that had it.
    let of_shard = || ring.members.iter().rev().filter(|(_, member)| member.shard == Some(shard));
    let was_there =
        || of_shard().find(|(_, member)| member.stable_address == Some(number)).or_else(|| of_shard().next());
    ring.address_target(shard, number)
        .or_else(|| was_there().map(|(id, _)| AddressTarget { member: *id, is_fallback: false }))
}
