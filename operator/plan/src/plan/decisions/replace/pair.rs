//! [`Swap`]: a member and the spare that will replace it.

use ringmaster_ring::{Member, MemberId, Ring};

use crate::plan::facts::members::replaced_by;
use crate::plan::facts::view::View;

/// A member and its spare, both of which are active.
#[derive(Clone, Copy)]
pub(super) struct Swap<'a> {
    pub(super) view: &'a View<'a>,
    pub(super) ring: &'a Ring,
    pub(super) member_id: MemberId,
    pub(super) member: &'a Member,
    pub(super) spare_id: MemberId,
    pub(super) spare: &'a Member,
}

impl<'a> Swap<'a> {
    pub(super) fn all(view: &'a View<'a>, ring: &'a Ring) -> impl Iterator<Item = Self> {
        ring.members.iter().filter(|(_, spare)| spare.is_active()).filter_map(move |(&spare_id, spare)| {
            let member_id = replaced_by(ring, spare)?;
            Some(Self { view, ring, member_id, member: ring.members.get(&member_id)?, spare_id, spare })
        })
    }

    /// Whether the swap would give up a sound copy for one that differs.
    pub(super) fn is_spare_worse(&self) -> bool {
        let Self { view, ring, member_id, spare_id, .. } = *self;
        let is_wrong = |id| ring.differs(id) && !ring.is_primary(id);
        is_wrong(spare_id) && !is_wrong(member_id) && view.is_in_sync(ring, member_id)
    }

    pub(super) fn is_spare_primary(&self) -> bool {
        self.ring.is_primary(self.spare_id)
    }
}
