//! Runs one of the host's lookup programs, with limits on its time and output.

use std::io::Read;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);
const OUTPUT_BYTES_MAX: u64 = 1024 * 1024;

/// Returns what the program printed, or `None` if it is missing, prints nothing or takes too long.
///
/// The exit status is ignored: `id` fails if one group has no name, but still prints the others.
pub(crate) fn output(program: &str, args: &[&str]) -> Option<String> {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
    let stdout = child.stdout.take();
    let (sender, receiver) = mpsc::sync_channel(1);
    // If the thread can't start, the sender is dropped and the wait below ends at once.
    let _reader = thread::Builder::new().spawn(move || {
        let mut text = String::new();
        stdout?.take(OUTPUT_BYTES_MAX).read_to_string(&mut text).ok()?;
        sender.send(text).ok()
    });
    let text = receiver.recv_timeout(TIMEOUT).ok();
    let _ = child.kill();
    let _ = child.wait();
    text.filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_hangs_or_is_missing_gives_no_answer() {
        assert_eq!(output("sh", &["-c", "echo partial; exec sleep 9999"]), None);
        assert_eq!(output("no-such-program", &[]), None);
    }

    #[test]
    fn endless_output_is_cut_off() {
        assert_eq!(output("yes", &[]).unwrap().len() as u64, OUTPUT_BYTES_MAX);
    }
}
