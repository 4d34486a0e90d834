//! Checks that all nodes that handle a message export their spans over OTLP as one trace.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    thread,
};

use heliograph_testkit::{eventually_blocking, secs};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest, common::v1::any_value::Value,
};
use prost::Message as _;

use crate::support::{DevCluster, HttpClient};

/// Serves OTLP requests on one connection and forwards each request body to `traces`.
fn serve_otlp(stream: TcpStream, traces: &mpsc::Sender<Vec<u8>>) {
    let mut reader = BufReader::new(stream);
    let mut length = 0;
    let mut line = String::new();
    while reader.read_line(&mut line).is_ok_and(|bytes| bytes > 0) {
        let header = line.trim_end().to_ascii_lowercase();
        if let Some(bytes) = header.strip_prefix("content-length: ") {
            length = bytes.parse().unwrap();
        }
        if header.starts_with("post ") {
            assert_eq!(header, "post /v1/traces http/1.1");
        }
        line.clear();
        if header.is_empty() {
            let mut body = vec![0; length];
            reader.read_exact(&mut body).unwrap();
            // The test may have finished and dropped the receiver.
            let _ = traces.send(body);
            let response = b"HTTP/1.1 200 OK\r\ncontent-type: application/x-protobuf\r\ncontent-length: 0\r\n\r\n";
            if reader.get_mut().write_all(response).is_err() {
                return;
            }
        }
    }
}

/// Starts a fake OTLP collector. Returns its URL and a channel that receives each request body.
pub(crate) fn start_collector() -> (String, mpsc::Receiver<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let sender = sender.clone();
            thread::spawn(move || serve_otlp(stream.unwrap(), &sender));
        }
    });
    (url, receiver)
}

#[test]
#[ignore = "slow"]
fn message_produces_one_trace_across_all_nodes() {
    let (url, receiver) = start_collector();
    let dir = tempfile::tempdir().unwrap();
    let settings =
        [("HELIOGRAPH_TRACES__COLLECTOR_URL", &*url), ("HELIOGRAPH_TRACES__SAMPLE_RATIO", "1.0")];
    let mut dev = DevCluster::start_with_env(dir.path(), 3, &settings);
    let nodes = dev.wait_until_ready();
    let clients: Vec<_> = nodes.iter().map(|node| HttpClient::new(&node.url)).collect();
    let (alice, bob) = (clients[0].register("alice"), clients[0].register("bob"));
    let message = r#"{"recipient_id":"bob","message_id":"m1","content":"c2VhbGVk"}"#;
    let (status, response) = clients[0].post("/api/v1/messages/send", &alice, message).unwrap();
    assert!((200..=202).contains(&status), "{response}");
    let (_, response) = clients[1].get("/api/v1/messages/receive/bob", &bob).unwrap();
    assert!(response.to_string().contains("c2VhbGVk"), "{response}");

    // Collect the exported OpenTelemetry spans in two maps. `traces` maps each trace id to the name
    // and node of each of its spans. `spans` maps each span id to its span, so that the test can
    // check each span's parent.
    let mut traces = BTreeMap::<_, BTreeSet<(String, String)>>::new();
    let mut spans = BTreeMap::new();
    let complete = eventually_blocking(secs(20), || {
        for body in receiver.try_iter() {
            let request = ExportTraceServiceRequest::decode(&body[..]).unwrap();
            for resource in request.resource_spans {
                let attributes = resource.resource.unwrap().attributes;
                let node =
                    attributes.into_iter().find(|attribute| attribute.key == "service.instance.id");
                let Some(Value::StringValue(node)) = node.unwrap().value.unwrap().value else {
                    panic!("service.instance.id should be a string")
                };
                for span in resource.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                    assert!(span.end_time_unix_nano >= span.start_time_unix_nano);
                    let parts = traces.entry(span.trace_id.clone()).or_default();
                    parts.insert((span.name.clone(), node.clone()));
                    spans.insert(span.span_id.clone(), span);
                }
            }
        }
        let is_complete = |parts: &&BTreeSet<(String, String)>| {
            let count = |name: &str| parts.iter().filter(|(part, _)| part == name).count();
            [("accept", 1), ("store", 1), ("disk", 3), ("deliver", 1)]
                .iter()
                .all(|(name, expected)| count(name) == *expected)
        };
        traces.values().find(is_complete).cloned().ok_or_else(|| traces.clone())
    });
    assert!(complete.contains(&("accept".into(), "1".into())), "{complete:?}");
    assert!(complete.contains(&("deliver".into(), "2".into())), "{complete:?}");
    let root = spans.values().find(|span| span.name == "accept").unwrap();
    assert!(root.parent_span_id.is_empty());
    let children = spans.values().filter(|span| span.trace_id == root.trace_id && *span != root);
    assert!(children.clone().count() >= 5);
    assert!(children.clone().all(|span| span.parent_span_id == root.span_id));
}
