//! Tests processes and nodes that die or freeze without warning. Clients may see errors, but acknowledged writes
//! survive, and the copies are restored automatically.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::bed::{Bed, COPIES};
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, until};
use ringmaster_ring::{BootId, Member, MemberId, Ring, ShardId};

use crate::claim;

#[test]
fn a_killed_primary_loses_nothing_acknowledged() {
    claim("a_killed_primary_loses_nothing_acknowledged", |bed| async move {
        bed.needs_nodes_at_hand()?;
        bed.preloaded().await?;
        let leader = bed.cache.ring_leader().await?;
        let ring = bed.cache.ring().await?;
        let victim = ring.shards.values().map(|shard| shard.primary.member).find(|primary| *primary != leader);
        let victim = victim.context("every primary leads the ring")?;
        kill(&bed, "kill-primary", victim).await
    });
}

#[test]
fn a_killed_leader_of_the_ring_loses_nothing_acknowledged() {
    claim("a_killed_leader_of_the_ring_loses_nothing_acknowledged", |bed| async move {
        bed.needs_nodes_at_hand()?;
        bed.preloaded().await?;
        let leader = bed.cache.ring_leader().await?;
        kill(&bed, "kill-leader", leader).await
    });
}

/// Kills a member while the ledgers write, and checks that no acknowledged write is lost.
pub(crate) async fn kill(bed: &Bed, name: &str, victim: MemberId) -> Result<()> {
    let pod = bed.cache.pod(victim).await?;
    let node = node_of(&pod).unwrap_or_default().to_owned();
    let mut run = Run::start(bed, &bed.cache, name, &[&node]).await?;
    run.control().await?;
    run.phase("crash").await?;
    let dead = boots(&bed.cache.ring().await?, |member, _| member == victim);
    let began = Instant::now();
    bed.kubernetes.signal(&bed.settings, &pod, "KILL").await?;
    end(bed, run, name, began, &dead).await
}

#[test]
fn a_primary_deleted_by_force_loses_nothing_acknowledged() {
    claim("a_primary_deleted_by_force_loses_nothing_acknowledged", |bed| async move {
        bed.preloaded().await?;
        let (primary, _) = bed.cache.primary_and_replica(1).await?;
        let mut run = Run::start(&bed, &bed.cache, "force-delete", &[]).await?;
        run.control().await?;
        run.phase("crash").await?;
        let dead = boots(&bed.cache.ring().await?, |member, _| member == primary);
        let began = Instant::now();
        let pod = bed.cache.pod_name(primary);
        kubectl(&["-n", NAMESPACE, "delete", "pod", &pod, "--force", "--grace-period=0"]).await?;
        end(&bed, run, "force-delete", began, &dead).await
    });
}

#[test]
fn a_lost_node_loses_nothing_acknowledged() {
    claim("a_lost_node_loses_nothing_acknowledged", |bed| async move {
        bed.needs_nodes_at_hand()?;
        bed.preloaded().await?;
        let operators = bed.kubernetes.operator_pods().await?;
        let with_operator: Vec<&str> = operators.iter().filter_map(node_of).collect();
        let ring = bed.cache.ring().await?;
        let mut lost = None;
        for shard in ring.shards.values() {
            let node = node_of(&bed.cache.pod(shard.primary.member).await?).unwrap_or_default().to_owned();
            if !with_operator.contains(&node.as_str()) {
                lost = Some(node);
            }
        }
        let node = lost.context("all primaries stand beside the operator")?;
        let mut run = Run::start(&bed, &bed.cache, "lose-node", &[&node]).await?;
        run.control().await?;
        run.phase("crash").await?;
        let dead = boots(&bed.cache.ring().await?, |_, member| member.placement.node == node);
        let began = Instant::now();
        node_tool(&bed.settings.root, &["kill", &node]).await?;
        run.writing().await?;
        copies_restored(&bed, &dead).await?;
        note(&bed.settings, "lose-node", "copies restored after", format!("{} s", began.elapsed().as_secs()))?;
        run.phase("node returns").await?;
        node_tool(&bed.settings.root, &["start", &node]).await?;
        end(&bed, run, "lose-node", began, &dead).await
    });
}

