//! The `chaos` program, which injects faults into a cluster under a workload and checks the
//! history.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, Result};
use clap::{Args, Parser, Subcommand};
use heliograph_chaos_tests::{
    checker::{TestOutcome, check},
    cluster::{heliograph_binary, run_directory},
    external::{CleanupArgs, ExternalArgs},
    history::History,
    namespace,
    report::{Fact, HISTORY_FILE, HTML_FILE, Report},
    run::{
        self, Profile, ProgressListener, RunConfig, RunResult, StopCondition, StopRequests,
        profile::BUILT_IN_PROFILES,
    },
};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::signal::unix::{SignalKind, signal};

/// The exit status when the program itself fails, as opposed to a failed or inconclusive run.
const EXIT_FAILURE: u8 = 3;
/// The environment variable that makes a node enable one deliberate bug, to test that the checkers
/// detect it.
const INJECTED_BUG_ENV: &str = "HELIOGRAPH_MUTANT";
/// The names of the deliberate bugs in a node built with the `injected-bugs` feature. The checkers
/// must detect each of them.
const INJECTED_BUGS: [&str; 3] = ["ack-before-sync", "no-fence", "acknowledgements-not-replicated"];

/// Inject faults into a cluster under load and check its safety and availability.
///
/// The exit status is 0 if all checks passed, and 1 if the cluster violated a guarantee. It is 2 if
/// the run produced too little evidence, which never counts as a pass. It is 3 if the test itself
/// could not run.
#[derive(Debug, Parser)]
#[command(name = "chaos", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a fault profile and check the history
    Run(RunArgs),
    /// Send traffic to an existing cluster and check it, while you inject faults from outside
    External(ExternalArgs),
    /// Remove the test devices that a crashed `chaos external` left behind
    Cleanup(CleanupArgs),
    /// Check a recorded history again
    Check {
        /// Output directory of an earlier test run, or the history.jsonl file in that directory
        #[arg(value_name = "PATH")]
        path: PathBuf,
        /// Fault profile that the earlier test run used
        #[arg(long)]
        profile: String,
    },
    /// Test the checkers: enable deliberate bugs in the nodes, one at a time, and verify that the
    /// checkers detect each bug
    InjectedBugs {
        /// A node binary built with `--features injected-bugs`
        #[arg(long, value_name = "FILE")]
        bin: PathBuf,
        /// Test only this bug
        #[arg(long, value_parser = INJECTED_BUGS)]
        only: Option<String>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// List the built-in profiles, or print one as TOML
    Profiles {
        /// Name of the profile to print
        name: Option<String>,
    },
}

#[derive(Debug, Args)]
struct RunArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Node binary to test [default: the heliograph binary next to this program, built if needed]
    #[arg(long, value_name = "FILE")]
    bin: Option<PathBuf>,
    /// Second node binary, used by rolling upgrade steps
    #[arg(long, value_name = "FILE")]
    upgrade_to: Option<PathBuf>,
}

