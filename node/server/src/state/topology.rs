//! A serving thread's view of the ring: which member serves each slot, and at which address.
//!
//! [`Topology`] holds the lookup tables derived from one ring, and [`Rings`] is each thread's handle to the newest one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use ringmaster_ring::{Holder, Member, MemberId, Ring, SLOT_COUNT, Shard, ShardId, Slot, SlotRange, StableAddress};
use tokio::sync::watch;

use super::tls::Tls;

/// One version of the ring, from the point of view of one member.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) ring: Arc<Ring>,
    pub(crate) me: MemberId,
    /// For each slot, the index of its shard in `owners`, plus one. 0 if it has no owner.
    owner_of_slot: Vec<u16>,
    owners: Vec<Owner>,
    /// A bit for each slot whose shard this member holds a copy of. Every request checks this, and `owner_of_slot` is
    /// too large for the CPU cache.
    mine: Vec<u64>,
    /// The primary of this member's shard.
    my_primary: Option<Holder>,
}

/// The primary of a shard.
#[derive(Debug)]
pub(crate) struct Owner {
    /// Whether this member holds a copy of the shard.
    pub(crate) mine: bool,
    pub(crate) primary: Holder,
    /// `host:port` of the primary, if the ring knows it.
    pub(crate) endpoint: Option<String>,
}

/// An address that is advertised to clients.
#[derive(Debug)]
pub(crate) struct AdvertisedAddress<'a> {
    /// The member at this address. `None` for an unassigned stable address, which leads to the primary.
    pub(crate) member: Option<MemberId>,
    pub(crate) id: String,
    pub(crate) ip: &'a str,
    /// The name that a TLS client checks against the certificate.
    pub(crate) name: Option<String>,
    pub(crate) port: u16,
    pub(crate) peer_port: u16,
}

impl AdvertisedAddress<'_> {
    /// The host that a client should connect to.
    pub(crate) fn host(&self) -> &str {
        self.name.as_deref().unwrap_or(self.ip)
    }
}

/// Builds a bitmap of slots a word at a time, because every serving thread does this for each new ring while clients
/// wait.
fn bits_of(ranges: &[SlotRange]) -> Vec<u64> {
    let mut words = vec![0; usize::from(SLOT_COUNT) / 64];
    for range in ranges {
        let first = usize::from(range.first.number());
        let last = usize::from(range.last.number());
        for (index, word) in words.iter_mut().enumerate().take(last / 64 + 1).skip(first / 64) {
            let from_first = if index == first / 64 { u64::MAX << (first % 64) } else { u64::MAX };
            let up_to_last = if index == last / 64 { u64::MAX >> (63 - last % 64) } else { u64::MAX };
            *word |= from_first & up_to_last;
        }
    }
    words
}

impl Topology {
    pub(crate) fn new(ring: Arc<Ring>, me: MemberId) -> Self {
        let my_shard = ring.members.get(&me).filter(|member| member.is_active()).and_then(|member| member.shard);
        let mut owner_of_slot = vec![0; usize::from(SLOT_COUNT)];
        let mut owners = Vec::with_capacity(ring.shards.len());
        for (&id, shard) in &ring.shards {
            let endpoint = address(&ring, shard.primary.member).map(|(host, port)| format!("{host}:{port}"));
            owners.push(Owner { mine: my_shard == Some(id), primary: shard.primary, endpoint });
            let number = u16::try_from(owners.len()).unwrap_or(0);
            for range in &shard.slots {
                let first = usize::from(range.first.number());
                let last = usize::from(range.last.number());
                owner_of_slot.get_mut(first..=last).unwrap_or_default().fill(number);
            }
        }
        let my_primary = owners.iter().find(|owner| owner.mine).map(|owner| owner.primary);
        let mine = bits_of(my_shard.and_then(|id| ring.shards.get(&id)).map_or(&[], |shard| &shard.slots));
        Self { ring, me, owner_of_slot, owners, mine, my_primary }
    }

