//! A single progress line. On a terminal it is overwritten and finally cleared; otherwise each
//! change is a new line.

use std::io::{self, IsTerminal};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// What the status line does without a terminal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WithoutTerminal {
    Lines,
    Nothing,
}

/// The line, on the standard error.
pub(crate) struct StatusLine {
    bar: Option<ProgressBar>,
    elsewhere: WithoutTerminal,
    last: String,
}

impl StatusLine {
    pub(crate) fn new(elsewhere: WithoutTerminal) -> Self {
        let bar = io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner().with_style(one_line());
            bar.enable_steady_tick(TICK);
            bar
        });
        Self { bar, elsewhere, last: String::new() }
    }

    pub(crate) fn show(&mut self, text: &str) {
        if self.last == text {
            return;
        }
        text.clone_into(&mut self.last);
        match &self.bar {
            Some(bar) => bar.set_message(text.to_owned()),
            None if self.elsewhere == WithoutTerminal::Lines => eprintln!("{text}"),
            None => {}
        }
    }

    pub(crate) fn end(&mut self) {
        self.bar.iter().for_each(ProgressBar::finish_and_clear);
    }
}

/// A message that is cut at the edge of the terminal: a line that wraps cannot be written over.
pub(crate) fn one_line() -> ProgressStyle {
    ProgressStyle::with_template("{wide_msg}").unwrap_or_else(|_| ProgressStyle::default_bar())
}

const TICK: Duration = Duration::from_millis(200);
