//! Tracks build steps from their events, and renders them as plain lines or terminal rows. Each
//! step keeps a bounded tail of its output.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use buildkit::ProgressEvent;
use buildkit::proto::{Timestamp, Vertex, VertexStatus};
use console::{Alignment, Style, pad_str, strip_ansi_codes};

use crate::output::{human, printable};

#[derive(Default)]
pub(super) struct Steps {
    /// In the order of their start.
    started: Vec<Step>,
    /// Place in `started` by label and digest; `None`: only announced.
    positions: BTreeMap<(String, String), Option<usize>>,
    /// The step that plain output has named last.
    current: Option<usize>,
    warnings: Vec<String>,
}

struct Step {
    name: String,
    vertex: Vertex,
    /// By this machine's clock, which may differ from the daemon's.
    begun: Instant,
    parts: BTreeMap<String, String>,
    tail: VecDeque<String>,
    unfinished: Vec<u8>,
}

impl Steps {
    /// Takes an event, and returns its plain output.
    pub(super) fn handle_event(&mut self, label: &str, event: ProgressEvent) -> String {
        let digest = match &event {
            ProgressEvent::Vertex(item) => &item.digest,
            ProgressEvent::Status(item) => &item.vertex,
            ProgressEvent::Log(item) => &item.vertex,
            ProgressEvent::Warning(item) => {
                self.warnings.push(labelled(label, &item.short));
                return String::new();
            }
        };
        let place = self.positions.entry((label.to_owned(), digest.clone())).or_default();
        let is_new = place.is_none();
        if let ProgressEvent::Vertex(vertex @ Vertex { started: Some(_), .. }) = &event
            && is_new
        {
            *place = Some(self.started.len());
            self.started.push(Step::new(labelled(label, &vertex.name)));
        }
        let Some(index) = *place else { return String::new() };
        let step = &mut self.started[index];
        let mut text = String::new();
        let lines = step.handle_event(event);
        if (is_new || !lines.is_empty()) && self.current != Some(index) {
            let gap = if self.current.replace(index).is_some() { "\n" } else { "" };
            text = format!("{gap}#{} {}\n", index + 1, step.name);
        }
        lines.iter().fold(text, |text, line| text + &format!("#{} {line}\n", index + 1))
    }

    /// Steps that are done, and all.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.started.iter().filter(|step| step.is_done()).count(), self.positions.len())
    }

    /// At most `height` rows of a terminal; the oldest finished steps give way first.
    pub(super) fn rows(&self, width: usize, height: usize) -> Vec<String> {
        let running = self.started.iter().filter(|step| !step.is_done());
        let extra: usize = running.map(|step| step.rows(width).len() - 1).sum();
        let mut surplus = (self.started.len() + extra).saturating_sub(height);
        let shown = self.started.iter().filter(|step| {
            let gives_way = surplus > 0 && step.is_done();
            surplus -= usize::from(gives_way);
            !gives_way
        });
        shown.flat_map(|step| step.rows(width)).take(height).collect()
    }

    /// The last output of the steps that failed.
    pub(super) fn failures(&self) -> String {
        let failed = self.started.iter().filter(|step| step.state() == "ERROR");
        let text = |step: &Step| {
            let lines = Vec::from(step.tail.clone()).join("\n");
            format!("------\n > {}:\n{lines}\n------\n", step.name)
        };
        failed.filter(|step| !step.tail.is_empty()).map(text).collect()
    }

    pub(super) fn warnings(&self) -> String {
        let head = match self.warnings.len() {
            0 => String::new(),
            1 => "\n 1 warning found:\n".to_owned(),
            count => format!("\n {count} warnings found:\n"),
        };
        self.warnings.iter().fold(head, |text, warning| format!("{text} - {warning}\n"))
    }
}

impl Step {
    fn new(name: String) -> Self {
        let (vertex, parts, tail, unfinished) = Default::default();
        Self { name, vertex, begun: Instant::now(), parts, tail, unfinished }
    }

    fn is_done(&self) -> bool {
        self.vertex.completed.is_some()
    }

