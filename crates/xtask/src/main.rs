//! Repository tasks, run as `cargo xtask TASK`: the checks that clippy cannot make, generated
//! files, packages and benchmarks.
//!
//! A check never writes anything, and it names the file and line of each finding.

mod architecture;
mod chart;
mod codegen;
mod dev_build;
mod docs;
mod lint;
mod mutants;
mod nextest;
mod package;
mod static_build;
mod store_simulation;
mod tidy;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};
use cargo_metadata::{Metadata, MetadataCommand};
use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Development tasks for the Shoal repository")]
struct Args {
    #[command(subcommand)]
    chore: Chore,
}

#[derive(Subcommand)]
enum Chore {
    /// Check the rules in ARCHITECTURE.md and CONTRIBUTING.md that clippy cannot
    Tidy,
    /// Run clippy, and fail on any warning
    Lint {
        /// Only check the crates that differ from the upstream branch
        #[arg(long)]
        changed: bool,
    },
    /// Generate the Rust code for proto/*.proto, without protoc
    Codegen {
        /// Only check that the generated files are up to date
        #[arg(long)]
        check: bool,
    },
    /// Generate the command line reference, and the tables of labels and limits
    Docs {
        /// Only check that the generated files are up to date
        #[arg(long)]
        check: bool,
    },
    /// Build the programs that the cluster tests and the test scripts start
    Build,
    /// Build the tests of some packages, and run them with cargo-nextest
    Test(nextest::TestOptions),
    /// Inject known bugs into the decision logic, one at a time, and report which ones the tests
    /// catch
    Mutants {
        /// Revert the fixes for volume data loss instead, and run the volume simulation
        #[arg(long)]
        volumes: bool,
        /// Revert the fixes of the Raft store instead, and run its simulation
        #[arg(long, conflicts_with = "volumes")]
        store: bool,
        /// Only use mutants whose file or line contains this text
        only: Option<String>,
    },
    /// Run the Raft store's simulation in an optimised build
    SimStore {
        /// The seeds to run
        #[arg(value_name = "FIRST..END", default_value = "0..2000")]
        seeds: String,
    },
    /// Build a static release binary and package it as a tarball, a .deb and an .rpm
    Package(package::PackageOptions),
    /// Build and run all benchmarks, or the named ones, in release mode. `bench time-goals`
    /// measures the time limits that tests state instead
    #[command(trailing_var_arg = true)]
    Bench {
        /// Benchmark names and options, passed to the bench program
        #[arg(allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Draw docs/benchmarks/ratios.svg from the latest benchmark results
    Chart,
    /// Run seeds of the cluster simulation
    #[command(trailing_var_arg = true, disable_help_flag = true)]
    Sim {
        /// Options for the simulation, such as --seed 7 --count 100
        #[arg(allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Run a real application through random failures and maintenance; needs root
    #[command(trailing_var_arg = true, disable_help_flag = true)]
    Soak {
        /// Options for the soak program, such as --seed 7 --minutes 15
        #[arg(allow_hyphen_values = true)]
        args: Vec<String>,
    },
}

fn main() -> ExitCode {
    match run(&Args::parse().chore) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(chore: &Chore) -> Result<()> {
    let root = root()?;
    match chore {
        Chore::Tidy => tidy::run(&root),
        Chore::Lint { changed: false } => lint::run_on_workspace(&root),
        Chore::Lint { changed: true } => lint::run_on_changes(&root),
        Chore::Codegen { check } => codegen::run(&root, Mode::of(*check)),
        Chore::Docs { check } => docs::run(&root, Mode::of(*check)),
        Chore::Build => dev_build::cluster_programs(&root),
        Chore::Test(options) => nextest::run(&root, options),
        Chore::Mutants { only, volumes, store } => {
            let suite = match (volumes, store) {
                (true, _) => mutants::VOLUMES,
                (_, true) => mutants::STORE,
                _ => mutants::DECIDERS,
            };
            mutants::run(&root, only.as_deref().unwrap_or_default(), &suite)
        }
        Chore::SimStore { seeds } => store_simulation::run(&root, seeds),
        Chore::Package(options) => package::run(&root, options),
        Chore::Bench { args } if args == &["time-goals"] => nextest::run_time_goals(&root),
        Chore::Bench { args } => bench(&root, args),
        Chore::Chart => chart::run(&root),
        Chore::Sim { args } => exec(&root, "sim", args),
        Chore::Soak { args } => soak(&root, args),
    }
}

/// Whether to write generated files or only compare them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Write,
    Check,
}

impl Mode {
    fn of(check: bool) -> Self {
        if check { Self::Check } else { Self::Write }
    }
}

/// Writes `text` to `path`, or in check mode fails unless the file already has it.
fn write_or_check(path: &Path, text: &str, mode: Mode) -> Result<()> {
    let old = std::fs::read_to_string(path).unwrap_or_default();
    if old == text {
        return Ok(());
    }
    if mode == Mode::Check {
        bail!("{} is out of date: run the same command without --check", path.display());
    }
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    println!("wrote {}", path.display());
    Ok(())
}

/// Measures the same static binary that the packages contain.
fn bench(root: &Path, args: &[String]) -> Result<()> {
    let host = architecture::Architecture::host()?;
    let programs = static_build::build(root, host, &["shoal", "whoami", "bench"])?;
    let mut bench = Command::new(programs.join("bench"));
    for (variable, name) in [("SHOAL_BIN", "shoal"), ("WHOAMI_BIN", "whoami")] {
        if std::env::var_os(variable).is_none() {
            bench.env(variable, programs.join(name));
        }
    }

    // `tests/support/tools/peers` puts newer versions there than most machines have.
    let mut path = root.join("target/tools/peers/bin:").into_os_string();
    path.push(std::env::var_os("PATH").unwrap_or_default());
    bench.env("PATH", path);

    let status = bench.args(args).current_dir(root).status().context("cannot start bench")?;
    if !status.success() {
        bail!("the benchmarks failed: {status}");
    }
    Ok(())
}

/// Tests the binary in `SHOAL_BIN`, or else a debug build.
fn soak(root: &Path, args: &[String]) -> Result<()> {
    let is_query = args.iter().any(|arg| ["--help", "-h", "--list"].contains(&arg.as_str()));
    if !is_query && std::env::var_os("SHOAL_BIN").is_none() {
        dev_build::cluster_programs(root)?;
    }
    exec(root, "soak", args)
}

/// Builds a program, which then replaces this process, so that it gets the signals and can clean
/// up.
fn exec(root: &Path, name: &str, args: &[String]) -> Result<()> {
    let mut program = Command::new(dev_build::program(root, name)?);
    Err(program.args(args).current_dir(root).exec()).with_context(|| format!("cannot start {name}"))
}

/// Runs a command and returns its output.
fn output_of(command: &mut Command) -> Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot start {name}"))?;
    if !output.status.success() {
        bail!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    String::from_utf8(output.stdout).with_context(|| format!("the output of {name} is not UTF-8"))
}

/// Returns a command for the cargo that started this process.
fn cargo() -> Command {
    let program = std::env::var_os("CARGO").map_or_else(|| "cargo".into(), PathBuf::from);
    without_package_variables(Command::new(program))
}

/// Removes the outer cargo's package variables. Otherwise build scripts that read
/// `CARGO_PKG_NAME`, such as ring's, would rerun and rebuild most of the workspace.
fn without_package_variables(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// Describes the workspace's own packages.
fn metadata(root: &Path) -> Result<Metadata> {
    let mut command = MetadataCommand::new();
    command.manifest_path(root.join("Cargo.toml")).no_deps();
    command.exec().context("cargo metadata failed")
}

/// The directory that cargo builds into.
fn target(root: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |dir| root.join(dir))
}

/// The directory of the workspace.
fn root() -> Result<PathBuf> {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = here.ancestors().nth(2).context("crates/xtask is not two directories deep")?;
    Ok(root.to_path_buf())
}
