//! Collects a command's output for the browser, without the internal directory of the supplied
//! files.
//!
//! Only whole lines are passed on, so that the two streams don't mix within one.

use std::sync::Arc;

use docker_api::dashboard::OutputSink;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use types::limits::CONFINED_DIR;

#[derive(Clone, Default)]
pub(crate) struct Transcript(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    shown: Vec<u8>,
    /// The unfinished lines of standard output and standard error.
    pending: [Vec<u8>; 2],
    /// Each with its shorter form.
    paths: Vec<(String, String)>,
    code: Option<i32>,
}

impl Transcript {
    /// Shows the editor's files, and those that are missing, by their names in `directory`. Other
    /// paths stay whole, since they are those of bind mounts.
    pub(crate) fn shorten_paths<'a>(
        &self,
        directory: &str,
        names: impl Iterator<Item = &'a String>,
    ) {
        const MISSING: &str = "no such file: ";

        let directory = directory.trim_end_matches('/');
        let paths = &mut self.0.lock().paths;
        paths.push((format!("{MISSING}{directory}/"), MISSING.to_owned()));
        let names = names.take(PATHS_MAX);
        paths.extend(names.map(|name| (format!("{directory}/{name}:"), format!("{name}:"))));
    }

    /// Returns the sinks for standard output and standard error.
    pub(crate) fn sinks(&self) -> [OutputSink; 2] {
        [0, 1].map(|stream| -> OutputSink {
            let state = Arc::clone(&self.0);
            Arc::new(move |bytes: &[u8]| state.lock().receive(stream, bytes))
        })
    }

    pub(crate) fn end(&self, code: i32, note: &str) {
        let mut state = self.0.lock();
        for line in std::mem::take(&mut state.pending) {
            state.show(&String::from_utf8_lossy(&line));
        }
        state.show(note);
        state.code = Some(code);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.0.lock().code.is_some()
    }

    pub(crate) fn status(&self) -> Json {
        let state = self.0.lock();
        json!({ "output": String::from_utf8_lossy(&state.shown), "code": state.code })
    }
}

impl State {
    fn receive(&mut self, stream: usize, bytes: &[u8]) {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            let pending = &mut self.pending[stream];
            if pending.len() < OUTPUT_BYTES_MAX {
                pending.extend(part);
            }
            if part.ends_with(b"\n") {
                let line = std::mem::take(pending);
                self.show(&String::from_utf8_lossy(&line));
            }
        }
    }

    fn show(&mut self, line: &str) {
        let line = line.replace(&format!("{CONFINED_DIR}/"), "").replace(CONFINED_DIR, ".");
        let line = self.paths.iter().fold(line, |line, (long, short)| line.replace(long, short));
        self.shown.extend(line.as_bytes());
        self.shown.drain(..self.shown.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
}

const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// Every line of the output is searched for each of them.
const PATHS_MAX: usize = 1_024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_stay_whole_and_lose_the_internal_directory() {
        let transcript = Transcript::default();
        let [stdout, stderr] = transcript.sinks();

        stdout(b"~ service");
        assert_eq!(transcript.status()["output"], "");
        stderr(format!("{CONFINED_DIR}/compose.yaml:4:5: no port\n").as_bytes());
        stdout(b" web");
        transcript.end(1, "");

        let shown = "compose.yaml:4:5: no port\n~ service web";
        assert_eq!(transcript.status(), json!({ "output": shown, "code": 1 }));
    }

    #[test]
    fn the_editors_files_lose_their_directory_but_bind_mounts_keep_it() {
        let transcript = Transcript::default();
        transcript.shorten_paths("/srv/shop", ["a.yml".to_owned()].iter());
        transcript.end(1, "/srv/shop/a.yml:4:5: no such file: /srv/shop/b.env or /srv/shop/html");

        assert_eq!(
            transcript.status()["output"],
            "a.yml:4:5: no such file: b.env or /srv/shop/html"
        );
    }
}
