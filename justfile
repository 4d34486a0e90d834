# Run every check that CI runs.
verify:
    .ci/run
    .ci/interop

# Start a three-node cluster on this machine.
dev *ARGS:
    cargo run -- dev {{ARGS}}

fmt:
    cargo fmt --all

lint:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets -- -D warnings
    .ci/lint

test *ARGS:
    cargo test --workspace {{ARGS}}

# Run the slow tests that `just test` leaves out.
test-slow *FILTER:
    cargo test --workspace --tests -- --ignored --skip interop --skip nightly_ --skip manual_ --skip child_process {{FILTER}}

# Run the tests that need third-party programs, such as Helm. `just verify` installs the programs.
test-interop:
    cargo test --workspace --tests -- --ignored interop --skip nightly_

docs:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

# Build the documentation site in target/book and check its links.
book:
    .ci/docs book

# Start a cluster, send messages, kill a node and restart.
smoke:
    .ci/smoke

# Inject faults into a real cluster for a minute. Other profiles: just chaos standard --minutes 10
chaos PROFILE="smoke" *ARGS:
    cargo build --bin heliograph
    cargo run -p heliograph-chaos-tests --bin chaos -- run --profile {{PROFILE}} {{ARGS}}

# Generate TypeScript and Python clients from a node's OpenAPI document into target/clients.
clients URL="http://127.0.0.1:8080":
    mkdir -p target/clients
    npx -y -p typescript@5 -p openapi-typescript openapi-typescript {{URL}}/openapi.json -o target/clients/heliograph.ts
    PYTHONPATH=target/interop/python PATH=$PWD/target/interop/python/bin:$PATH python3 -m openapi_python_client \
        generate --url {{URL}}/openapi.json --overwrite --output-path target/clients/python

# Build the release artifacts in target/package.
dist:
    .ci/dist

# Run a load test against a release build, for example: just load closed --in-flight 128
load *ARGS:
    .ci/build-release
    target/dist/load {{ARGS}}

# Run the checks that take hours. They must pass before a release.
night:
    .ci/night

# Write the samples of the format that is in development.
fixtures:
    UPDATE_EXPECT=1 cargo test --workspace --lib fixtures

# Run the deterministic simulation with many seeds.
simulate SEEDS="0..1000":
    SIM_SEEDS={{SEEDS}} cargo test --release -p heliograph-cluster --test sim -- --include-ignored --skip nightly_ --nocapture