    /// The cluster as clients of a bucket on one shard see it: the owner of the bucket's slot owns every slot.
    pub(crate) fn narrowed_to(&self, slot: Slot) -> Self {
        let mut ring = Ring::clone(&self.ring);
        ring.shards.retain(|_, shard| shard.slots.iter().any(|range| range.contains(slot)));
        ring.shards.values_mut().for_each(|shard| shard.slots = SlotRange::split(1));
        Self::new(Arc::new(ring), self.me)
    }

    /// Whether this member holds a copy of the slot's shard.
    pub(crate) fn is_mine(&self, slot: Slot) -> bool {
        let number = usize::from(slot.number());
        self.mine.get(number / 64).is_some_and(|bits| bits >> (number % 64) & 1 == 1)
    }

    pub(crate) fn primary_of(&self, slot: Slot) -> Option<Holder> {
        if self.is_mine(slot) { self.my_primary } else { self.owner_of(slot).map(|owner| owner.primary) }
    }

    pub(crate) fn owner_of(&self, slot: Slot) -> Option<&Owner> {
        let number = self.owner_of_slot.get(usize::from(slot.number())).copied().unwrap_or(0);
        self.owners.get(usize::from(number).checked_sub(1)?)
    }

    /// Where clients without TLS reach a member, if the ring knows it.
    pub(crate) fn address_of(&self, member: MemberId) -> Option<(&str, u16)> {
        address(&self.ring, member)
    }

    /// The members whose statistics count: every in-sync copy.
    pub(crate) fn counting_members(&self) -> impl Iterator<Item = Holder> {
        self.ring
            .shards
            .values()
            .flat_map(|shard| &shard.in_sync)
            .map(|(member, boot)| Holder { member: *member, boot: *boot })
    }

    /// The shard that this member holds a copy of.
    pub(crate) fn my_shard(&self) -> Option<(ShardId, &Shard)> {
        self.ring.shard_of_member(self.me)
    }

    /// The members of a shard that are advertised to clients: its primary and in-sync replicas, if the ring knows their
    /// addresses. Some clients read from every listed replica, whatever its reported state.
    pub(crate) fn listed_members(&self, shard: ShardId) -> impl Iterator<Item = (MemberId, &Member)> {
        self.ring.members_of(shard).filter(|(id, member)| self.is_listed(*id, member))
    }

    fn is_listed(&self, id: MemberId, member: &Member) -> bool {
        member.present.is_some() && self.ring.is_advertised(id)
    }

