use std::time::Duration;

use super::*;
use crate::{
    checker::{Expectation, check},
    history::{Event, Fault, MailboxNumber, MessageNumber, NodeRoles, Operation, Phase},
};

fn metadata(abort_reason: Option<&str>) -> RunMetadata {
    RunMetadata {
        profile: "smoke".to_owned(),
        about: "A look.".to_owned(),
        seed: 7,
        minutes: 1.0,
        nodes: 3,
        build: "heliograph".to_owned(),
        command: "chaos run --profile smoke --seed 7".to_owned(),
        cut_short: abort_reason.map(str::to_owned),
        refused: Vec::new(),
    }
}

fn history() -> History {
    let event = |ms, phase, operation| Event {
        at: Duration::from_millis(ms),
        process: 1,
        phase,
        operation,
    };
    let send = |message| Operation::Send {
        mailbox: MailboxNumber(1),
        priority: 1,
        message: MessageNumber(message),
    };
    let targets = vec![NodeRoles { node: 2, leader_count: 5, replica_count: 17 }];
    let kill = Operation::Fault { fault: Fault::Kill { nodes: vec![2] }, targets, reason: None };
    let restart = Fault::Restart { nodes: vec![2] };
    let restart = Operation::Fault { fault: restart, targets: Vec::new(), reason: None };
    History {
        events: vec![
            event(100, Phase::Invoke, send(1)),
            event(140, Phase::Ok, send(1)),
            event(1_000, Phase::Invoke, kill.clone()),
            event(1_100, Phase::Ok, kill),
            event(1_200, Phase::Invoke, send(2)),
            event(3_200, Phase::Ok, send(2)),
            event(4_000, Phase::Invoke, restart.clone()),
            event(4_500, Phase::Ok, restart),
        ],
    }
}

#[test]
fn time_series_and_fault_spans_match_history() {
    let history = history();
    let series = TimeSeries::from_history(&history);
    assert_eq!(series.seconds.len(), 5);
    assert_eq!((series.seconds[0].accepted, series.seconds[0].p50_ms), (1, 40));
    assert_eq!((series.seconds[3].accepted, series.seconds[3].max_ms), (1, 2_000));
    let spans = series::fault_spans(&history);
    let [span] = &spans[..] else { panic!("{spans:?}") };
    assert_eq!((span.start.as_millis(), span.end.as_millis()), (1_000, 4_500));
    assert_eq!((span.outcome, span.targets.as_str()), ("installed", "node 2 (5 of 17 led)"));
}

#[test]
fn aborted_run_writes_all_files_and_is_not_valid() {
    let history = history();
    let expectation = Expectation::three_nodes(Duration::from_secs(5), Duration::from_secs(5));
    let verdict = check(&history, &expectation);
    let dir = tempfile::tempdir().unwrap();
    let run_report = RunReport::new(metadata(Some("Ctrl-C")), &history, &verdict);
    assert!(run_report.outcome > Validity::Valid);
    run_report.write(dir.path()).unwrap();
    assert_eq!(History::load(&dir.path().join(HISTORY_FILE)).unwrap(), history);
    let report = fs::read_to_string(dir.path().join(REPORT_FILE)).unwrap();
    for part in
        ["Ctrl-C", "--seed 7", "kill of [2]", "installed", "| total-queue |", "timeline.svg"]
    {
        assert!(report.contains(part), "{part}: {report}");
    }
    let verdict: serde_json::Value =
        serde_json::from_slice(&fs::read(dir.path().join(VERDICT_FILE)).unwrap()).unwrap();
    assert_eq!(verdict["about"]["seed"], 7);
    assert_eq!(verdict["summary"]["accepted"], 2);
    let svg = fs::read_to_string(dir.path().join(TIMELINE_FILE)).unwrap();
    assert!(svg.starts_with("<svg") && svg.contains("kill of [2]") && svg.ends_with("</svg>\n"));
}
