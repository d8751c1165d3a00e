//! Tests of the Services for stable addresses, against the fake API server.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use kube::api::{Api, ListParams, ObjectList};
use ringmaster_plan::observed::AddressService;
use ringmaster_plan::{Spec, build};
use ringmaster_ring::{AddressTarget, MemberId, ShardId, StableAddress};
use serde_json::json;

use super::fixture;
use crate::reconcile::addresses::{delete_unwanted, observed};
use crate::reconcile::refusals::Refusals;
use crate::reconcile::{Context, guards, read};

const SERVICES: &str = "/api/v1/namespaces/shop/services";

type Addresses = BTreeMap<(ShardId, StableAddress), AddressTarget>;

fn target(member: u32, is_fallback: bool) -> AddressTarget {
    AddressTarget { member: MemberId(member), is_fallback }
}

/// The stable addresses of the first shard, each with the member that it should route to.
fn stable_addresses<const N: usize>(targets: [AddressTarget; N]) -> Addresses {
    (0..).map(|number| (ShardId(0), StableAddress(number))).zip(targets).collect()
}

async fn present(context: &Context) -> ObjectList<Service> {
    Api::namespaced(context.client.clone(), "shop").list(&ListParams::default()).await.unwrap()
}

/// Reconciles the Services as the operator does.
async fn reconcile(context: &Context, addresses: &Addresses) {
    let cluster = read(&context.client, "shop", "sessions").await.unwrap().unwrap();
    let spec = Spec::of(&cluster, "ringmaster-node:1").unwrap();
    let wanted = build::addresses(&spec, addresses);
    let present = present(context).await.items;
    let mut refusals = Refusals::default();
    delete_unwanted(&context.client, &spec.uid, &wanted, &present, &mut refusals).await;
    guards::reconcile(&context.client, &spec.uid, &wanted, &present, &mut refusals).await;
    assert!(refusals.first().is_none());
}

#[tokio::test]
async fn addresses_are_created_rerouted_and_deleted() {
    let (api, context) = fixture().await;
    let path = |number: u16| format!("{SERVICES}/sessions-shard-0-{number}");
    // Neither the client Service nor a foreign Service is deleted with them.
    let labels = json!({"ringmaster.dev/shard": "0", "ringmaster.dev/place": "7"});
    api.put(
        &format!("{SERVICES}/other"),
        json!({"metadata": {"name": "other", "namespace": "shop", "labels": labels}}),
    );
    api.put(&format!("{SERVICES}/sessions"), json!({"metadata": {"name": "sessions", "namespace": "shop"}}));

    let three = stable_addresses([target(1, false), target(2, false), target(1, true)]);
    reconcile(&context, &three).await;
    assert_eq!(api.take_writes(), [0, 1, 2].map(|number| format!("PATCH {}", path(number))));
    assert!(observed(&present(&context).await).is_empty(), "the API server has given no address yet");
    for number in [0, 2] {
        api.change(&path(number), |service| service["spec"]["clusterIP"] = json!(format!("10.96.0.{number}")));
    }
    let address =
        |number: u16, target| ((ShardId(0), StableAddress(number)), format!("10.96.0.{number}"), Some(target));
    let summary = |(key, address): ((ShardId, StableAddress), AddressService)| (key, address.host, address.target);
    let found: Vec<_> = observed(&present(&context).await).into_iter().map(summary).collect();
    assert_eq!(found, [address(0, target(1, false)), address(2, target(1, true))]);
    reconcile(&context, &three).await;
    assert_eq!(api.take_writes(), Vec::<String>::new());

    // The spare is in sync.
    reconcile(&context, &stable_addresses([target(1, false), target(2, false), target(3, false)])).await;
    assert_eq!(api.take_writes(), [format!("PATCH {}", path(2))]);
    let found = observed(&present(&context).await);
    assert_eq!(found.into_iter().map(summary).collect::<Vec<_>>()[1], address(2, target(3, false)));

    reconcile(&context, &Addresses::new()).await;
    assert_eq!(api.take_writes(), [0, 1, 2].map(|number| format!("DELETE {}", path(number))));
}
