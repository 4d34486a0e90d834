//! Benchmarks RPCs over QUIC lanes between two nodes in one process, on loopback with mutual TLS.
//!
//! Run with `cargo bench --bench lanes`. For latency and throughput at more sizes, run
//! `cargo run --release --example calls`.

use heliograph_benches::pair;

use std::time::Duration;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use futures_util::future::join_all;
use heliograph_transport::{Lane, Network, NodeId, QuicNetwork};
use tokio::{runtime::Runtime, time::Instant};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends `count` concurrent requests and waits for all responses.
async fn run_concurrent_calls(from: &QuicNetwork, to: NodeId, count: u32, request: &Bytes) {
    let deadline = Instant::now() + CALL_TIMEOUT;
    let call = |number| from.call(to, Lane::Shared(number), request.clone(), deadline);
    for response in join_all((0..count).map(call)).await {
        response.expect("the request should succeed");
    }
}

fn lanes(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("failed to start the Tokio runtime");
    let (client, server) = runtime.block_on(pair::connect());
    let mut group = criterion.benchmark_group("lanes");
    for (count, bytes) in [(1, 64), (1, 1024), (128, 64), (128, 1024)] {
        let request = Bytes::from(vec![1; bytes]);
        group.throughput(Throughput::Elements(u64::from(count)));
        let name = BenchmarkId::new(format!("{count} at once"), format!("{bytes} bytes"));
        group.bench_function(name, |bencher| {
            bencher.iter(|| runtime.block_on(run_concurrent_calls(&client, server.local_id(), count, &request)));
        });
    }
    group.finish();
    runtime.block_on(async {
        client.shutdown().await;
        server.shutdown().await;
    });
}

criterion_group!(benches, lanes);
criterion_main!(benches);
