//! Collects a command's output for the browser, without the values of variables or the internal
//! directory of the supplied files.
//!
//! Only whole lines are passed on, so a value that arrives in two parts is still hidden.

use std::collections::BTreeMap;
use std::sync::Arc;

use docker_api::dashboard::OutputSink;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use types::Fault;
use types::limits::CONFINED_DIR;

#[derive(Clone, Default)]
pub(crate) struct Transcript(Arc<Mutex<State>>);

/// The value of a variable, which the browser must not see.
pub(crate) struct HiddenValue {
    pub(crate) name: String,
    pub(crate) value: String,
}

#[derive(Default)]
struct State {
    shown: Vec<u8>,
    /// The unfinished lines of standard output and standard error.
    pending: [Vec<u8>; 2],
    /// What to show instead of each hidden value.
    placeholders: BTreeMap<String, String>,
    code: Option<i32>,
}

impl Transcript {
    /// Shows `${NAME}` wherever the output has the value of one of these variables.
    pub(crate) fn hide(&self, variables: Vec<HiddenValue>) -> Result<(), Fault> {
        let mut placeholders = BTreeMap::new();
        for HiddenValue { name, value } in variables {
            // A difference shows values as JSON, and an error shows them as they are.
            let quoted = json!(value).to_string();
            let spellings = value.lines().chain([&quoted[1..quoted.len() - 1]]);
            for spelling in spellings.filter(|it| it.len() >= HIDDEN_BYTES_MIN) {
                placeholders.insert(spelling.to_owned(), format!("${{{name:.NAME_CHARS_MAX$}}}"));
            }
        }
        if placeholders.len() > HIDDEN_MAX {
            let message = "the deployed values have too many lines to keep: enter them again";
            return Err(Fault::invalid("variables", message));
        }

        self.0.lock().placeholders = placeholders;
        Ok(())
    }

    /// Shows the editor's files, and those that are missing, by their names in `directory`. Other
    /// paths stay whole, since they are those of bind mounts.
    pub(crate) fn shorten_paths<'a>(
        &self,
        directory: &str,
        names: impl Iterator<Item = &'a String>,
    ) {
        const MISSING: &str = "no such file: ";

        let directory = directory.trim_end_matches('/');
        let placeholders = &mut self.0.lock().placeholders;
        placeholders.insert(format!("{MISSING}{directory}/"), MISSING.to_owned());
        for name in names.take(HIDDEN_MAX) {
            placeholders.insert(format!("{directory}/{name}:"), format!("{name}:"));
        }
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
        let line = without_env_value(line).unwrap_or_else(|| {
            let line = line.replace(&format!("{CONFINED_DIR}/"), "").replace(CONFINED_DIR, ".");
            self.without_hidden_values(&line)
        });
        self.shown.extend(line.as_bytes());
        self.shown.drain(..self.shown.len().saturating_sub(OUTPUT_BYTES_MAX));
    }

    fn without_hidden_values(&self, line: &str) -> String {
        // Of two values that start at the same place, the longer one comes later and wins.
        let mut found = BTreeMap::new();
        for (value, placeholder) in &self.placeholders {
            let places = line.match_indices(value.as_str());
            found.extend(places.map(|(start, _)| (start, (start + value.len(), placeholder))));
        }

        let mut shown = String::new();
        let mut done = 0;
        for (start, (end, placeholder)) in found {
            if start >= done {
                shown.extend([&line[done..start], placeholder]);
            }
            done = done.max(end);
        }
        shown + &line[done..]
    }
}

/// Masks a line such as `Env: - "NAME=value"` from `stack diff`.
fn without_env_value(line: &str) -> Option<String> {
    let (start, _) = line.split_once('=')?;
    start.trim_start().starts_with("Env: ").then(|| format!("{start}=••••••\"\n"))
}

const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// A shorter value, such as a replica count, also occurs in line numbers and ordinary words.
const HIDDEN_BYTES_MIN: usize = 4;
/// Every line of the output is searched for each of them.
const HIDDEN_MAX: usize = 1_024;
/// Limits how much longer a line gets.
const NAME_CHARS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_the_internal_directory_never_reach_the_browser() {
        let transcript = Transcript::default();
        let hidden = [("KEY", "hun\"ter"), ("COUNT", "4")]
            .map(|(name, value)| HiddenValue { name: name.into(), value: value.into() });
        transcript.hide(hidden.into()).unwrap();
        let [stdout, stderr] = transcript.sinks();

        stdout(b"    Env: - \"OLD=se");
        assert_eq!(transcript.status()["output"], "");
        stderr(format!("{CONFINED_DIR}/compose.yaml:4:5: `hun\"ter` is no port\n").as_bytes());
        stdout(b"cret\"\n    Args: [\"hun\\\"");
        stdout(b"ter\"] -> []");
        transcript.end(1, "");

        let shown = "compose.yaml:4:5: `${KEY}` is no port\n    Env: - \"OLD=••••••\"\n    \
                     Args: [\"${KEY}\"] -> []";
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