    /// The address to advertise for a member. For a TLS client (`tls` is set), it includes a name that the certificate
    /// covers.
    pub(crate) fn advertised_address(&self, member: MemberId, tls: Option<&Tls>) -> Option<AdvertisedAddress<'_>> {
        let own = &self.ring.members.get(&member)?.present.as_ref()?.address;
        let id = self.node_id(member);
        let stable = self
            .ring
            .stable_address_of(member)
            .and_then(|(shard, index, _)| self.advertised_stable_address(shard, index, tls));
        Some(match stable {
            Some(address) => AdvertisedAddress { member: Some(member), id, peer_port: own.peer_port, ..address },
            None => AdvertisedAddress {
                member: Some(member),
                id,
                ip: &own.host,
                name: tls.map(|tls| tls.name_of(member)),
                port: own.client_port,
                peer_port: own.peer_port,
            },
        })
    }

    /// A stable address, if it can be advertised to this client.
    fn advertised_stable_address(
        &self,
        shard: ShardId,
        index: StableAddress,
        tls: Option<&Tls>,
    ) -> Option<AdvertisedAddress<'_>> {
        let stable = &self.ring.stable_addresses;
        let ip = stable.of_shard(shard).get(usize::from(index.0))?;
        let name = tls.map(|_| stable.name(shard, index));
        if !tls.zip(name.as_ref()).is_none_or(|(tls, name)| tls.covers(name)) {
            return None;
        }
        let id = format!("{:04x}{:04x}{}", STABLE_ID_PREFIX | index.0, shard.0, self.ring.cluster);
        Some(AdvertisedAddress { member: None, id, ip, name, port: stable.addresses.port, peer_port: 0 })
    }

    /// All advertised addresses of a shard: those of [`Topology::listed_members`], then the unassigned stable
    /// addresses. Lettuce does not follow a redirect to an address that was not advertised before.
    pub(crate) fn advertised_addresses(&self, shard: ShardId, tls: Option<&Tls>) -> Vec<AdvertisedAddress<'_>> {
        let members: Vec<(MemberId, Option<StableAddress>)> =
            self.listed_members(shard).map(|(id, member)| (id, member.stable_address)).collect();
        let stable = (0..).map(StableAddress).take(self.ring.stable_addresses.of_shard(shard).len());
        let free = stable.filter(|index| !members.iter().any(|(_, taken)| *taken == Some(*index)));
        let free: Vec<AdvertisedAddress<'_>> =
            free.filter_map(|index| self.advertised_stable_address(shard, index, tls)).collect();
        members.iter().filter_map(|(id, _)| self.advertised_address(*id, tls)).chain(free).collect()
    }

    /// The `host:port` at which a TLS client should reach a member, if the ring knows it.
    pub(crate) fn endpoint_over(&self, tls: &Tls, member: MemberId) -> Option<String> {
        self.advertised_address(member, Some(tls)).map(|address| format!("{}:{}", address.host(), address.port))
    }

    pub(crate) fn is_sharded(&self) -> bool {
        self.owners.len() > 1
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.ring.members.get(&self.me).is_some_and(|member| !member.is_active())
    }

    /// A member's node id in cluster replies: 40 hexadecimal digits that never change. The member's number comes first,
    /// because tools abbreviate ids to a prefix.
    pub(crate) fn node_id(&self, member: MemberId) -> String {
        format!("{:08x}{}", member.0, self.ring.cluster)
    }

    pub(crate) fn shard_id(&self, shard: ShardId) -> String {
        format!("{:08x}{}", u32::from(shard.0) | 0x8000_0000, self.ring.cluster)
    }

    /// The part of the ring that clients see: for each shard its primary, its advertised members, and its slots.
    pub(crate) fn roles(&self) -> Vec<(MemberId, Vec<MemberId>, Vec<SlotRange>)> {
        let mut listed: BTreeMap<Option<ShardId>, Vec<MemberId>> = BTreeMap::new();
        for (id, member) in self.ring.members.iter().filter(|(id, member)| self.is_listed(**id, member)) {
            listed.entry(member.shard).or_default().push(*id);
        }
        let shards = self.ring.shards.iter();
        shards
            .map(|(id, shard)| {
                (shard.primary.member, listed.remove(&Some(*id)).unwrap_or_default(), shard.slots.clone())
            })
            .collect()
    }
}

/// The prefix of the node ids of unassigned stable addresses. A member's id starts with the member's number instead,
/// which never gets this high.
const STABLE_ID_PREFIX: u16 = 0xf000;

fn address(ring: &Ring, member: MemberId) -> Option<(&str, u16)> {
    let own = &ring.members.get(&member)?.present.as_ref()?.address;
    let stable = ring.stable_address_of(member).map(|(_, _, host)| (host, ring.stable_addresses.addresses.port));
    Some(stable.unwrap_or((&own.host, own.client_port)))
}

/// One thread's handle to the newest ring. A lookup costs one atomic load while the ring is unchanged.
///
/// A restarted process begins with the ring from its last snapshot, whose members may have been gone for hours, so
/// clients must not be redirected to them. A ring is used only once it names this very process.
#[derive(Debug)]
pub(crate) struct Rings {
    me: Holder,
    cache: RefCell<RingCache>,
    /// Whether the ring was restoring at the last check, or `None` if there was no ring. Once false, it stays false.
    restoring: Cell<Option<bool>>,
}

#[derive(Debug)]
struct RingCache {
    rings: watch::Receiver<Option<Arc<Ring>>>,
    is_current: bool,
    /// `newest` has changed since [`Rings::take_change`] was last called.
    has_changed: bool,
    newest: Option<Rc<Topology>>,
}

