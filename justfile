# The project's commands. `just` lists them; CI runs the same ones.

default:
    @just --list

# The first tier: it needs only Rust and a C compiler.
test:
    cargo test --workspace

# The second tier: many processes, an S3 server, long searches. It needs micromamba.
system *filter:
    cargo test --workspace --profile system --test system -- --test-threads 3 {{filter}}

# Formatting, lints, and each pure crate alone, so that feature unification cannot hide a forbidden dependency. Needs micromamba.
lint:
    ./ci/lint

# Shell, Python, Go and JavaScript alone; a part of `lint`.
lint-scripts:
    ./ci/lint-scripts

# Instructions and system calls per request, beside the newest release.
counts *args:
    ci/counts {{args}}

# A thousand seeds of the simulation.
sim seeds="0..1000":
    cargo run --release -p ringmaster-sim -- --seeds {{seeds}}

# The same commands to Valkey and to a node, every reply and what is left compared; brings Valkey from Debian.
differential seeds="0..50":
    cargo run --release -p ringmaster-differential -- --seeds {{seeds}}

# The same with a cluster whose primary is handed over every second.
differential-handovers seeds="0..8":
    cargo build --release -p ringmaster-operator -p ringmaster-differential
    cargo run --release -p ringmaster-differential -- --cluster --seeds {{seeds}}

# Real processes under random specs, clients and faults, as in `just chaos --seconds 600`.
chaos *args:
    ci/build
    "${CARGO_TARGET_DIR:-target}/system/ringmaster-chaos" {{args}}

# The end-to-end tests, on the cluster that KUBECONFIG names or on one made here.
e2e *args:
    e2e/run {{args}}

# The chart, the plugin and the live page. Brings Helm, Prometheus and Chromium.
chart *args:
    cargo build
    charts/tests/run {{args}}

# Regenerates the CRDs, their copies in the chart, and the reference pages. Needs micromamba.
generate:
    ci/generate

# Finds undeclared .rs files, outdated generated files and broken links. Needs micromamba.
tidy:
    ./ci/tidy

# Known vulnerabilities in dependencies; needs the internet and micromamba.
advisories:
    ci/deny advisories

# Fuzzes one of fuzz/fuzz_targets for so many seconds.
fuzz target seconds="300":
    fuzz/run {{target}} {{seconds}}

# The crates with `unsafe` code under AddressSanitizer, and their keyspace under valgrind.
asan *test:
    ci/asan {{test}}

valgrind *test:
    ci/valgrind {{test}}
