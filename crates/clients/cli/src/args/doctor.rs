//! The options of `shoal doctor`. The binary runs it, because it needs the daemon's probes.

use std::path::PathBuf;

#[derive(clap::Args, Debug, Clone)]
pub struct DoctorArgs {
    /// Configuration file [default: the running daemon's, or /etc/shoal/shoal.toml]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory to check [default: the daemon's]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory with the daemon's socket [default: the configured one]
    #[arg(long, value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
    /// Output format
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    pub format: DoctorFormat,
    /// Also write an archive for a bug report, without secrets or environment values
    /// [default: shoal-report-TIME.tar.gz]
    #[arg(long, value_name = "FILE")]
    pub report: Option<Option<PathBuf>>,
    /// The value of `-H`, unless it is the default.
    #[arg(skip)]
    pub host: Option<String>,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DoctorFormat {
    Table,
    Json,
}