    fn state(&self) -> &'static str {
        match self.vertex.error.as_str() {
            "" if self.vertex.cached => "CACHED",
            "" => "",
            "context canceled" => "CANCELED",
            _ => "ERROR",
        }
    }

    fn seconds(&self, until: Option<Timestamp>) -> f64 {
        match self.vertex.started.zip(until) {
            Some((from, to)) => to.ns().saturating_sub(from.ns()) as f64 / 1e9,
            None => self.begun.elapsed().as_secs_f64(),
        }
    }

    fn handle_event(&mut self, event: ProgressEvent) -> Vec<String> {
        match event {
            ProgressEvent::Vertex(vertex) if vertex.started.is_some() => {
                self.vertex = vertex;
                if self.is_done() { self.end() } else { Vec::new() }
            }
            ProgressEvent::Status(part) if part.completed.is_some() => {
                self.parts.remove(&part.id);
                vec![format!("{} done", part_text(&part))]
            }
            ProgressEvent::Status(part) => {
                self.parts.insert(part.id.clone(), part_text(&part));
                Vec::new()
            }
            ProgressEvent::Log(log) => self.output(&log.msg, log.timestamp),
            ProgressEvent::Vertex(_) | ProgressEvent::Warning(_) => Vec::new(),
        }
    }

    fn end(&mut self) -> Vec<String> {
        let rest: &[u8] = if self.unfinished.is_empty() { b"" } else { b"\n" };
        let mut lines = self.output(rest, self.vertex.completed);
        lines.push(match self.state() {
            "" => format!("DONE {:.1}s", self.seconds(self.vertex.completed)),
            "ERROR" => format!("ERROR: {}", self.vertex.error),
            state => state.to_owned(),
        });
        lines
    }

    fn output(&mut self, bytes: &[u8], at: Option<Timestamp>) -> Vec<String> {
        let mut lines = Vec::new();
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.unfinished.extend(piece);
            if piece.ends_with(b"\n") || self.unfinished.len() > LINE_BYTES_MAX {
                let line = std::mem::take(&mut self.unfinished);
                lines.push(format!("{:.3} {}", self.seconds(at), visible(&line)));
            }
        }
        self.tail.extend(lines.iter().cloned());
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_LINES));
        lines
    }

    fn rows(&self, width: usize) -> Vec<String> {
        let row = |text: &str, end: &str, style: Style| {
            let text = format!(" => {}", printable(&strip_ansi_codes(text)));
            let text = pad_str(&text, width.saturating_sub(end.len()), Alignment::Left, Some(""));
            style.for_stderr().apply_to(format!("{text}{end}")).to_string()
        };
        let style = match self.state() {
            "ERROR" => Style::new().red(),
            "CANCELED" => Style::new().yellow(),
            _ if self.is_done() => Style::new().cyan(),
            _ => Style::new(),
        };
        let time = format!(" {:.1}s", self.seconds(self.vertex.completed));
        let head = row(format!("{} {}", self.state(), self.name).trim_start(), &time, style);
        let unfinished = visible(&self.unfinished);
        let tail = self.tail.iter().skip(self.tail.len().saturating_sub(LIVE_LINES));
        let below = self.parts.values().chain(tail).chain([&unfinished]);
        let below = below.filter(|line| !self.is_done() && !line.is_empty());
        let below = below.map(|line| row(&format!("=> {line}"), "", Style::new().dim()));
        [head].into_iter().chain(below).collect()
    }
}

/// The last version of a line that a progress bar has overwritten repeatedly.
fn visible(line: &[u8]) -> String {
    String::from_utf8_lossy(line).trim_end().rsplit('\r').next().unwrap_or_default().to_owned()
}

fn labelled(label: &str, name: &str) -> String {
    match name.strip_prefix('[') {
        _ if label.is_empty() => name.to_owned(),
        Some(rest) => format!("[{label} {rest}"),
        None => format!("[{label}] {name}"),
    }
}

fn part_text(part: &VertexStatus) -> String {
    let sizes = [part.current, part.total].into_iter().filter(|bytes| *bytes > 0);
    let sizes: Vec<String> = sizes.map(|bytes| human::size(bytes.unsigned_abs())).collect();
    format!("{} {}", part.id, sizes.join(" / ")).trim_end().to_owned()
}

const TAIL_LINES: usize = 10;
const LIVE_LINES: usize = 5;
const LINE_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use buildkit::proto::VertexLog;

    use super::*;

    #[test]
    fn concurrent_steps_keep_their_numbers_and_their_lines() {
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let vertex = |digest: &str, completed, error: &str| {
            let name = format!("[1/1] RUN {digest}");
            let digest = digest.into();
            let error = error.into();
            ProgressEvent::Vertex(Vertex {
                digest,
                name,
                started: at(1),
                completed,
                error,
                ..<_>::default()
            })
        };
        let log = |text: &'static str| {
            ProgressEvent::Log(VertexLog {
                vertex: "b".into(),
                timestamp: at(2),
                stream: 1,
                msg: text.into(),
            })
        };
        let mut steps = Steps::default();
        let events = [
            vertex("a", None, ""),
            vertex("b", None, ""),
            log("1%\r10"),
            log("0%\r\nno end"),
            vertex("b", at(3), "exit code: 2"),
        ];
        let text = events.map(|event| steps.handle_event("web", event)).concat();
        let expected = "#1 [web 1/1] RUN a\n\n#2 [web 1/1] RUN b\n#2 1.000 100%\n#2 2.000 no end\n";
        assert_eq!(text, format!("{expected}#2 ERROR: exit code: 2\n"));
        assert!(steps.failures().contains("RUN b:\n1.000 100%\n2.000 no end\n"));
        assert_eq!(strip_ansi_codes(&steps.rows(24, 9)[1]), " => ERROR [web 1/1] 2.0s");
        assert!(steps.rows(40, 1)[0].contains("RUN a"), "the running step stays in sight");
        assert_eq!(
            steps.handle_event("web", vertex("a", at(4), "")),
            "\n#1 [web 1/1] RUN a\n#1 DONE 3.0s\n"
        );
    }
}
