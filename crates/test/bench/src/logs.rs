//! Measures `service logs --grep` on 200 MB of logs, beside `grep` on the same files.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::eventually;
use integration::steps::busybox;

use crate::figure::{Figure, median};
use crate::production::cluster_of;

/// Each takes about 160 bytes in a file.
const LINES: u32 = 1_250_000;
const TIMEOUT: Duration = Duration::from_secs(300);
/// Each finds a few lines, and means the same to both programs.
const SEARCHES: [(&str, &str, &[&str]); 3] = [
    ("a text", "order 777777 ", &["-F"]),
    ("a text in any case", "(?i)ORDER 777777 ", &["-Fi"]),
    ("a regular expression", "(order|refund) 77777[0-9] ", &["-E"]),
];

/// # Errors
/// Fails if the cluster cannot be formed, or the two programs find different lines.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = cluster_of(1, 0)?;
    let host = lab.host(1);
    let line =
        r"GET /shop/cart 200 in 12 ms for customer %d, whose order %d has 3 items to be paid\n";
    let script = format!(
        "{0} seq {LINES} | {0} awk '{{ printf \"{line}\", $1 * 7, $1 }}'; echo end; {0} sleep 1d",
        "/bin/busybox"
    );
    busybox::create(host, "--name app --log-opt max-size=50m --log-opt max-file=6", &script);
    let has_ended = || Ok(host.run("service logs --raw --tail 1 app")?.trim() == "end");
    eventually("the last line", TIMEOUT, has_ended)?;

    let mut find = Command::new("find");
    find.arg(host.data_dir()).args(["-type", "f", "-name", "*.log*", "-size", "+1M"]);
    let files = String::from_utf8(find.output()?.stdout)?;

    let mut figures = Vec::new();
    for (name, pattern, options) in SEARCHES {
        let mut shoal = host.cli()?;
        shoal.args(["service", "logs", "--grep", pattern, "app"]);
        let mut grep = Command::new("grep");
        grep.env("LC_ALL", "C").args(options).arg(pattern.trim_start_matches("(?i)"));
        grep.args(files.lines());

        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..rounds {
            let found = time(&mut shoal, &mut ours)?;
            let expected = time(&mut grep, &mut theirs)?;
            ensure!(found == expected && found > 0, "found {found} lines instead of {expected}");
        }
        let name = format!("search 200 MB of logs for {name}");
        let peer = Some((median(&theirs), "grep"));
        figures.push(Figure { name, unit: "ms", ours: median(&ours), peer, rounds });
    }
    Ok(figures)
}

/// Adds the command's time to `times`, and returns how many lines it has printed.
fn time(command: &mut Command, times: &mut Vec<f64>) -> Result<usize> {
    let started = Instant::now();
    let output = command.stdin(Stdio::null()).output()?;
    times.push(started.elapsed().as_secs_f64() * 1e3);
    Ok(String::from_utf8(output.stdout)?.lines().count())
}
