//! Tells members when our copies have the writes for which their clients `WAIT`. Members cannot reach the bridge, so it
//! keeps a long poll open at each of them.

use std::convert::Infallible;

use futures::future::join_all;
use ringmaster_client::members::Endpoint;
use ringmaster_runtime::jobs::verify::BarrierId;
use tokio::time::sleep;

use super::{BarrierSender, Bridge, POLL_INTERVAL, Purpose};

pub(super) async fn answer(bridge: &Bridge, barriers: &BarrierSender) -> Infallible {
    loop {
        let members = endpoints(bridge);
        let polls = join_all(members.iter().map(|member| poll(bridge, barriers, member)));
        let changed = async {
            sleep(POLL_INTERVAL).await;
            while endpoints(bridge) == members {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = polls, if !members.is_empty() => {}
            () = changed => {}
        }
    }
}

/// The members that may serve clients.
fn endpoints(bridge: &Bridge) -> Vec<Endpoint> {
    let ring = bridge.ring();
    let with_data = ring.members.iter().filter(|(_, member)| member.shard.is_some());
    with_data.filter_map(|(id, _)| bridge.client.endpoint(&ring, *id)).collect()
}

/// Each request confirms the last barrier, and its response names the next one.
async fn poll(bridge: &Bridge, barriers: &BarrierSender, member: &Endpoint) -> Infallible {
    let mut reached: Option<BarrierId> = None;
    loop {
        match bridge.client.call::<Option<BarrierId>>(member, "/v1/barrier", &reached).await {
            Ok(None) => {}
            Ok(next) if bridge.is_following() && barriers.wait(Purpose::Wait).await.is_ok() => reached = next,
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}
