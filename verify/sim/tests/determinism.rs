//! Checks that a seed always produces the same run, down to each reply and its timing, in this process and in any
//! other.

use std::process::Command;

use ringmaster_sim::world::{Options, run};

const SEEDS: [u64; 4] = [2, 9, 17, 41];

fn run_hash(seed: u64) -> u64 {
    run(&Options::of_seed(seed)).expect("a runtime").hash
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in SEEDS.into_iter().step_by(crate::SEARCH_DIVISOR as usize) {
        assert_eq!(run_hash(seed), run_hash(seed), "seed {seed}");
    }
}

#[test]
fn the_same_seed_gives_the_same_run_in_another_process() {
    for seed in SEEDS.into_iter().step_by(crate::SEARCH_DIVISOR as usize) {
        let output = Command::new(env!("CARGO_BIN_EXE_ringmaster-sim"))
            .args(["--seed", &seed.to_string()])
            .output()
            .expect("the simulation's binary");
        let text = String::from_utf8(output.stdout).expect("text");
        let expected = format!("seed {seed} went the way {:016x}", run_hash(seed));
        assert!(text.contains(&expected), "expected {expected:?} in:\n{text}");
    }
}

#[test]
fn different_seeds_give_different_runs() {
    assert_ne!(run_hash(2), run_hash(9));
}
