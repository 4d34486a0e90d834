//! The report for people.

use std::fmt::Write as _;

use super::{HISTORY_FILE, RunReport, TIMELINE_FILE, time_series};
use crate::checker::Validity;

/// How many doubts and findings of a check are shown; the rest is in the verdict's file.
const MAX_LISTED_FINDINGS: usize = 5;

impl RunReport<'_> {
    /// The report, in Markdown.
    pub(super) fn to_markdown(&self) -> String {
        let mut out = String::new();
        // Writing to a string cannot fail.
        let _ = self.write_header(&mut out);
        let _ = self.write_checks(&mut out);
        let _ = self.write_recovery(&mut out);
        let _ = self.write_faults(&mut out);
        out
    }

    fn write_header(&self, out: &mut String) -> std::fmt::Result {
        let (metadata, summary) = (&self.about, &self.summary);
        writeln!(out, "# {}: {}\n", metadata.profile, self.outcome)?;
        writeln!(out, "{}\n", metadata.about)?;
        let meaning = match self.outcome {
            Validity::Valid => "Everything that was promised was kept.",
            Validity::Unknown => {
                "Nothing broken was seen, but too little was seen to say that nothing is. This is no pass."
            }
            Validity::Invalid => "A promise was broken.",
        };
        writeln!(out, "**{meaning}**\n")?;
        if let Some(reason) = &metadata.cut_short {
            writeln!(out, "The run was cut short: {reason}\n")?;
        }
        for rejection in &metadata.refused {
            writeln!(out, "- A correct client was refused: `{rejection}`")?;
        }
        writeln!(out, "| | |\n|---|---|")?;
        writeln!(out, "| build | `{}` |", metadata.build)?;
        writeln!(out, "| nodes | {} |", metadata.nodes)?;
        writeln!(out, "| seed | {} |", metadata.seed)?;
        writeln!(out, "| length | {} s |", summary.seconds)?;
        writeln!(out, "| messages sent | {} |", summary.sent)?;
        writeln!(out, "| accepted | {} |", summary.accepted)?;
        writeln!(out, "| delivered | {} |", summary.delivered)?;
        writeln!(out, "| live frames heard | {} |", summary.live)?;
        writeln!(out, "| devices registered | {} |", summary.registered)?;
        let [p50, p99, max] = summary.waits_ms;
        writeln!(out, "| senders waited | p50 {p50} ms, p99 {p99} ms, longest {max} ms |\n")?;
        writeln!(out, "To do the same again:\n\n```sh\n{}\n```\n", metadata.command)?;
        writeln!(out, "![What happened when]({TIMELINE_FILE})\n")?;
        writeln!(out, "Every event is in `{HISTORY_FILE}`, the nodes' logs beside it.\n")
    }

    fn write_checks(&self, out: &mut String) -> std::fmt::Result {
        writeln!(out, "## Checks\n\n| check | verdict | looked at | broken |\n|---|---|---|---|")?;
        for check in &self.verdict.checks {
            let outcome = check.validity();
            writeln!(
                out,
                "| {} | {outcome} | {} | {} |",
                check.name, check.checked_count, check.anomaly_count
            )?;
        }
        writeln!(out)?;
        for check in &self.verdict.checks {
            for finding in check.anomalies.iter().take(MAX_LISTED_FINDINGS) {
                writeln!(out, "- {}: `{finding:?}`", check.name)?;
            }
            for gap in check.coverage_gaps.iter().take(MAX_LISTED_FINDINGS) {
                writeln!(out, "- {}: `{gap:?}`", check.name)?;
            }
        }
        writeln!(out)
    }

    fn write_recovery(&self, out: &mut String) -> std::fmt::Result {
        writeln!(out, "## Pauses\n")?;
        writeln!(
            out,
            "How long nothing was accepted in the slowest mailbox, after each kind of fault and remedy.\n"
        )?;
        writeln!(out, "| after | times | p50 | p99 | longest |\n|---|---|---|---|---|")?;
        for (kind, recovery) in &self.summary.recovery {
            writeln!(
                out,
                "| {kind} | {} | {} ms | {} ms | {} ms |",
                recovery.count, recovery.p50_ms, recovery.p99_ms, recovery.max_ms
            )?;
        }
        writeln!(out)
    }

    fn write_faults(&self, out: &mut String) -> std::fmt::Result {
        writeln!(out, "## Faults\n\n| at | for | fault | outcome | hit | evidence |")?;
        writeln!(out, "|---|---|---|---|---|---|")?;
        for span in time_series::fault_spans(self.history) {
            writeln!(
                out,
                "| {:.1} s | {:.1} s | {} | {} | {} | {} |",
                span.start.as_secs_f64(),
                (span.end - span.start).as_secs_f64(),
                span.label,
                span.outcome,
                span.targets,
                span.evidence.replace('|', "/").replace('\n', " ")
            )?;
        }
        Ok(())
    }
}
