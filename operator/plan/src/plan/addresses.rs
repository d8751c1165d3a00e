//! Keeps an address for each place of each shard, so that clients find the next member where they knew the last one (docs/internals/adr/0009).
//!
//! A Service gives the address, and leads to the one member that the ring has there; a free one leads to the shard's primary. Clients are told of
//! these addresses once there is one for each place, and then no member takes over before its own leads to it.
//!
//! A cluster that names no `addresses` gets the Services at its birth, and has them from then on. One that was born without them keeps telling of pods:
//! its clients may reach no Service. So does one that cannot get all of them.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::{Behind, Command, Feature, MemberId, Place, PlaceAddresses, Ring, ShardId};

use super::draft::Draft;
use super::view::View;
use super::{Step, shards};
use crate::crd::ClientAddresses;
use crate::names;
use crate::observed::PlaceAddress;

/// How old a Service has to be before clients are told of its address: the nodes need a moment to follow, and until then nobody answers there.
const FOLLOWED_S: i64 = 10;
/// For so long a new cluster waits for its addresses before it counts as ready without them. A quota may keep it from ever getting all.
const AWAITED_S: i64 = 40;

/// To whom the Service of each place is to lead.
pub type Addresses = BTreeMap<(ShardId, Place), Behind>;

/// The Services of a cluster that has no ring yet. They are made while its pods start, and lead where the first ring will have them lead.
pub(super) fn at_birth(view: &View<'_>) -> Option<Addresses> {
    if !view.spec.cluster_mode || view.spec.addresses == Some(ClientAddresses::Pods) {
        return None;
    }
    let mut addresses = Addresses::new();
    for shard in view.spec.shard_ids() {
        let of_shard = view.observed.workloads.iter().filter(|(_, workload)| workload.shard == Some(shard));
        let founders: Vec<MemberId> = of_shard.map(|(id, _)| *id).collect();
        let stand_in = Behind { member: *founders.first()?, stands_in: true };
        for place in 0..=view.spec.copies {
            let own = founders.get(usize::from(place)).map(|&member| Behind { member, stands_in: false });
            addresses.insert((shard, Place(place)), own.unwrap_or(stand_in));
        }
    }
    Some(addresses)
}

/// The Services that there have to be. A retired member still redirects clients, so those of a dissolved shard stay until its members have gone.
/// Where clients are told of pods again, some still know the Services, so those that are there stay until a person deletes them.
pub(super) fn wanted(view: &View<'_>, ring: &Ring) -> Addresses {
    let of_members = ring.members.values().filter_map(|member| member.shard);
    let shards: BTreeSet<ShardId> = ring.shards.keys().copied().chain(of_members).collect();
    let places = shards.iter().flat_map(|&shard| {
        // An address that clients are told of stays until they are told of it no more.
        let told = u16::try_from(ring.places.of_shard(shard).len()).unwrap_or(0);
        let count = count(view, ring, shard).max(told);
        (0..count).map(move |place| (shard, Place(place)))
    });
    let present = view.observed.addresses.keys().copied();
    let were_told = has_told(ring) && !have_addresses(view, ring);
    let still_known = present.filter(|(shard, _)| were_told && shards.contains(shard));
    let places: BTreeSet<(ShardId, Place)> = places.chain(still_known).collect();
    let known = places.into_iter().filter_map(|(shard, place)| Some(((shard, place), leads_to(ring, shard, place)?)));
    // The ring may be one of before: it never gives the number of a shard out twice, so a later shard is not one that was dissolved.
    let later = view.observed.addresses.iter().filter(|((shard, _), _)| *shard >= ring.next_shard());
    known.chain(later.filter_map(|(place, address)| Some((*place, address.leads_to?)))).collect()
}

