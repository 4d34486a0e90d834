//! `heliograph cluster salvage`: recovers messages from diverged replicas. When a replica's data
//! differs from the majority of its Raft group, the node saves a copy of that replica. This command
//! reads those copies.

use heliograph_cluster_api::admin::{SalvageAction, SalvageReport};

use super::args::SalvageArgs;
use crate::{
    cli::console::{plural, print_result},
    exit::{ExitError, exit_error},
};

/// Runs `heliograph cluster salvage`. Fails if any message was rejected.
pub(super) async fn run(args: &SalvageArgs) -> Result<(), ExitError> {
    let action = if args.discard { SalvageAction::Discard } else { SalvageAction::Replay };
    let (node, plan) = (args.node, args.confirm_plan.as_deref());
    let report = args.admin.call_once(async |api| api.salvage(node, action, plan).await).await?;
    print_result(args.admin.output, &report, format_report(args.node, action, &report));
    if report.rejected > 0 {
        return Err(exit_error!(
            Cluster,
            "could not salvage {}, which the copy still holds. A sender or recipient may be \
             deleted or need a signed registration, or a mailbox may be full or closed. Run the \
             command again later",
            plural(report.rejected, "rejected message")
        ));
    }
    Ok(())
}

fn format_report(node: u16, action: SalvageAction, report: &SalvageReport) -> String {
    let SalvageReport { copies, salvaged, already_present, expired, skipped, rejected } = *report;
    match action {
        _ if copies == 0 => format!("Node {node} has no quarantined copies."),
        SalvageAction::Replay => {
            let mut text = format!(
                "Salvaged {} ({already_present} already present, {expired} \
                 expired, {skipped} from banned senders or for former owners of an id, {rejected} \
                 rejected).\nOnly messages in mailboxes are salvaged, not \
                 group messages, files or other data. `heliograph backup` with `--diverged-node \
                 {node}` saves all of it. Repeat any key revocation, ban, unban or setting change \
                 from the affected period, and ask users to do the same. Then salvage again.",
                plural(salvaged, "message")
            );
            if rejected == 0 {
                text += &format!(
                    "\nRun `heliograph cluster salvage {node} --discard` to delete the copies and \
                     clear the alarm."
                );
            }
            text
        }
        SalvageAction::Discard => {
            format!("Deleted {} on node {node}.", plural(copies, "quarantined copy"))
        }
    }
}
