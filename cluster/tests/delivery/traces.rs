//! Checks that a sampled message has a single trace across all nodes that handle it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use heliograph_cluster::Tracer;
use heliograph_cluster_api::{AttributeValue, Span, TraceSink, TraceStage};
use heliograph_testkit::eventually;
use parking_lot::Mutex;

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT},
        device::{Device, WINDOW, by_id},
    },
};

/// Collects the spans that each node records.
#[derive(Default)]
pub(crate) struct SpanRecorder(Mutex<Vec<(usize, Span)>>);

struct NodeSink(usize, Arc<SpanRecorder>);

impl TraceSink for NodeSink {
    fn record(&self, span: Span) {
        self.1.0.lock().push((self.0, span));
    }
}

impl SpanRecorder {
    /// Returns a tracer for `node` that samples the fraction `ratio` of all messages.
    pub(crate) fn tracer(self: &Arc<Self>, node: usize, ratio: f64) -> Tracer {
        Tracer::new(ratio, Arc::new(NodeSink(node, Arc::clone(self))))
    }

    /// Returns, for each trace id, the recorded stages of message processing and the node that
    /// recorded each stage.
    fn traces(&self) -> BTreeMap<u128, Vec<(TraceStage, usize)>> {
        let mut traces = BTreeMap::<_, Vec<_>>::new();
        for (node, span) in &*self.0.lock() {
            traces.entry(span.trace_id).or_default().push((span.stage, *node));
        }
        traces.values_mut().for_each(|parts| parts.sort_unstable());
        traces
    }
}

async fn start_traced_cluster(seed: u64, ratio: f64) -> (Cluster, Arc<SpanRecorder>) {
    let mut cluster = Cluster::start(seed).await;
    let recorder = Arc::new(SpanRecorder::default());
    cluster.tracing = Some((ratio, Arc::clone(&recorder)));
    for index in 0..NODES {
        cluster.stop(index).await;
        cluster.start_node(index).await;
        cluster.wait_until_ready().await;
    }
    (cluster, recorder)
}

#[test]
fn sim_message_has_one_trace_across_all_nodes() {
    simulate(1, |seed| async move {
        let (cluster, recorder) = start_traced_cluster(seed, 1.0).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let mut connection = bob.connect(&cluster, 2, WINDOW).await;
        alice.send(&cluster, 0, &bob, "m1").await.unwrap();
        alice.send(&cluster, 1, &bob, "m1").await.unwrap();
        connection.wait_for_messages(1).await;
        connection.session.acknowledge(&[by_id("m1")]);
        let leader = cluster.wait_for_leader(&bob.id).await;
        let mut expected =
            vec![(TraceStage::Accept, 0), (TraceStage::Duplicate, 1), (TraceStage::Store, leader)];
        // Alice sent the same message twice, and both requests reached the leader. The trace
        // therefore contains the `Store` stage twice. The duplicate is not written to disk.
        expected.push((TraceStage::Store, leader));
        expected.extend((0..NODES).map(|node| (TraceStage::Disk, node)));
        expected.extend([(TraceStage::Deliver, 2), (TraceStage::Acknowledge, 2)]);
        eventually("all stages of the trace are recorded", TEST_TIMEOUT, async || {
            recorder.traces().into_values().collect::<Vec<_>>() == [expected.clone()]
        })
        .await;
        let spans = recorder.0.lock();
        let duration = |part| spans.iter().find(|(_, span)| span.stage == part).unwrap().1.duration;
        assert!(duration(TraceStage::Accept) >= duration(TraceStage::Store), "{spans:?}");
        assert!(
            duration(TraceStage::Disk) >= Duration::from_micros(500),
            "the disk stage should include the 500 µs sync: {spans:?}"
        );
        let strings = spans.iter().flat_map(|(_, span)| &span.attributes);
        let strings = strings.filter_map(|(_, fact)| match fact {
            AttributeValue::Text(string) => Some(string.as_str()),
            AttributeValue::Number(_) => None,
        });
        let strings: BTreeSet<&str> = strings.collect();
        assert_eq!(
            strings.len(),
            2,
            "spans should contain only two pseudonyms and no identifying text: {strings:?}"
        );
        assert!(strings.iter().all(|string| string.len() == 16), "{strings:?}");
    });
}

#[test]
fn sim_all_nodes_sample_same_messages() {
    simulate(2, |seed| async move {
        let (cluster, recorder) = start_traced_cluster(seed, 0.25).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        for number in 0..100 {
            alice.send(&cluster, number % NODES, &bob, &format!("m{number}")).await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        let traces = recorder.traces();
        assert!(
            (10..45).contains(&traces.len()),
            "expected about 25 of 100 messages to be sampled, got {}",
            traces.len()
        );
        let parts = |parts: &Vec<(TraceStage, usize)>| {
            parts.iter().map(|(part, _)| *part).collect::<Vec<_>>()
        };
        let expected = [
            TraceStage::Accept,
            TraceStage::Store,
            TraceStage::Disk,
            TraceStage::Disk,
            TraceStage::Disk,
        ];
        let unexpected: Vec<_> = traces.values().filter(|found| parts(found) != expected).collect();
        assert!(unexpected.is_empty(), "{unexpected:?}");
    });
}
