//! Sends commands and requests to a daemon.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::{Host, Lab, booted, load_image};

pub fn run(host: &Host, line: &str) -> String {
    let args: Vec<&str> = line.split(' ').collect();
    host.shoal(&args).unwrap().ok().unwrap().trim().to_owned()
}

/// Waits for the tasks, but not for the default monitor period of 5 s.
pub const CREATE: &str = "service create -q --update-monitor 500ms";

/// Writes a text file again as PowerShell does: UTF-16 with a BOM, and CRLF.
pub fn save_as_windows(path: &std::path::Path) {
    let text = format!("\u{feff}{}", std::fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
    let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(path, bytes).unwrap();
}

pub fn workstation() -> Lab {
    let lab = booted(1).unwrap();
    load_image(&lab).unwrap();
    lab
}

/// Sends a request, and returns the head of the response and the connection.
pub fn raw_request(host: &Host, request: &[u8]) -> (String, BufReader<UnixStream>) {
    let mut stream = UnixStream::connect(host.socket()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream.write_all(request).unwrap();
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut head).unwrap(), 0, "{head}");
    }
    (head, stream)
}

pub const CURRENT_CLI: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/clients/conda/bin/docker");

/// `true` if `text` is `pattern` with any text for each `*`.
fn is_like(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(text) = text.strip_prefix(head) else { return false };
    (0..=text.len()).any(|at| text.is_char_boundary(at) && is_like(rest, &text[at..]))
}

/// Like `is_like` for each line, where the pattern `...` stands for any lines.
pub fn are_like(patterns: &[String], lines: &[&str]) -> bool {
    match patterns {
        [] => lines.is_empty(),
        [any, rest @ ..] if any == "..." => {
            (0..=lines.len()).any(|at| are_like(rest, &lines[at..]))
        }
        [pattern, rest @ ..] => lines.split_first().is_some_and(|(line, lines)| {
            is_like(pattern, line.trim_end()) && are_like(rest, lines)
        }),
    }
}
