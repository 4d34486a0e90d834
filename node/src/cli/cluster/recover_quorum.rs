//! `heliograph cluster recover`: restores Raft quorum after a majority of nodes was lost
//! permanently. The command works on the data directories of the surviving nodes, which must be
//! stopped.

use std::path::PathBuf;

use super::{args::RecoverQuorumArgs, lost_nodes, render::format_list};
use crate::{
    cli::{
        console::{OutputFormat, outln, plural, print_result},
        table::format_table,
    },
    config::TestHooks,
    data_dir::{DataDir, Intent, Location},
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    serve,
};
use anyhow::Context as _;
use heliograph_cluster::{
    NodeId,
    quorum_recovery::{self, GroupPlan, RecoveryError, RecoveryPlan, Survivor},
};
use heliograph_cluster_api::admin::{self, check_plan};
use serde::Serialize;

/// The changes that a restore or a quorum recovery can undo, apart from those to messages and API keys.
pub(crate) const UNDONE: [&str; 6] = [
    "bans, users' block lists and radios' opt-outs",
    "revocations of invitations and gateway passwords, and uses of invitations",
    "new and deleted accounts and files",
    "new, hidden and withdrawn Mosaic records",
    "changes to settings and quotas, and plans that an operator granted",
    "replacements of cluster secrets",
];

/// The JSON output of `cluster recover`.
#[derive(Serialize)]
struct PlanOutput<'a> {
    id: &'a str,
    #[serde(flatten)]
    plan: &'a RecoveryPlan,
}

/// Runs `heliograph cluster recover`.
pub(super) async fn run(args: &RecoverQuorumArgs) -> Result<(), ExitError> {
    let (survivors, cluster_id) = open_survivors(args)?;
    let result = recover(args, &cluster_id, &survivors).await;
    for survivor in &survivors {
        survivor.stores.log.close();
    }
    result
}

async fn recover(
    args: &RecoverQuorumArgs,
    cluster_id: &str,
    survivors: &[Survivor],
) -> Result<(), ExitError> {
    let survey = quorum_recovery::survey(survivors).await.map_err(to_exit_error)?;
    let nodes: Vec<NodeId> = survivors.iter().map(|survivor| survivor.node).collect();
    let plan = quorum_recovery::plan(&survey, &nodes).map_err(to_exit_error)?;
    let id = plan_id(cluster_id, &plan);
    let text = format!("{}\nPlan id: {id}", format_plan(&plan));
    print_result(args.output, &PlanOutput { id: &id, plan: &plan }, text);
    let warning =
        "review the recovery plan, and make sure that the lost nodes can never start again";
    check_plan(id, args.confirm_plan.as_deref(), warning).or_exit(ExitReason::Configuration)?;
    lost_nodes::check_stopped(&survey.topology, &plan.removed).await?;
    let wall_ms = heliograph_cluster_api::Env::system().clock.wall_ms();
    // A new key makes the nodes refuse any copy of their data from before the recovery.
    for survivor in survivors {
        survivor.stores.keys.rotate(wall_ms).or_exit(ExitReason::DataDirectory)?;
    }
    quorum_recovery::apply(&plan, survivors, wall_ms).await.map_err(to_exit_error)?;
    if args.output == OutputFormat::Text {
        outln!("Recovery applied. Start all surviving nodes, then replace the lost nodes.");
        outln!("Before clients connect, repeat these changes if the survivors missed them:");
        outln!("  - revocations of API keys\n  - {}", UNDONE.join("\n  - "));
        outln!("Named admin tokens may have ended. Check `heliograph cluster tokens list`.");
    }
    Ok(())
}

/// Returns an id for the exact state that `plan` was made for. A recovery raises the terms, so an id
/// is valid only once.
///
/// The id omits the applied indexes, because opening a replica can advance them.
fn plan_id(cluster_id: &str, plan: &RecoveryPlan) -> String {
    let logs = plan.groups.iter().flat_map(|group| {
        group.replica_reports.iter().map(|replica| {
            (&group.name, replica.node, replica.term, replica.last_term, replica.last_index)
        })
    });
    admin::plan_id(&(cluster_id, &plan.removed, logs.collect::<Vec<_>>()))
}