#[derive(Debug, Clone, Args)]
struct CommonArgs {
    /// Name of a built-in profile, or path to a TOML file
    #[arg(long, default_value = "standard")]
    profile: String,
    /// Random seed that determines the targets and timing of faults. The seed is always printed
    /// [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Duration of fault injection in minutes. The run is extended if needed, so that every fault
    /// in the profile is injected at least once
    #[arg(long)]
    minutes: Option<f64>,
    /// Number of nodes (3 or 5)
    #[arg(long)]
    nodes: Option<u16>,
    /// Directory in which to create the run's output directory
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Run without a private network namespace, and skip partitions
    #[arg(long)]
    no_namespace: bool,
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(help) if !help.use_stderr() => help.exit(),
        // The usual exit status for wrong arguments is 2, which here means too little evidence.
        Err(error) => {
            // The exit status reports the failure even if the message cannot be printed.
            let _ = error.print();
            return ExitCode::from(EXIT_FAILURE);
        }
    };
    match execute(cli) {
        Ok(outcome) => ExitCode::from(outcome.exit_code()),
        Err(error) => {
            eprintln!("chaos: {error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

fn execute(cli: Cli) -> Result<TestOutcome> {
    match cli.command {
        Command::Profiles { name } => list_profiles(name.as_deref()),
        Command::Check { path, profile } => check_history(&path, &profile),
        Command::External(args) => build_runtime()?.block_on(args.run()),
        Command::Cleanup(args) => {
            build_runtime()?.block_on(args.run()).map(|()| TestOutcome::Passed)
        }
        Command::Run(args) => {
            enter_namespace(&args.common);
            let config = build_run_config(&args.common, args.bin, args.upgrade_to)?;
            build_runtime()?
                .block_on(run_profile(&config, &args.common, ""))
                .map(|report| report.verdict)
        }
        Command::InjectedBugs { bin, only, common } => {
            enter_namespace(&common);
            build_runtime()?.block_on(run_injected_bugs(&bin, only.as_deref(), &common))
        }
    }
}

fn build_runtime() -> Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.context("cannot start the Tokio runtime")
}

/// Enters a private network namespace. If that is disabled or fails, warns that the test will skip
/// network partition faults.
fn enter_namespace(common: &CommonArgs) {
    if common.no_namespace {
        eprintln!("Running without a private network namespace. Partitions will be skipped.");
        return;
    }
    if let Err(error) = namespace::enter() {
        eprintln!(
            "Cannot enter a private network namespace, so partitions will be skipped: {error:#}."
        );
    }
}

fn list_profiles(name: Option<&str>) -> Result<TestOutcome> {
    match name {
        Some(name) => {
            let built_in = BUILT_IN_PROFILES.iter().find(|(built_in, _)| *built_in == name);
            let (_, text) = built_in.with_context(|| {
                format!(
                    "unknown profile {name}: run `chaos profiles` to list the built-in profiles"
                )
            })?;
            print!("{text}");
        }
        None => {
            for (name, _) in BUILT_IN_PROFILES {
                let profile = Profile::load(name)?;
                println!("{name:<10} {} min  {}", profile.minutes, profile.description);
            }
        }
    }
    Ok(TestOutcome::Passed)
}

fn check_history(path: &Path, profile: &str) -> Result<TestOutcome> {
    let file = if path.is_dir() { path.join(HISTORY_FILE) } else { path.to_owned() };
    let history = History::load(&file).with_context(|| format!("{}", file.display()))?;
    let verdict = check(&history, &Profile::load(profile)?.expectation());
    println!("{verdict}Verdict: {}", verdict.outcome());
    Ok(verdict.outcome())
}

fn build_run_config(
    common: &CommonArgs,
    bin: Option<PathBuf>,
    upgrade_binary: Option<PathBuf>,
) -> Result<RunConfig> {
    let mut profile = Profile::load(&common.profile)?;
    profile.minutes = common.minutes.unwrap_or(profile.minutes);
    profile.nodes = common.nodes.unwrap_or(profile.nodes);
    profile.validate()?;
    let binary = bin.map_or_else(heliograph_binary, Ok)?;
    let seed = common.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    Ok(RunConfig {
        profile,
        seed,
        binary,
        upgrade_binary,
        environment: Vec::new(),
        stop_condition: StopCondition::Completed,
    })
}

async fn run_profile(config: &RunConfig, common: &CommonArgs, suffix: &str) -> Result<Report> {
    let name = format!("{}-{}{suffix}", config.profile.name, config.seed);
    let run_dir = create_run_dir(&name, common.out.as_deref())?;
    eprintln!("{}", repro_command(config, common));
    let stop = StopRequests::default();
    let signal_task = tokio::spawn(handle_signals(stop.clone())?);
    eprintln!(
        "injecting faults for {} min, or longer until every step has run once",
        config.profile.minutes
    );
    let mut display = ProgressDisplay::new();
    let result = run::run(config, &run_dir, &stop, &mut display).await;
    signal_task.abort();
    display.bar.finish_and_clear();
    let facts = vec![
        ("Profile", config.profile.description.clone()),
        ("Nodes", config.profile.nodes.to_string()),
        ("Seed", config.seed.to_string()),
        ("To repeat", format!("`{}`", repro_command(config, common))),
    ];
    write_report(name, facts, result?, &run_dir)
}

/// Installs the signal handlers, and returns the future that passes the signals on to `stop`.
fn handle_signals(stop: StopRequests) -> Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        let interrupted_twice = async {
            interrupt.recv().await;
            eprintln!("interrupted: ending the faults. Press Ctrl-C again to stop at once");
            stop.finish.cancel();
            interrupt.recv().await
        };
        // The sender of SIGTERM usually kills the process a few seconds later.
        tokio::select! {
            _ = interrupted_twice => {}
            _ = terminate.recv() => {}
        }
        stop.abort.cancel();
    })
}

