//! Compares the work that the cluster does for each operation with the client's charge.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{
    run_tour,
    tour::{Amounts, UNITS},
};

/// Maximum ratio of work to charge. An entity message is charged as one call and one row, but is
/// stored in an outbox and an inbox, and its handler reads and changes another entity.
const MAX_FACTOR: u64 = 8;
/// The calls, rows and bytes that a request may exceed that ratio by. Timers and periodic tasks
/// cause this much work during a request. The tour's long lists and large contents are far above.
const TOLERANCE: [u64; 3] = [40, 256, 64 << 10];
/// Number of tours in which a request must be undercharged to fail the test.
const MAX_TOURS: usize = 3;
/// The bytes that the charge for one row includes.
const BYTES_PER_ROW: u64 = 64;
/// The operation that may exceed the ratio. A gateway reads its whole queue after each change. The
/// queue is bounded, and each gateway handles one change at a time.
const UNDERCHARGED: &str = "POST /api/v1/mesh/messages/bulk";
/// The operations that never succeed in the tour, and the reasons.
const UNREACHED: [(&str, &str); 3] = [
    (
        "Mosaic HelloAuth",
        "Only verifies a signature, and the tour uses QUIC, which does not need it",
    ),
    ("WebSocket ping", "The reference's example of an unknown frame, which always fails"),
    ("WebSocket subscribe_presence", "Not supported, so it always fails"),
];

const WEBSOCKET_REFERENCE: &str = include_str!("../../../../docs/reference/websocket.md");
const MESH_REFERENCE: &str = include_str!("../../../../docs/reference/mesh-http.md");
const MOSAIC_MESSAGES: &str = include_str!("../../../../api/frontends/mosaic/wire/src/message.rs");

/// Returns the units in which the work is too high for the charge.
fn undercharged_units(Amounts { work, mut charge }: Amounts) -> Vec<&'static str> {
    charge[2] += BYTES_PER_ROW * charge[1];
    let is_too_high = |unit: &usize| work[*unit] > MAX_FACTOR * charge[*unit] + TOLERANCE[*unit];
    (0..UNITS.len()).filter(is_too_high).map(|unit| UNITS[unit]).collect()
}

/// Returns all operations of the public API. A `{name}` stands for any segment of a path.
fn list_operations(openapi: &Value) -> BTreeSet<String> {
    let mut operations = BTreeSet::from(["MQTT msh/2/e/{channel}/{gateway_id}".to_owned()]);
    for (path, methods) in openapi["paths"].as_object().unwrap() {
        let methods = methods.as_object().unwrap().keys();
        operations.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    let frames = WEBSOCKET_REFERENCE.split("→ {\"type\":\"").skip(1);
    operations.extend(frames.map(|rest| format!("WebSocket {}", rest.split('"').next().unwrap())));
    let topics = MESH_REFERENCE.split('`').filter(|code| code.starts_with("kosmo/"));
    operations.extend(topics.map(|topic| format!("MQTT {topic}")));
    // The enum lists the messages of clients first.
    let (_, variants) = MOSAIC_MESSAGES.split_once("pub enum MosaicMessage {\n").unwrap();
    let variants = variants.split_once("    HelloAck(").unwrap().0.lines().map(str::trim);
    let names = variants.filter(|line| !line.starts_with("//")).flat_map(|it| it.split('(').next());
    operations.extend(names.map(|name| format!("Mosaic {name}")));
    operations
}

/// Returns the most specific operation that matches a request.
fn find_operation<'a>(operations: &'a BTreeSet<String>, request: &str) -> Option<&'a String> {
    let matching = operations.iter().filter(|operation| {
        let mut segments = operation.split('/').zip(request.split('/'));
        operation.matches('/').count() == request.matches('/').count()
            && segments.all(|(expected, actual)| expected == actual || expected.starts_with('{'))
    });
    matching.min_by_key(|operation| operation.matches('{').count())
}

#[test]
#[ignore = "slow"]
fn every_operation_is_charged_for_its_work() {
    // A timer's work can fall into any request, but a missing charge shows in every tour.
    let mut undercharged = check_tour();
    for _ in 1..MAX_TOURS {
        if !undercharged.is_empty() {
            let again = check_tour();
            undercharged.retain(|operation, _| again.contains_key(operation));
        }
    }
    assert!(undercharged.is_empty(), "the charge is too low: {undercharged:#?}");
}

/// Runs the tour, and returns the requests whose charge was too low. Each is identified by its
/// route and by the number of earlier requests to that route.
fn check_tour() -> BTreeMap<(String, usize), String> {
    let tour = run_tour();
    let (samples, mut undercharged) = (tour.samples.take(), BTreeMap::new());
    let mut counts = BTreeMap::<String, usize>::new();
    let operations = list_operations(&tour.client.get("/openapi.json", "").unwrap().1);
    // A failure would print the node's whole log, which does not explain these results.
    drop(tour);
    let mut unreached = operations.clone();
    for sample in &samples {
        let line = format!("{}: {:?}", sample.operation, sample.amounts);
        println!("{line}");
        let units = undercharged_units(sample.amounts);
        let route = find_operation(&operations, &sample.operation).unwrap_or(&sample.operation);
        let count = counts.entry(route.clone()).or_default();
        if !units.is_empty() && sample.operation != UNDERCHARGED {
            undercharged.insert((route.clone(), *count), format!("{units:?} of {line}"));
        }
        *count += 1;
        if sample.is_success
            && let Some(operation) = find_operation(&operations, &sample.operation)
        {
            unreached.remove(operation);
        }
    }
    let expected = UNREACHED.map(|(operation, _)| operation);
    assert_eq!(Vec::from_iter(unreached), expected, "add each operation to the tour");
    for (unit, name) in UNITS.iter().enumerate() {
        let is_measured = samples.iter().any(|sample| sample.amounts.work[unit] > TOLERANCE[unit]);
        assert!(is_measured, "no request exceeded the tolerance for {name}");
    }
    undercharged
}

#[test]
fn work_far_above_the_charge_is_found_in_each_unit() {
    let check = |work| undercharged_units(Amounts { work, charge: [1, 1, 100] });
    assert!(check([4, 4, 400]).is_empty());
    assert_eq!(check([768, 4, 400]), ["calls"]);
    assert_eq!(check([4, 1000, 300_000]), ["rows", "bytes"]);
}