/// Locks and opens the data directory of each surviving node, and reads their cluster id. Fails
/// if one of those nodes is still running. The stores keep their directory locked.
fn open_survivors(args: &RecoverQuorumArgs) -> Result<(Vec<Survivor>, String), ExitError> {
    let mut survivors: Vec<Survivor> = Vec::new();
    let mut cluster_id = None;
    if ![0, args.data_dir.len()].contains(&args.key_dir.len()) {
        return Err(exit_error!(Configuration, "specify one --key-dir for each --data-dir"));
    }
    for (index, path) in args.data_dir.iter().enumerate() {
        let location = Location::new(path, args.key_dir.get(index).map(PathBuf::as_path));
        let dir = DataDir::open(&location, Intent::Modify).or_exit(ExitReason::DataDirectory)?;
        let owner = dir.owner;
        if *cluster_id.get_or_insert(owner.cluster_id) != owner.cluster_id {
            return Err(exit_error!(
                Configuration,
                "{} belongs to a different cluster than the first data directory",
                path.display()
            ));
        }
        let node = NodeId(owner.node);
        if survivors.iter().any(|survivor| survivor.node == node) {
            return Err(exit_error!(
                Configuration,
                "two data directories belong to node {node}: specify each surviving node once"
            ));
        }
        // Open the node's stores with the default storage settings, without reading its
        // configuration file. The default limits are sufficient, because quorum recovery writes
        // only a few bytes.
        let keys = serve::open_keyring_offline(&dir, args.wrapping_key_file.as_deref())?;
        let stores = serve::open_stores_with_keys(&TestHooks::default(), &dir, keys);
        let stores = stores.or_exit(ExitReason::DataDirectory)?;
        survivors.push(Survivor { node, stores });
    }
    Ok((survivors, hex::encode(cluster_id.context("no data directory was specified")?)))
}

fn to_exit_error(error: RecoveryError) -> ExitError {
    let reason = match &error {
        RecoveryError::Storage { .. } => ExitReason::DataDirectory,
        _ => ExitReason::Cluster,
    };
    ExitError::new(reason, error)
}

fn format_plan(plan: &RecoveryPlan) -> String {
    let header = ["GROUP", "SOURCE", "LAST ENTRY", "APPLIED INDEX", "SURVIVOR LOGS", "LOST VOTERS"];
    let intact = plan.groups.len() - plan.lost_groups().count();
    let rebuilt = plan.lost_groups().filter_map(|group| {
        let (name, parent) = (&group.name, group.rebuilt_from.as_ref()?);
        Some(format!(
            "\nNo survivor has a replica of {name}, so it is split off from {parent} again. Any \
             data that\n{name} accepted after the original split IS LOST.\n"
        ))
    });
    format!(
        "QUORUM RECOVERY PLAN\n\nSurviving nodes: {}. Permanently removed nodes: {}.\nQuorum is \
         lost in {} and intact in {intact}.\n\n{}{}\nIn each group above, data that was \
         accepted after the log position shown (term:index) and\nstored only on lost voters IS \
         LOST. The amount is unknown, because the survivors never\nreceived that data. Clients \
         do not resend messages that were accepted.\nKeep any readable disk of the lost \
         nodes, but do not start them: they may serve stale data.\n",
        format_list(&plan.survivors),
        format_list(&plan.removed),
        plural(plan.lost_groups().count(), "group"),
        format_table(header, plan.lost_groups().map(group_row)),
        String::from_iter(rebuilt),
    )
}

fn group_row(group: &GroupPlan) -> Vec<String> {
    let source = group.source();
    let committed = group.replica_reports.iter().map(|replica| replica.applied_index).max();
    let format_replica = |replica: &quorum_recovery::ReplicaReport| {
        format!("{} {}:{}", replica.node, replica.last_term, replica.last_index)
    };
    vec![
        group.name.clone(),
        format!("node {}", group.source_node),
        format!("{}:{}", source.last_term, source.last_index),
        committed.unwrap_or(0).to_string(),
        group.replica_reports.iter().map(format_replica).collect::<Vec<_>>().join(", "),
        format_list(&group.lost),
    ]
}