#[test]
fn a_frozen_copy_holds_writes_up_for_its_lag_alone() {
    claim("a_frozen_copy_holds_writes_up_for_its_lag_alone", |bed| async move {
        bed.needs_nodes_at_hand()?;
        bed.preloaded().await?;
        let leader = bed.cache.ring_leader().await?;
        let ring = bed.cache.ring().await?;
        let mut copies = ring.shards.iter().filter_map(|(id, shard)| {
            let copy = shard.in_sync.keys().find(|copy| **copy != shard.primary.member && **copy != leader)?;
            Some((*id, *copy))
        });
        let (shard, copy) = copies.next_back().context("every copy leads the ring")?;
        let pod = bed.cache.pod(copy).await?;
        let node = node_of(&pod).unwrap_or_default().to_owned();
        let mut run = Run::start(&bed, &bed.cache, "freeze-copy", &[&node]).await?;
        run.control().await?;
        run.phase("freeze").await?;
        bed.kubernetes.signal(&bed.settings, &pod, "STOP").await?;
        let left = out_of_sync(&bed, shard, copy).await;
        let writing = run.writing().await;
        run.phase("thaw").await?;
        bed.kubernetes.signal(&bed.settings, &pod, "CONT").await?;
        left?;
        writing?;
        bed.cache.settled(Duration::from_secs(240)).await?;
        let outcome = run.finish().await?;
        outcome.must_have_kept_all()?;
        let stall_ms = outcome.longest_stall_ms("freeze");
        let lag_ms_max = f64::from(ring.settings.copy_lag_ms_max);
        // Allow for the normal latency on this machine, which the frozen replica does not cause.
        let usual_ms = outcome.longest_stall_ms("control");
        let waited = format!("{stall_ms:.0} ms (control: {usual_ms:.0} ms)");
        note(&bed.settings, "freeze-copy", &format!("longest wait for a copy that may lag {lag_ms_max} ms"), &waited)?;
        ensure!(stall_ms <= lag_ms_max + usual_ms, "writes waited {waited} for a copy that may lag {lag_ms_max} ms");
        bed.preload("check").await
    });
}

async fn end(bed: &Bed, run: Run, name: &str, began: Instant, dead: &[BootId]) -> Result<()> {
    run.writing().await?;
    copies_restored(bed, dead).await?;
    note(&bed.settings, name, "copies whole after", format!("{} s", began.elapsed().as_secs()))?;
    bed.cache.settled(Duration::from_secs(240)).await?;
    let outcome = run.finish().await?;
    outcome.must_have_kept_all()?;
    let stall =
        format!("{:.0} ms (control: {:.0} ms)", outcome.longest_stall_ms("crash"), outcome.longest_stall_ms("control"));
    note(&bed.settings, name, "longest wait of a request", stall)?;
    bed.preload("check").await
}

/// The boot IDs of the current processes of the selected members.
fn boots(ring: &Ring, is_meant: impl Fn(MemberId, &Member) -> bool) -> Vec<BootId> {
    let meant = ring.members.iter().filter(|(id, member)| is_meant(**id, member));
    meant.filter_map(|(_, member)| Some(member.present.as_ref()?.boot)).collect()
}

/// Waits until the ring shows all copies of every shard in sync, not counting the `dead` processes.
async fn copies_restored(bed: &Bed, dead: &[BootId]) -> Result<()> {
    until("every shard to have its copies again", Duration::from_secs(240), || async {
        let ring = bed.cache.ring().await?;
        let living =
            |in_sync: &BTreeMap<MemberId, BootId>| in_sync.values().filter(|boot| !dead.contains(boot)).count();
        let short = ring.shards.iter().find(|(_, shard)| living(&shard.in_sync) < COPIES);
        Ok(short.map_or(Ok(()), |(id, shard)| Err(format!("shard {id} has {:?}", shard.in_sync.keys()))))
    })
    .await
}

async fn out_of_sync(bed: &Bed, shard: ShardId, copy: MemberId) -> Result<()> {
    until(&format!("member {copy} to leave the in-sync set"), Duration::from_secs(30), || async {
        let ring = bed.cache.ring().await?;
        let inside = ring.shards.get(&shard).is_some_and(|shard| shard.in_sync.contains_key(&copy));
        Ok(if inside { Err("it is in it".to_owned()) } else { Ok(()) })
    })
    .await
}
