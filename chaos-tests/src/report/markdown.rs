//! Renders the human-readable report as Markdown.

use std::fmt::Write as _;

use super::{HISTORY_FILE, RunReport, TIMELINE_FILE, time_series};
use crate::checker::{AttackImpact, Validity};

/// The maximum number of violations that the Markdown report lists for each check. The report also
/// lists at most this many reasons why a check is inconclusive. The file `verdict.json` contains
/// longer lists.
const MAX_LISTED_FINDINGS: usize = 5;

impl RunReport<'_> {
    /// Returns the report as Markdown.
    pub(super) fn to_markdown(&self) -> String {
        let mut out = String::new();
        // Writing to a string cannot fail.
        let _ = self.write_header(&mut out);
        let _ = self.write_checks(&mut out);
        let _ = self.write_attacks(&mut out);
        let _ = self.write_recovery(&mut out);
        let _ = self.write_faults(&mut out);
        out
    }

    fn write_header(&self, out: &mut String) -> std::fmt::Result {
        let (metadata, summary) = (&self.metadata, &self.summary);
        writeln!(out, "# {}: {}\n", metadata.profile, self.outcome)?;
        writeln!(out, "{}\n", metadata.description)?;
        let meaning = match self.outcome {
            Validity::Valid => "All checks passed.",
            Validity::Unknown => {
                "No anomalies were found, but the run produced too little evidence. This is not \
                 a pass."
            }
            Validity::Invalid => "The cluster violated at least one guarantee.",
        };
        writeln!(out, "**{meaning}**\n")?;
        if let Some(reason) = &metadata.abort_reason {
            writeln!(out, "The run was aborted: {reason}\n")?;
        }
        for rejection in &metadata.rejections {
            writeln!(out, "- A valid request was rejected: `{rejection}`")?;
        }
        writeln!(out, "| | |\n|---|---|")?;
        writeln!(out, "| build | `{}` |", metadata.build)?;
        writeln!(out, "| nodes | {} |", metadata.nodes)?;
        writeln!(out, "| seed | {} |", metadata.seed)?;
        writeln!(out, "| duration | {} s |", summary.seconds)?;
        writeln!(out, "| messages sent | {} |", summary.sent)?;
        writeln!(out, "| accepted | {} |", summary.accepted)?;
        writeln!(out, "| delivered | {} |", summary.delivered)?;
        writeln!(out, "| live frames received | {} |", summary.live)?;
        writeln!(out, "| devices registered | {} |", summary.registered)?;
        let [p50, p99, max] = summary.accept_latency_ms;
        writeln!(out, "| accept latency | p50 {p50} ms, p99 {p99} ms, max {max} ms |\n")?;
        writeln!(out, "To reproduce this run:\n\n```sh\n{}\n```\n", metadata.command)?;
        writeln!(out, "![Timeline of throughput, latency and faults]({TIMELINE_FILE})\n")?;
        writeln!(
            out,
            "The full history is in `{HISTORY_FILE}`. The node logs are in the same directory.\n"
        )
    }

    fn write_checks(&self, out: &mut String) -> std::fmt::Result {
        writeln!(out, "## Checks\n\n| check | verdict | checked | anomalies |\n|---|---|---|---|")?;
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

    fn write_attacks(&self, out: &mut String) -> std::fmt::Result {
        let Some(first) = self.verdict.attacks.first() else { return Ok(()) };
        writeln!(
            out,
            "## Attacks\n\nThe sends of honest clients during each attack. Their p99 latency on \
             the quiet cluster was {} ms.\n",
            first.quiet_p99.as_millis()
        )?;
        writeln!(out, "| attack | sends | p50 | p99 | errors | responses to the attacker |")?;
        writeln!(out, "|---|---|---|---|---|---|")?;
        for AttackImpact { attack, sends, p50, p99, errors, responses, .. } in &self.verdict.attacks
        {
            let (p50, p99) = (p50.as_millis(), p99.as_millis());
            writeln!(out, "| {attack} | {sends} | {p50} ms | {p99} ms | {errors} | {responses} |")?;
        }
        writeln!(out)
    }

    fn write_recovery(&self, out: &mut String) -> std::fmt::Result {
        writeln!(out, "## Downtime\n")?;
        writeln!(
            out,
            "The longest time for which any mailbox accepted no messages, after each kind of \
             fault or recovery action.\n"
        )?;
        writeln!(out, "| after | count | p50 | p99 | max |\n|---|---|---|---|---|")?;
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
        writeln!(out, "## Faults\n\n| start | duration | fault | outcome | targets | evidence |")?;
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
