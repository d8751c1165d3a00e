//! The command line of the model checker.

use std::process::ExitCode;

use ringmaster_model::{
    MODELS, Outcome, carry, check, cut_over, grants, moves, reads, receipts, resume, shard, sidecar,
};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some((model, options)) = arguments.split_first().filter(|(model, _)| !model.starts_with('-')) else {
        print_usage();
        return ExitCode::SUCCESS;
    };
    match check(model, &options.join(" ")) {
        Ok(Outcome::Holds { states, transitions, depth }) => {
            println!("No violation in all {states} states ({transitions} transitions, depth {depth}).");
            ExitCode::SUCCESS
        }
        Ok(Outcome::Fails { violation, states, trace }) => {
            println!("Violation after {states} states: {violation}.");
            trace.iter().zip(1..).for_each(|(step, number)| println!("{number:4} {step}"));
            ExitCode::FAILURE
        }
        Err(message) => {
            eprintln!("error: {message}");
            ExitCode::from(2)
        }
    }
}

fn print_usage() {
    println!(
        "Usage: ringmaster-model MODEL [KEY=VALUE]...\n\nMODEL is {MODELS}. verify/model/README.md lists the options."
    );
    for (model, mutations) in [
        ("shard", shard::Mutation::ALL),
        ("grants", grants::Mutation::ALL),
        ("reads", reads::Mutation::ALL),
        ("moves", moves::Mutation::ALL),
        ("resume", resume::Mutation::ALL),
        ("cut-over", cut_over::Mutation::ALL),
        ("sidecar", sidecar::Mutation::ALL),
        ("receipts", receipts::Mutation::ALL),
        ("carry", carry::Mutation::ALL),
    ] {
        println!("\nMutations of the model {model}, with options that expose them:");
        for mutation in mutations {
            println!("  mutation={} {}\n      {}", mutation.name, mutation.options, mutation.description.trim());
        }
    }
}
