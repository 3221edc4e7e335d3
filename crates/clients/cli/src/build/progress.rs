//! Displays build progress on standard error. The output of a failed step is shown in every mode,
//! even the quiet one.

use std::convert::Infallible;
use std::io::Write;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use buildkit::ProgressEvent;
use console::{Term, truncate_str};
use parking_lot::{Mutex, MutexGuard};

use super::steps::Steps;
use crate::output::board::Progress;

/// Prints its summary when it is dropped.
pub(crate) struct BuildDisplay {
    mode: Progress,
    begun: Instant,
    error: OnceLock<String>,
    /// With the number of rows that are on the terminal.
    state: Mutex<(Steps, usize)>,
}

impl BuildDisplay {
    pub(crate) fn new(mode: Progress) -> Self {
        let mode = match mode {
            Progress::Auto if Term::stderr().is_term() => Progress::Tty,
            Progress::Auto => Progress::Plain,
            mode => mode,
        };
        Self { mode, begun: Instant::now(), error: OnceLock::new(), state: Mutex::default() }
    }

    pub(super) fn handle_event(&self, label: &str, event: ProgressEvent) {
        let text = self.state().0.handle_event(label, event);
        if self.mode == Progress::Plain {
            write(&text);
        }
    }

    /// The first error closes the summary.
    pub(super) fn end_with(&self, error: String) {
        self.error.get_or_init(|| error);
    }

    pub(super) async fn keep_drawing(&self) -> Infallible {
        loop {
            tokio::time::sleep(DRAW_PERIOD).await;
            self.draw(usize::from(Term::stderr().size().0).saturating_sub(2));
        }
    }

    fn state(&self) -> MutexGuard<'_, (Steps, usize)> {
        self.state.lock()
    }

    fn draw(&self, height: usize) {
        let (steps, drawn) = &mut *self.state();
        let (done, all) = steps.counts();
        if self.mode != Progress::Tty || all == 0 {
            return;
        }
        let width = usize::from(Term::stderr().size().1).saturating_sub(1);
        let head =
            format!("[+] Building {:.1}s ({done}/{all})", self.begun.elapsed().as_secs_f64());
        let mut rows = steps.rows(width, height);
        rows.insert(0, truncate_str(&head, width, "").into_owned());
        // Rows are written over, since clearing them first would flicker.
        let up = "\x1b[A".repeat(std::mem::replace(drawn, rows.len()));
        write(&format!("{up}\r{}\x1b[K\n\x1b[J", rows.join("\x1b[K\n")));
    }
}

impl Drop for BuildDisplay {
    fn drop(&mut self) {
        self.draw(usize::MAX);
        if self.mode != Progress::Quiet {
            write(&self.state().0.warnings());
        }
        write(&self.state().0.failures());
        write(self.error.get().map_or("", String::as_str));
    }
}

fn write(text: &str) {
    // Progress is not worth an error.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

const DRAW_PERIOD: Duration = Duration::from_millis(100);
