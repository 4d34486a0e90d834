//! `heliograph cluster`: what operators see and change, over a node's admin port.
//!
//! - [`args`]: the command line.
//! - [`target`]: which nodes to ask, with which token.
//! - [`table`]: status for people.
//! - [`stuck`]: what waits for a person.
//! - [`certificates`]: until when they are good.
//! - [`audit`]: what was changed.
//! - [`mod@top`]: status again and again.
//! - [`goal`], [`wait`]: until a change is done.
//! - [`salvage`]: recovers messages from diverged replicas.
//! - [`recover`]: offline, after the loss of a quorum.

mod args;
mod audit;
mod certificates;
mod goal;
mod recover;
mod salvage;
mod stuck;
mod table;
mod target;
mod top;
mod wait;

use std::future::Future;

use anyhow::Context as _;
use heliograph_client::{Changed, NodeChange};
use heliograph_contracts::admin::{
    ClockAction, ClusterHealth, ClusterStatus, DrainEnd, NodeNumber,
};
use serde_json::json;

pub(crate) use self::{
    args::{AdminArgs, ClusterArgs},
    target::Target,
    top::run as top,
};
use self::{
    args::{ChangeArgs, ClockCommand, ClusterCommand, JoinArgs, RebalanceArgs, SetArgs},
    goal::Goal,
};
use crate::{
    clock,
    console::{Output, done, say},
    exit::{Failure, OrExit as _, Reason},
    signals::Signals,
};

/// Runs the command.
pub(crate) fn run(args: &ClusterArgs) -> Result<(), Failure> {
    match &args.command {
        ClusterCommand::Status(args) => block_on(status(&args.admin)),
        ClusterCommand::Recover(args) => recover::run(args),
        ClusterCommand::Rebalance(args) => block_on(rebalance(args)),
        ClusterCommand::FinishUpgrade(args) => block_on(finish_upgrade(&args.admin)),
        ClusterCommand::Set(args) => block_on(set(args)),
        ClusterCommand::Settings(args) => block_on(settings(&args.admin)),
        ClusterCommand::Stuck(args) => block_on(stuck::run(args)),
        ClusterCommand::AcceptBlobLoss(args) => block_on(accept_blob_loss(&args.admin)),
        ClusterCommand::Salvage(args) => block_on(salvage::run(args)),
        ClusterCommand::Certificates(args) => block_on(certificates::run(args)),
        ClusterCommand::Clock(command) => block_on(adjust_clock(command)),
        ClusterCommand::Audit(args) => block_on(audit::run(args)),
        ClusterCommand::Join(args) => block_on(join(args)),
        ClusterCommand::Replace(args) => {
            block_on(change(args, NodeChange::Replace, Goal::Whole, "may come with an empty disk"))
        }
        ClusterCommand::Drain(args) => {
            let (until, words) = match args.until_undrain {
                true => (DrainEnd::Undrain, "is drained until `undrain`"),
                false => (DrainEnd::Restart, "is drained until it is restarted"),
            };
            block_on(change(&args.change, NodeChange::Drain { until }, Goal::MayStop, words))
        }
        ClusterCommand::Undrain(args) => {
            block_on(change(args, NodeChange::Undrain, Goal::Active, "takes its full part again"))
        }
        ClusterCommand::Remove(args) => {
            block_on(change(args, NodeChange::Remove, Goal::Forgotten, "leaves the cluster"))
        }
    }
}

async fn status(args: &AdminArgs) -> Result<(), Failure> {
    let status = Target::find(args)?.status().await?;
    print_status(args.output, &status)?;
    let reason = match status.health {
        ClusterHealth::Healthy => return Ok(()),
        ClusterHealth::Degraded => Reason::Degraded,
        ClusterHealth::Unavailable => Reason::Unavailable,
    };
    Err(Failure::new(reason, anyhow::anyhow!("the cluster is {}", status.health)))
}

fn print_status(output: Output, status: &ClusterStatus) -> Result<(), Failure> {
    match output {
        Output::Text => {
            say!("{}", table::status(status, clock::since_epoch().as_secs()).trim_end())
        }
        Output::Json => say!("{}", serde_json::to_string(status).context("cannot write JSON")?),
    }
    Ok(())
}

async fn join(args: &JoinArgs) -> Result<(), Failure> {
    let node = args.node;
    let change = NodeChange::Invite { address: args.address.clone(), zone: args.zone.clone() };
    let changed = Target::find(&args.admin)?.change(node, &change).await?;
    print_change(args.admin.output, node, &changed, "may join");
    Ok(())
}

