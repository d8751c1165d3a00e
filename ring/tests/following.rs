//! Tests that only a cut-over ends a migration from a source, and that nothing undoes a cut-over.

use ringmaster_ring::*;

fn at(stage: FollowStage) -> Ring {
    let mut ring = crate::common::ring(12);
    ring.settings.restoring = Some(1);
    ring.settings.following =
        Some(Box::new(FollowSettings { url: "redis://old".into(), stage, wanted: FollowRequests::default() }));
    ring
}

fn cut_over(ring: &Ring) -> Command {
    Command::CutOver { if_version: ring.settings_version, if_epochs: ring.epochs(), writes: SourceWrites::new() }
}

fn configure(ring: &Ring, settings: Settings) -> Result<Ring, Rejection> {
    ring.apply(&Command::Configure { if_version: ring.settings_version, settings })
}

#[test]
fn a_cut_over_needs_the_hold_and_unchanged_epochs() {
    let holding = at(FollowStage::Holding);
    let forwarding = configure(&holding, holding.settings.with_stage(FollowStage::Forwarding)).unwrap();
    assert!(matches!(forwarding.apply(&cut_over(&forwarding)), Err(Rejection::BadSettings { .. })));
    let held_again = configure(&forwarding, holding.settings.clone()).unwrap();
    assert!(matches!(held_again.apply(&cut_over(&holding)), Err(Rejection::StaleVersion { .. })));
    let mut failed_over = holding.clone();
    failed_over.shards.values_mut().for_each(|shard| shard.epoch = shard.epoch.next());
    assert!(matches!(failed_over.apply(&cut_over(&holding)), Err(Rejection::StaleEpoch { .. })));
    assert_eq!(holding.apply(&cut_over(&holding)).unwrap().settings.restoring, None);
}

#[test]
fn settings_neither_skip_nor_undo_a_cut_over() {
    let holding = at(FollowStage::Holding);
    let serving = holding.apply(&cut_over(&holding)).unwrap();
    let ended = configure(&serving, Settings { following: None, ..serving.settings.clone() }).unwrap();
    for (ring, settings) in [
        (&holding, serving.settings.clone()),
        (&holding, Settings { following: None, ..holding.settings.clone() }),
        (&holding, Settings { restoring: None, ..holding.settings.clone() }),
        (&serving, serving.settings.with_stage(FollowStage::Forwarding)),
        (&ended, serving.settings.clone()),
    ] {
        assert!(matches!(configure(ring, settings), Err(Rejection::BadSettings { .. })));
    }
}
