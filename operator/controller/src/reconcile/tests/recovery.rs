//! Tests of the Secrets that a recovery writes and reads back.

use std::collections::BTreeSet;

use ringmaster_client::members::Members;
use ringmaster_client::recovery::Site;
use ringmaster_plan::observed::{BootstrapRecord, Identity};
use ringmaster_ring::{Generation, MemberId, VoterId};

use super::{fixture, reconcile_once};
use crate::reconcile::KubernetesSite;

#[tokio::test]
async fn a_generation_is_recorded_once_and_keeps_the_previous_token() {
    let (api, context) = fixture().await;
    reconcile_once(&context).await;
    let mut site =
        KubernetesSite::new(api.client().await, Members::default(), "shop".to_owned(), "sessions".to_owned());
    let before = site.survey().await.unwrap();
    assert_eq!((before.bootstraps.len(), before.token.len()), (0, 64));
    let bootstrap =
        |founder| BootstrapRecord { generation: Generation(2), founder: MemberId(founder), voter: VoterId(7) };
    site.record_bootstrap(bootstrap(2)).await.unwrap();
    // A second, concurrent recovery.
    site.record_bootstrap(bootstrap(3)).await.unwrap();
    assert_eq!(site.survey().await.unwrap().bootstraps, [bootstrap(2)]);
    let recovered = BTreeSet::from([MemberId(2), MemberId(5)]);
    let next = Identity { generation: Generation(2), recovered, ..before.observed.identity.unwrap() };
    site.write_identity(next.clone(), &before.token).await.unwrap();
    let after = site.survey().await.unwrap();
    assert_eq!((after.observed.identity, after.token), (Some(next), before.token));
    assert!(after.bootstraps.is_empty());
}