/// Writes the history and the report to the run's directory, and prints a summary.
fn write_report(
    name: String,
    facts: Vec<Fact>,
    result: RunResult,
    run_dir: &Path,
) -> Result<Report> {
    let report = Report { facts, ..Report::new(name, result.verdict, result.measurements) };
    report.write(run_dir)?;
    result.history.save(&run_dir.join(HISTORY_FILE))?;
    println!("{report}\nReport: {}", run_dir.join(HTML_FILE).display());
    Ok(report)
}

/// Creates a new directory for a run. Appends a number if the name is already taken.
fn create_run_dir(name: &str, out: Option<&Path>) -> Result<PathBuf> {
    let base =
        out.map_or_else(|| Ok(run_directory()?.join("reports")), |out| anyhow::Ok(out.to_owned()))?;
    let mut run_dir = base.join(name);
    for attempt in 2.. {
        if !run_dir.exists() {
            break;
        }
        run_dir = base.join(format!("{name}-{attempt}"));
    }
    std::fs::create_dir_all(&run_dir).with_context(|| format!("{}", run_dir.display()))?;
    Ok(run_dir)
}

/// Returns the command line that reproduces the run.
fn repro_command(config: &RunConfig, common: &CommonArgs) -> String {
    let mut command = format!(
        "chaos run --profile {} --seed {} --minutes {} --nodes {} --bin {}",
        common.profile,
        config.seed,
        config.profile.minutes,
        config.profile.nodes,
        config.binary.display()
    );
    if let Some(upgrade_binary) = &config.upgrade_binary {
        command += &format!(" --upgrade-to {}", upgrade_binary.display());
    }
    if common.no_namespace {
        command += " --no-namespace";
    }
    for (name, value) in &config.environment {
        command = format!("{name}={value} {command}");
    }
    command
}

async fn run_injected_bugs(
    bin: &Path,
    only: Option<&str>,
    common: &CommonArgs,
) -> Result<TestOutcome> {
    let version = std::process::Command::new(bin).arg("--version").output();
    let version =
        anyhow::Context::with_context(version, || format!("cannot run {}", bin.display()))?;
    anyhow::ensure!(
        String::from_utf8_lossy(&version.stdout).contains("+injected-bugs"),
        "{} has no injected bugs. Build it with `cargo build --features injected-bugs`.",
        bin.display()
    );
    let mut undetected = Vec::new();
    for bug in INJECTED_BUGS.into_iter().filter(|bug| only.is_none_or(|only| only == *bug)) {
        let mut config = build_run_config(common, Some(bin.to_owned()), None)?;
        config.stop_condition = StopCondition::FirstViolation;
        config.environment.push((INJECTED_BUG_ENV.to_owned(), bug.to_owned()));
        let report = run_profile(&config, common, &format!("-{bug}")).await?;
        println!("{bug}: verdict {}", report.verdict);
        if !report.results.has_safety_violation() {
            undetected.push(bug);
        }
    }
    if undetected.is_empty() {
        println!("all injected bugs were detected");
        return Ok(TestOutcome::Passed);
    }
    println!("NOT DETECTED: {}", undetected.join(", "));
    Ok(TestOutcome::Failed)
}

/// Shows a run's progress as a spinner on a terminal, or otherwise as one line per step.
struct ProgressDisplay {
    bar: ProgressBar,
    accepted: u64,
}

impl ProgressDisplay {
    fn new() -> Self {
        let style = ProgressStyle::with_template("{elapsed_precise} {spinner} {msg}");
        let bar = ProgressBar::new_spinner()
            .with_style(style.expect("the progress bar template is valid"));
        bar.enable_steady_tick(Duration::from_millis(200));
        Self { bar, accepted: 0 }
    }
}

impl ProgressListener for ProgressDisplay {
    fn on_step(&mut self, description: &str) {
        if self.bar.is_hidden() {
            eprintln!(
                "{:>7.1} s  {} accepted  {description}",
                self.bar.elapsed().as_secs_f64(),
                self.accepted
            );
        }
        self.bar.set_message(format!("{} accepted  {description}", self.accepted));
    }

    fn on_accepted(&mut self, count: u64) {
        self.accepted = count;
    }
}
