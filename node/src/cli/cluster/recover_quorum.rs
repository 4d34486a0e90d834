//! `heliograph cluster recover`: new quorums out of what is left. Offline.

use std::path::PathBuf;

use super::{args::RecoverQuorumArgs, block_on, render::format_table};
use crate::{
    cli::console::{OutputFormat, outln},
    config::StorageSection,
    data_dir::DataDir,
    exit::{ExitError, ExitReason, OrExit as _},
    serve,
};
use anyhow::Context as _;
use heliograph_cluster::{
    NodeId,
    quorum_recovery::{self, GroupPlan, RecoveryError, RecoveryPlan, Survivor},
};

/// What must be typed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
enum RecoverArgsError {
    /// The option is not there.
    #[error(
        "nothing was changed: read the above, make sure that the lost nodes never start again, then repeat with --yes-lose-data"
    )]
    NotConfirmed,
    /// A directory stands twice.
    #[error("two of the directories are node {0}'s: name each survivor once")]
    DuplicateNode(NodeId),
    /// Directories of different clusters.
    #[error("{0} is of another cluster than the first directory")]
    ClusterMismatch(PathBuf),
}

/// Runs the command.
pub(super) fn run(args: &RecoverQuorumArgs) -> Result<(), ExitError> {
    block_on(async {
        let (survivors, _locks) = open_survivors(args)?;
        let result = recover(args, &survivors).await;
        for survivor in &survivors {
            survivor.storages.log.close();
        }
        result
    })
}

async fn recover(args: &RecoverQuorumArgs, survivors: &[Survivor]) -> Result<(), ExitError> {
    let survey = quorum_recovery::survey(survivors).await.map_err(to_exit_error)?;
    let nodes: Vec<NodeId> = survivors.iter().map(|survivor| survivor.node).collect();
    let plan = quorum_recovery::plan(&survey, &nodes).map_err(to_exit_error)?;
    match args.output {
        OutputFormat::Text => outln!("{}", format_plan(&plan)),
        OutputFormat::Json => {
            outln!("{}", serde_json::to_string(&plan).context("cannot write JSON")?)
        }
    }
    if !args.yes_lose_data {
        return Err(ExitError::new(ExitReason::Configuration, RecoverArgsError::NotConfirmed));
    }
    quorum_recovery::apply(&plan, survivors).await.map_err(to_exit_error)?;
    if args.output == OutputFormat::Text {
        outln!("Written. Start the survivors, all of them; then replace what was lost.");
    }
    Ok(())
}

/// Locks and opens each directory: a running node keeps it.
fn open_survivors(args: &RecoverQuorumArgs) -> Result<(Vec<Survivor>, Vec<DataDir>), ExitError> {
    let (mut survivors, mut locks): (Vec<Survivor>, Vec<DataDir>) = (Vec::new(), Vec::new());
    let mut cluster_id = None;
    for path in &args.data_dir {
        let (dir, owner) = DataDir::open_existing(path).or_exit(ExitReason::DataDirectory)?;
        if *cluster_id.get_or_insert(owner.cluster_id) != owner.cluster_id {
            let error = RecoverArgsError::ClusterMismatch(path.clone());
            return Err(ExitError::new(ExitReason::Configuration, error));
        }
        let node = NodeId(owner.node);
        if survivors.iter().any(|survivor| survivor.node == node) {
            return Err(ExitError::new(
                ExitReason::Configuration,
                RecoverArgsError::DuplicateNode(node),
            ));
        }
        // Bounds of writing: any will do for what is read and the few bytes that are written.
        let stores = serve::open_stores(&StorageSection::default(), &dir)?;
        survivors.push(Survivor { node, storages: stores });
        locks.push(dir);
    }
    Ok((survivors, locks))
}

fn to_exit_error(error: RecoveryError) -> ExitError {
    let reason = match &error {
        RecoveryError::Storage { .. } => ExitReason::DataDirectory,
        _ => ExitReason::Cluster,
    };
    ExitError::new(reason, error)
}

fn format_nodes(nodes: &[NodeId]) -> String {
    match nodes {
        [] => "-".to_owned(),
        nodes => nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
    }
}

fn format_plan(plan: &RecoveryPlan) -> String {
    let header =
        ["GROUP", "KEPT FROM", "UP TO", "SURELY COMMITTED", "SURVIVORS HOLD", "LOST VOTERS"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(plan.lost_groups().map(group_row));
    let intact = plan.groups.len() - plan.lost_groups().count();
    format!(
        "RECOVERY OF A LOST QUORUM\n\n\
         Survivors: {}. Struck out for ever: {}.\n\
         {} groups have lost their quorum, {intact} have not.\n\n{}\n\
         Of each group above, what was accepted after \"up to\" (term:index) and was only on lost\n\
         voters IS LOST. It cannot be told how much that was: the survivors never heard of it.\n\
         Clients that were answered \"accepted\" will not send it again.\n\
         If a lost node is started again it may serve clients from its old data: destroy its disk.\n",
        format_nodes(&plan.survivors),
        format_nodes(&plan.removed),
        plan.lost_groups().count(),
        format_table(&rows),
    )
}

fn group_row(group: &GroupPlan) -> Vec<String> {
    let source = group.replica_reports.iter().find(|replica| replica.node == group.source_node);
    let committed = group.replica_reports.iter().map(|replica| replica.applied_index).max();
    let format_replica = |replica: &quorum_recovery::ReplicaReport| {
        format!("{} {}:{}", replica.node, replica.last_term, replica.last_index)
    };
    vec![
        group.name.clone(),
        format!("node {}", group.source_node),
        source
            .map_or("-".to_owned(), |source| format!("{}:{}", source.last_term, source.last_index)),
        committed.unwrap_or(0).to_string(),
        group.replica_reports.iter().map(format_replica).collect::<Vec<_>>().join(", "),
        format_nodes(&group.lost),
    ]
}