async fn set(args: &SetArgs) -> Result<(), Failure> {
    let setting = args.parse().or_exit(Reason::Configuration)?;
    Target::find(&args.admin)?.set(setting).await?;
    done(args.admin.output, "it is in force on all nodes within a second");
    Ok(())
}

async fn accept_blob_loss(args: &AdminArgs) -> Result<(), Failure> {
    let (target, mut count) = (Target::find(args)?, 0);
    // Each request handles one batch, and a blob is written off only once.
    while let batch @ 1.. = target.accept_blob_loss().await? {
        count += batch;
    }
    match args.output {
        Output::Text => say!("done: accepted the loss of {count} blob(s)"),
        Output::Json => say!("{}", json!({ "outcome": "done", "count": count })),
    }
    Ok(())
}

async fn finish_upgrade(args: &AdminArgs) -> Result<(), Failure> {
    Target::find(args)?.finish_upgrade().await?;
    done(args.output, "all that the nodes' release brings is switched on");
    Ok(())
}

async fn adjust_clock(command: &ClockCommand) -> Result<(), Failure> {
    let (args, action, moved, position) = match command {
        ClockCommand::Confirm(args) => (&args.admin, ClockAction::Confirm, "forward", "behind"),
        ClockCommand::Reset(args) => (&args.admin, ClockAction::Reset, "back", "ahead of"),
    };
    match (Target::find(args)?.adjust_clock(action).await?, args.output) {
        (count, Output::Json) => say!("{}", json!({ "outcome": "done", "count": count })),
        (0, Output::Text) => say!("nothing changed: no shard is {position} the wall clock"),
        (1, Output::Text) => say!("done: moved 1 shard {moved} to the wall clock"),
        (count, Output::Text) => say!("done: moved {count} shards {moved} to the wall clock"),
    }
    Ok(())
}

async fn settings(args: &AdminArgs) -> Result<(), Failure> {
    let settings = Target::find(args)?.status().await?.settings;
    match args.output {
        Output::Text => say!("{}", table::settings(&settings).trim_end()),
        Output::Json => {
            let values = settings.iter().map(|one| (one.name().to_owned(), one.text().into()));
            say!("{}", serde_json::Value::Object(values.collect()));
        }
    }
    Ok(())
}

async fn rebalance(args: &RebalanceArgs) -> Result<(), Failure> {
    let target = Target::find(&args.admin)?;
    let mut signals = Signals::listen().context("cannot listen for signals")?;
    target.rebalance().await?;
    match args.admin.output {
        Output::Text => say!("the load is being evened out"),
        Output::Json => say!("{}", json!({ "outcome": "begun" })),
    }
    if args.wait {
        let status = wait::wait(&target, Goal::Balanced, &mut signals).await?;
        print_done(args.admin.output, Goal::Balanced, &status)?;
    }
    Ok(())
}

fn print_done(output: Output, goal: Goal, status: &ClusterStatus) -> Result<(), Failure> {
    match output {
        Output::Text => say!("done: {}", goal.reached(status)),
        Output::Json => print_status(output, status)?,
    }
    Ok(())
}

async fn change(
    args: &ChangeArgs,
    change: NodeChange,
    goal: impl FnOnce(NodeNumber) -> Goal,
    words: &str,
) -> Result<(), Failure> {
    let (node, output) = (args.node, args.admin.output);
    let target = Target::find(&args.admin)?;
    // From before the change: whoever interrupts us then hears that it goes on.
    let mut signals = Signals::listen().context("cannot listen for signals")?;
    let changed = target.change(node, &change).await?;
    print_change(output, node, &changed, words);
    if args.wait {
        let goal = goal(node);
        let status = wait::wait(&target, goal, &mut signals).await?;
        print_done(output, goal, &status)?;
    }
    Ok(())
}

fn print_change(output: Output, node: NodeNumber, changed: &Changed, words: &str) {
    if output == Output::Json {
        say!("{}", json!({ "node": node, "outcome": changed.outcome, "token": changed.token }));
        return;
    }
    say!("node {node} {words}");
    if let Some(token) = &changed.token {
        say!("\nIts one-use token, shown this once:\n\n{token}\n");
        say!(
            "Write it to a file on the node, name that in `node.join-token-file`, start the node."
        );
    }
}

pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(work)
}