/// Tells the ring of the addresses once all of them are known.
pub(super) fn follow(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    if !ring.has(Feature::Places) {
        return;
    }
    let is_followed = |address: &&PlaceAddress| view.seconds_since(address.created_at) >= FOLLOWED_S;
    let address = |shard, place| view.observed.addresses.get(&(shard, Place(place))).filter(is_followed);
    let host = |shard, place| address(shard, place).map(|address| address.host.clone());
    let hosts_of = |shard| (0..count(view, ring, shard)).map(|place| host(shard, place)).collect::<Option<Vec<_>>>();
    let shards = shards::all(ring).into_iter().filter(|_| have_addresses(view, ring));
    let hosts = shards.map(|shard| Some((shard, hosts_of(shard)?))).collect::<Option<BTreeMap<_, _>>>();
    let Some(hosts) = hosts else {
        return draft.doing.push("waiting for the Services to get their addresses".to_owned());
    };
    if hosts == ring.places.addresses.hosts {
        return;
    }
    let why = match hosts.is_empty() {
        true => "Advertising the pods' addresses to clients.",
        false => "Advertising stable addresses to clients.",
    };
    let names = names::host_of_address(&view.spec.name, &view.spec.namespace);
    let addresses = PlaceAddresses { port: names::CLIENT_PORT, hosts, names };
    draft.step(Step::Propose(Command::NamePlaces { if_version: ring.places.version, addresses }), why);
}

/// Whether clients that are sent to a member by the address that they are told reach it there.
pub(super) fn are_right(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let Some((shard, place, host)) = ring.reached_at(id) else { return true };
    let leads_there = Some(Behind { member: id, stands_in: false });
    let address = view.observed.addresses.get(&(shard, place));
    address.is_some_and(|address| address.host == host && address.leads_to == leads_there)
}

/// Whether a cluster that is not ready yet is about to tell of its Services. A client that came now would know pods, and some never ask again.
pub(super) fn are_awaited(view: &View<'_>, ring: &Ring) -> bool {
    have_addresses(view, ring) && !has_told(ring) && is_any_new(view) && !view.remembered.was_ready()
}

/// Whether clients were ever told of Services.
fn has_told(ring: &Ring) -> bool {
    !ring.places.are_untouched()
}

fn is_any_new(view: &View<'_>) -> bool {
    view.observed.addresses.values().any(|address| view.seconds_since(address.created_at) < AWAITED_S)
}

/// Clients without cluster support are told of no member.
fn have_addresses(view: &View<'_>, ring: &Ring) -> bool {
    let are_wanted = match view.spec.addresses {
        Some(named) => named == ClientAddresses::Services,
        None if has_told(ring) => !view.observed.addresses.is_empty() || !ring.places.addresses.hosts.is_empty(),
        // Nobody has asked for them: where some are refused, the others only take up the quota.
        None => {
            let has_all = |shard: &ShardId| {
                (0..=view.spec.copies).all(|place| view.observed.addresses.contains_key(&(*shard, Place(place))))
            };
            is_any_new(view) || ring.shards.keys().all(has_all)
        }
    };
    are_wanted && view.spec.cluster_mode && ring.has(Feature::Places)
}

/// How many places of a shard have an address: one more than copies, and as many as its members need that are left of more copies.
fn count(view: &View<'_>, ring: &Ring, shard: ShardId) -> u16 {
    if !have_addresses(view, ring) {
        return 0;
    }
    let taken = ring.members_of(shard).filter_map(|(_, member)| member.place).max();
    let copies = view.spec.copies.max(ring.settings.copies);
    copies.saturating_add(1).max(taken.map_or(0, |place| place.next().0))
}

fn leads_to(ring: &Ring, shard: ShardId, place: Place) -> Option<Behind> {
    // Before a shard begins, and after it was dissolved, each place leads to whoever was there last.
    let of_shard = || ring.members.iter().rev().filter(|(_, member)| member.shard == Some(shard));
    let was_there = || of_shard().find(|(_, member)| member.place == Some(place)).or_else(|| of_shard().next());
    ring.behind(shard, place).or_else(|| was_there().map(|(id, _)| Behind { member: *id, stands_in: false }))
}
