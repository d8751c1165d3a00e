//! A bucket's own `notify-keyspace-events`.
//!
//! It is stored among the ring's settings, under the bucket's number. The value begins with the bucket's UID, so a
//! later bucket with the same number does not inherit it.

use std::sync::Arc;

use ringmaster_ring::{Author, Command, ConfigChange, Ring};
use ringmaster_runtime::control_plane::ControlPlane;

use super::{ChangeStatus, Proposal, RingConfig};
use crate::state::Shared;
use crate::state::notifications::Classes;
use crate::state::registry::Client;

pub(super) const PREFIX: &str = "bucket-events-";

pub(super) fn apply_ring(shared: &Shared, ring: &Ring) {
    shared.notifications.set_buckets(|number| {
        let bucket = ring.buckets.buckets.values().find(|bucket| bucket.db == number)?;
        let (uid, letters) = ring.config.settings.get(&format!("{PREFIX}{number}"))?.value.rsplit_once(' ')?;
        Classes::parse(letters).filter(|_| uid == bucket.uid)
    });
    shared.observe();
}

impl RingConfig {
    /// Like [`Self::change`], for one bucket.
    pub(crate) fn change_bucket_events(
        &self,
        control: &dyn ControlPlane,
        (number, letters): (u8, &str),
        client: &Arc<Client>,
        in_flight: &mut Option<Arc<Proposal>>,
    ) -> ChangeStatus {
        let mut applied = self.applied.lock();
        if let Some(status) = applied.status(client, in_flight) {
            return status;
        }
        let bucket = applied.buckets.buckets.values().find(|bucket| bucket.db == number);
        let Some(bucket) = bucket.filter(|_| control.accepts_proposals()) else {
            return ChangeStatus::Refused("the bucket belongs to no cluster".to_owned());
        };
        let settings = [(format!("{PREFIX}{number}"), format!("{} {letters}", bucket.uid))].into();
        if applied.config.is_unchanged_by(Author::Client, &settings) {
            return ChangeStatus::Applied;
        }
        let change = ConfigChange { if_version: applied.config.version, author: Author::Client, settings };
        drop(applied);
        *in_flight = Some(Proposal::send(control, Command::Config(change), client));
        ChangeStatus::InProgress
    }
}
