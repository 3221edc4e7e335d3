//! Runs programs with a timeout, and captures their output.

use std::io::Read;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::Value;

/// The exit code and the output of a program.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    pub code: i32,
    pub out: String,
    pub err: String,
    /// Command line that was run, for messages.
    pub line: String,
}

impl CommandOutput {
    /// Returns the output of a program that succeeded.
    ///
    /// # Errors
    /// Fails if the program failed; the error has its output.
    pub fn ok(self) -> Result<String> {
        if self.code != 0 {
            bail!("`{}` ended with {}: {}{}", self.line, self.code, self.out, self.err);
        }
        Ok(self.out)
    }

    /// Parses the output as JSON.
    ///
    /// # Errors
    /// Fails like [`CommandOutput::ok`], or if the output isn't JSON.
    pub fn json(self) -> Result<Value> {
        let line = self.line.clone();
        let out = self.ok()?;
        serde_json::from_str(&out).with_context(|| format!("`{line}` printed no JSON: {out}"))
    }

    /// The lines that were printed.
    ///
    /// # Errors
    /// As [`CommandOutput::ok`].
    pub fn lines(self) -> Result<Vec<String>> {
        Ok(self.ok()?.lines().map(str::to_owned).collect())
    }

    /// Returns the standard error output of a program that failed.
    ///
    /// # Errors
    /// Fails if it succeeded.
    pub fn failure(self) -> Result<String> {
        if self.code == 0 {
            bail!("`{}` succeeded: {}", self.line, self.out);
        }
        Ok(self.err)
    }
}

/// Runs `command` to its end, or kills it after `limit`.
pub(crate) fn run(command: &mut Command, limit: Duration) -> Result<CommandOutput> {
    let line = format!("{command:?}").replace('"', "");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {line}"))?;
    let out = child.stdout.take().map(drain);
    let err = child.stderr.take().map(drain);
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break Some(status);
        }
        if started.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            break None;
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let read = |reader: Option<std::thread::JoinHandle<String>>| {
        reader.and_then(|reader| reader.join().ok()).unwrap_or_default()
    };
    let out = read(out);
    let err = read(err);
    match status {
        Some(status) => Ok(CommandOutput { code: status.code().unwrap_or(-1), out, err, line }),
        None => bail!("`{line}` did not end within {} s: {out}{err}", limit.as_secs()),
    }
}

/// Reads on a separate thread, so that a full pipe cannot block the program.
fn drain(mut from: impl Read + Send + 'static) -> std::thread::JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // After a read error, show the output so far.
        drop(from.read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// Runs a tool of the system; it must succeed.
pub(crate) fn tool(program: &str, args: &[&str]) -> Result<String> {
    run(Command::new(program).args(args), Duration::from_secs(30))?.ok()
}