impl Rings {
    pub(crate) fn new(me: Holder, mut rings: watch::Receiver<Option<Arc<Ring>>>) -> Self {
        rings.mark_changed();
        Self {
            me,
            cache: RefCell::new(RingCache { rings, is_current: false, has_changed: false, newest: None }),
            restoring: Cell::new(None),
        }
    }

    /// The latest published ring. `None` until a ring names this process.
    pub(crate) fn newest(&self) -> Option<Rc<Topology>> {
        self.cache.borrow_mut().newest(self.me).cloned()
    }

    /// Whether another ring has arrived since the last call.
    #[inline]
    pub(crate) fn take_change(&self) -> bool {
        let mut cache = self.cache.borrow_mut();
        cache.newest(self.me);
        std::mem::take(&mut cache.has_changed)
    }

    /// Whether this member holds a copy of a slot's shard, according to the newest ring.
    pub(crate) fn is_mine(&self, slot: Slot) -> bool {
        self.cache.borrow_mut().newest(self.me).is_some_and(|topology| topology.is_mine(slot))
    }

    /// Whether the cluster is waiting for data from a backup. Call this after checking the gate, whose state is never
    /// newer than the ring.
    #[inline]
    pub(crate) fn is_restoring(&self) -> bool {
        self.restoring.get() != Some(false) && self.refresh_restoring()
    }

    /// The last answer of [`Self::is_restoring`].
    pub(crate) fn was_restoring(&self) -> bool {
        self.restoring.get() == Some(true)
    }

    #[cold]
    fn refresh_restoring(&self) -> bool {
        self.restoring.set(self.newest().map(|topology| topology.ring.settings.restoring.is_some()));
        self.was_restoring()
    }

    /// The first slot of the shard that this member holds a copy of.
    pub(crate) fn first_of_mine(&self) -> Option<Slot> {
        let topology = self.newest()?;
        let (_, shard) = topology.my_shard()?;
        shard.slots.first().map(|range| range.first)
    }
}

impl RingCache {
    fn newest(&mut self, me: Holder) -> Option<&Rc<Topology>> {
        let Self { rings, is_current, has_changed, newest } = self;
        // An error means that the publisher is gone, so its last ring stays valid.
        if rings.has_changed().unwrap_or(newest.is_none()) {
            let ring = rings.borrow_and_update().clone();
            let names_me = |ring: &Arc<Ring>| ring.members.get(&me.member).and_then(Member::boot) == Some(me.boot);
            *has_changed = true;
            *is_current |= ring.as_ref().is_some_and(names_me);
            *newest = ring.filter(|_| *is_current).map(|ring| Rc::new(Topology::new(ring, me.member)));
        }
        newest.as_ref()
    }
}

pub(crate) async fn ring_changes(rings: &mut Option<watch::Receiver<Option<Arc<Ring>>>>) {
    let ended = match rings {
        Some(rings) => rings.changed().await.is_err(),
        None => std::future::pending().await,
    };
    if ended {
        // The last ring remains valid.
        *rings = None;
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_runtime::fixture::{ME, ring_with_slot_migration};

    use super::*;

    #[test]
    fn a_slot_is_mine_if_my_shard_owns_it_wherever_its_ranges_end() {
        let ends = [0, 1, 62, 63, 64, 65, 127, 128, 5_461, 16_319, 16_320, 16_383];
        for range in ends.iter().flat_map(|first| ends.iter().filter_map(|last| SlotRange::new(*first, *last))) {
            let rest = SlotRange::difference(&[SlotRange::ALL], &[range]);
            for mine in [ShardId(0), ShardId(1)] {
                let mut ring = ring_with_slot_migration(mine);
                ring.shards.get_mut(&ShardId(0)).unwrap().slots = vec![range];
                ring.shards.get_mut(&ShardId(1)).unwrap().slots.clone_from(&rest);
                let topology = Topology::new(Arc::new(ring), ME.member);
                let wrong = Slot::all().find(|slot| topology.is_mine(*slot) != topology.owner_of(*slot).unwrap().mine);
                assert_eq!(wrong, None, "{range:?} of shard 0, at shard {mine}");
            }
        }
    }
}
