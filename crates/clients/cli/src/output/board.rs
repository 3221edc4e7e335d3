//! Shows the progress of several items on standard error: one live line each on a terminal,
//! otherwise a line per change.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use console::style;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::error::CliError;
use crate::output::printable;

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Auto,
    Tty,
    Plain,
    Quiet,
}

pub(crate) struct ProgressBoard {
    /// `None`: no terminal.
    screen: Option<MultiProgress>,
    is_quiet: bool,
    lines: RefCell<BTreeMap<String, ProgressBar>>,
    filter: Box<dyn Fn(&str) -> String>,
}

impl ProgressBoard {
    pub(crate) fn new(progress: Progress) -> Self {
        let draws = matches!(progress, Progress::Auto | Progress::Tty);
        let screen = (draws && std::io::stderr().is_terminal()).then(MultiProgress::new);
        let is_quiet = progress == Progress::Quiet;
        Self { screen, is_quiet, lines: RefCell::default(), filter: Box::new(str::to_owned) }
    }

    /// Passes every text through `filter` before it is shown.
    pub(crate) fn filtered(mut self, filter: impl Fn(&str) -> String + 'static) -> Self {
        self.filter = Box::new(filter);
        self
    }

    /// `true` if each line is overwritten by the next state of its item.
    pub(crate) fn is_live(&self) -> bool {
        self.screen.is_some()
    }

    /// Shows a step in progress, or the reason for a wait.
    pub(crate) fn working(&self, name: &str, text: &str) {
        self.show(name, "{spinner:.yellow}", text);
    }

    pub(crate) fn done(&self, name: &str, text: &str) {
        self.show(name, &style("✔").for_stderr().green().to_string(), text);
    }

    pub(crate) fn failed(&self, name: &str, text: &str) {
        self.show(name, &style("✘").for_stderr().red().to_string(), text);
    }

    /// Shows `during` while the work goes on, and then its result.
    pub(crate) async fn step<T>(
        &self,
        name: &str,
        (during, after): (&str, &str),
        work: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        self.working(name, during);
        work.await.inspect(|_| self.done(name, after)).map_err(|error| {
            self.failed(name, "Failed");
            match error.is_located {
                true => error,
                false => CliError { message: format!("{name}: {error}"), ..error },
            }
        })
    }

    /// Leaves the current lines in place so that other progress can follow, and returns the
    /// progress mode.
    pub(crate) fn finish_lines(&self) -> Progress {
        let lines = self.lines.take();
        lines.values().for_each(ProgressBar::abandon);
        if self.screen.is_some() && !lines.is_empty() {
            // The cursor is at the end of the last line.
            let _ = writeln!(std::io::stderr());
        }
        match self.screen {
            Some(_) => Progress::Tty,
            None if self.is_quiet => Progress::Quiet,
            None => Progress::Plain,
        }
    }

    pub(crate) fn warn(&self, text: &str) {
        let text = (self.filter)(text);
        let print = || eprintln!("WARNING: {text}");
        self.screen.as_ref().map_or_else(print, |screen| screen.suspend(print));
    }

    /// Shows the `Warning` of the daemon's response about the object `name`, if it has one.
    pub(crate) fn warn_from_response(&self, name: &str, response: &serde_json::Value) {
        if let Some(text) = response["Warning"].as_str().filter(|text| !text.is_empty()) {
            self.warn(&format!("{name}: {text}"));
        }
    }

    fn show(&self, name: &str, mark: &str, text: &str) {
        let text = &(self.filter)(text);
        // Reasons quote the output of programs.
        let text = printable(text);
        let mut lines = self.lines.borrow_mut();
        let width = lines.keys().map(String::len).fold(name.len(), usize::max);
        let line = lines.entry(name.to_owned()).or_insert_with(|| self.new_line());
        if self.screen.is_none() && !self.is_quiet && line.message() != text {
            // Progress is not worth an error.
            let _ = writeln!(std::io::stderr(), "{name}: {text}");
        }
        let look = ProgressStyle::with_template(&format!(" {mark} {{prefix}}  {{wide_msg}}"));
        line.set_style(look.unwrap_or_else(|_| ProgressStyle::default_spinner()));
        line.set_message(text);
        if line.prefix().is_empty() {
            lines.iter().for_each(|(name, line)| line.set_prefix(format!("{name:width$}")));
        }
    }

    fn new_line(&self) -> ProgressBar {
        let Some(screen) = &self.screen else { return ProgressBar::hidden() };
        let line = screen.add(ProgressBar::new_spinner());
        line.enable_steady_tick(Duration::from_millis(100));
        line
    }
}

impl Drop for ProgressBoard {
    fn drop(&mut self) {
        self.finish_lines();
    }
}
