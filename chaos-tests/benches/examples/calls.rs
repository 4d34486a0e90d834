//! Measures RPCs between two nodes in one process over loopback: the latency of sequential
//! requests, and throughput with 128 and 1,024 requests in flight.
//!
//! Run with `cargo run --release --example calls`.

use heliograph_benches::pair;

use std::{
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use heliograph_transport::{CallError, Lane, Network, NodeId, QuicNetwork};
use tokio::time::Instant;

const SERIAL_CALLS: usize = 20_000;
const PIPELINED_DURATION: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("request failed: {0}")]
    Call(#[from] CallError),
    #[error("worker task failed: {0}")]
    Worker(#[from] tokio::task::JoinError),
}

async fn measure_latency(from: &QuicNetwork, to: NodeId, bytes: usize) -> Result<(), Error> {
    let request = Bytes::from(vec![1; bytes]);
    let mut micros = Vec::with_capacity(SERIAL_CALLS);
    for round in 0..SERIAL_CALLS + SERIAL_CALLS / 10 {
        let start = Instant::now();
        from.call(to, Lane::Urgent, request.clone(), start + CALL_TIMEOUT).await?;
        if round >= SERIAL_CALLS / 10 {
            micros.push(start.elapsed().as_secs_f64() * 1e6);
        }
    }
    micros.sort_by(f64::total_cmp);
    let percentile = |quantile: f64| micros[((micros.len() - 1) as f64 * quantile) as usize];
    println!(
        "serial calls of {bytes} bytes: p50 {:.0} µs, p99 {:.0} µs, p99.9 {:.0} µs",
        percentile(0.5),
        percentile(0.99),
        percentile(0.999)
    );
    Ok(())
}

async fn measure_throughput(
    from: &Arc<QuicNetwork>,
    to: NodeId,
    in_flight: u32,
    bytes: usize,
) -> Result<(), Error> {
    let request = Bytes::from(vec![1; bytes]);
    let start = Instant::now();
    let completed = Arc::new(AtomicU64::new(0));
    let workers: Vec<_> = (0..in_flight)
        .map(|worker| {
            let (from, request, completed) = (Arc::clone(from), request.clone(), Arc::clone(&completed));
            tokio::spawn(async move {
                while start.elapsed() < PIPELINED_DURATION {
                    let deadline = Instant::now() + CALL_TIMEOUT;
                    from.call(to, Lane::Shared(worker), request.clone(), deadline).await?;
                    completed.fetch_add(1, Ordering::Relaxed);
                }
                Ok::<_, CallError>(())
            })
        })
        .collect();
    for worker in workers {
        worker.await??;
    }
    let rate = completed.load(Ordering::Relaxed) as f64 / start.elapsed().as_secs_f64();
    let mib = rate * bytes as f64 / 1024.0 / 1024.0;
    println!(
        "{in_flight} calls of {bytes} bytes in flight: {rate:.0} calls/s, {mib:.0} MiB/s each way"
    );
    Ok(())
}

async fn measure() -> Result<(), Error> {
    let (client, server) = pair::connect().await;
    for bytes in [64, 1_024] {
        measure_latency(&client, server.local_id(), bytes).await?;
    }
    for (in_flight, bytes) in [(128, 64), (1_024, 64), (128, 1_024), (1_024, 1_024), (16, 1 << 20)]
    {
        measure_throughput(&client, server.local_id(), in_flight, bytes).await?;
    }
    client.shutdown().await;
    server.shutdown().await;
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    match measure().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
