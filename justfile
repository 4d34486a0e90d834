# Everything that is checked before a change lands: the same script that CI runs.
verify:
    .ci/run

# A cluster of three nodes on this machine.
dev *ARGS:
    cargo run -- dev {{ARGS}}

fmt:
    cargo fmt --all

lint:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets -- -D warnings

test *ARGS:
    cargo test --workspace {{ARGS}}

docs:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

# Start, talk across nodes, kill one, stop, start again.
smoke:
    .ci/smoke

# A minute of faults on a real cluster; other profiles: just chaos standard --minutes 10
chaos PROFILE="smoke" *ARGS:
    cargo build --bin heliograph
    cargo run -p heliograph-chaos-tests --bin chaos -- run --profile {{PROFILE}} {{ARGS}}

# Clients for TypeScript and Python, made of what a node says of itself, in target/clients.
clients URL="http://127.0.0.1:8080":
    mkdir -p target/clients
    npx -y -p typescript@5 -p openapi-typescript openapi-typescript {{URL}}/openapi.json -o target/clients/heliograph.ts
    PYTHONPATH=target/interop/python PATH=$PWD/target/interop/python/bin:$PATH python3 -m openapi_python_client \
        generate --url {{URL}}/openapi.json --overwrite --output-path target/clients/python

# What is released, in target/package: slow to build, quicker to run.
dist:
    .ci/dist

# Puts load on a cluster of released nodes: just load closed --in-flight 128
load *ARGS:
    cargo build --profile dist --locked -p heliograph-node --features jemalloc
    cargo run --profile dist --locked -p heliograph-chaos-tests --features jemalloc --bin load -- {{ARGS}}

# What takes hours: run it green before a release.
night:
    .ci/night

# The simulation, for a night: a thousand seeds.
simulate SEEDS="0..1000":
    SIM_SEEDS={{SEEDS}} cargo test --release -p heliograph-cluster --test sim -- --nocapture
