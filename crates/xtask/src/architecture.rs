//! The CPU architectures that releases are built for, and the tools that each one needs.

use std::env::consts::ARCH;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Architecture {
    #[value(name = "x86_64-unknown-linux-gnu", aliases = ["x86_64", "amd64"])]
    Amd64,
    #[value(name = "aarch64-unknown-linux-gnu", aliases = ["aarch64", "arm64"])]
    Arm64,
}

impl Architecture {
    pub(crate) fn host() -> Result<Self> {
        match ARCH {
            "x86_64" => Ok(Self::Amd64),
            "aarch64" => Ok(Self::Arm64),
            other => bail!("releases are only built on x86-64 and arm64, not on {other}"),
        }
    }

    /// A script counts as a program for this host.
    pub(crate) fn of_program(bytes: &[u8]) -> Result<Self> {
        if !bytes.starts_with(b"\x7fELF") {
            return Self::host();
        }

        match bytes.get(18..20) {
            Some([62, 0]) => Ok(Self::Amd64),
            Some([183, 0]) => Ok(Self::Arm64),
            _ => bail!("the program is for neither x86-64 nor arm64"),
        }
    }

    /// The name that `uname -m` prints.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    pub(crate) fn debian_name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    pub(crate) fn triple(self) -> String {
        format!("{}-unknown-linux-gnu", self.name())
    }

    pub(crate) fn is_foreign(self) -> bool {
        self.name() != ARCH
    }

    /// Returns the name of a compiler or binutils program for this architecture.
    pub(crate) fn tool(self, name: &str) -> String {
        match self.is_foreign() {
            true => format!("{}-linux-gnu-{name}", self.name()),
            false => name.to_owned(),
        }
    }

    /// Runs a static program for this architecture, in an emulator if necessary.
    pub(crate) fn command(self, program: &Path) -> Command {
        if !self.is_foreign() {
            return Command::new(program);
        }

        let mut emulator = Command::new(self.emulator());
        emulator.arg(program);
        emulator
    }

    pub(crate) fn emulator(self) -> String {
        format!("qemu-{}", self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_reveals_its_architecture() {
        let shell = std::fs::read("/bin/sh").unwrap();
        let host = Architecture::host().unwrap();
        assert_eq!(Architecture::of_program(&shell).unwrap(), host);
        assert_eq!(Architecture::of_program(b"#!/bin/sh\n").unwrap(), host);
        assert!(Architecture::of_program(&shell[..19]).is_err());
    }
}
