//! Moves a process's output to the log files and to attached readers, and their input to the
//! process.
//!
//! Neither an unwritable log file nor a lossy reader ever blocks the process.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use super::now_ns;
use crate::executor::resize;
use crate::logfile::{LogWriter, OutputStream};
use crate::output::read_output;
use crate::start::StdioFds;

pub(super) struct Stdio {
    sources: [Option<(File, OutputStream)>; 2],
    stdin: Option<File>,
    pending_input: VecDeque<u8>,
    /// Close stdin once the pending input has been written.
    closing: bool,
    terminal: bool,
    log: Option<LogWriter>,
    /// Latest output of the program, for clients that attach a little late.
    recent: VecDeque<(OutputStream, Vec<u8>)>,
    recent_bytes: usize,
    buffer: Vec<u8>,
}

impl Stdio {
    pub(super) fn new(fds: StdioFds, log: Option<LogWriter>) -> Self {
        let sources = [
            Some((File::from(fds.stdout), OutputStream::Stdout)),
            fds.stderr.map(|stderr| (File::from(stderr), OutputStream::Stderr)),
        ];
        Self {
            sources,
            stdin: fds.stdin.map(File::from),
            pending_input: VecDeque::new(),
            closing: false,
            terminal: fds.terminal,
            log,
            recent: VecDeque::new(),
            recent_bytes: 0,
            buffer: vec![0; READ_BYTES],
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.sources.iter().all(Option::is_none)
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.sources.iter().flatten().map(|(file, _)| file.as_fd())
    }

    /// Returns the descriptor to poll if input is waiting to be written.
    pub(super) fn waiting_input(&self) -> Option<BorrowedFd<'_>> {
        self.stdin.as_ref().filter(|_| !self.pending_input.is_empty()).map(AsFd::as_fd)
    }

    pub(super) fn takes_input(&self) -> bool {
        self.pending_input.len() < INPUT_BYTES_MAX
    }

    /// Reads the available output, and returns `false` if there is none.
    pub(super) fn read_some(&mut self, mut reported: impl FnMut(bool, &[u8])) -> bool {
        let mut read = false;
        for source in &mut self.sources {
            let Some((file, stream)) = source else { continue };
            match read_output(file, &mut self.buffer) {
                Ok(0) => *source = None,
                Ok(count) => {
                    let stream = *stream;
                    let bytes = &self.buffer[..count];
                    if let Some(log) = &mut self.log {
                        log.push(stream, bytes, now_ns());
                    }
                    reported(stream == OutputStream::Stderr, bytes);
                    self.recent_bytes += count;
                    self.recent.push_back((stream, bytes.to_vec()));
                    read = true;
                }
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(_) => *source = None,
            }
        }
        while self.recent_bytes > RECENT_BYTES_MAX {
            let Some((_, oldest)) = self.recent.pop_front() else { break };
            self.recent_bytes -= oldest.len();
        }
        read
    }

    /// Reads the output that is in the pipes now. The number of reads is limited, because a process
    /// may keep writing.
    pub(super) fn drain(&mut self, mut reported: impl FnMut(bool, &[u8])) {
        for _ in 0..DRAIN_READS_MAX {
            if !self.read_some(&mut reported) {
                return;
            }
        }
    }

    pub(super) fn recent(&self) -> impl Iterator<Item = (bool, &[u8])> {
        self.recent
            .iter()
            .map(|(stream, bytes)| (*stream == OutputStream::Stderr, bytes.as_slice()))
    }

    pub(super) fn queue_input(&mut self, bytes: &[u8]) {
        if self.stdin.is_some() {
            self.pending_input.extend(bytes);
            self.flush_input();
        }
    }

    pub(super) fn close_input(&mut self) {
        // A terminal's input can't be closed. The client sends ^D instead.
        self.closing = !self.terminal;
        self.flush_input();
    }

    /// Writes as much input as the process accepts.
    pub(super) fn flush_input(&mut self) {
        while let Some(stdin) = &mut self.stdin {
            let (first, _) = self.pending_input.as_slices();
            if first.is_empty() {
                if self.closing {
                    self.stdin = None;
                }
                return;
            }
            match stdin.write(first) {
                Ok(count) => drop(self.pending_input.drain(..count)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // The process has closed its input.
                Err(_) => {
                    self.pending_input.clear();
                    self.stdin = None;
                }
            }
        }
    }

    pub(super) fn resize(&self, rows: u16, columns: u16) {
        if let Some((file, _)) = self.sources.iter().flatten().next().filter(|_| self.terminal)
            && let Ok(terminal) = file.try_clone()
        {
            let _ = resize(&OwnedFd::from(terminal), rows, columns);
        }
    }

    /// Called after the process has exited, to log unterminated lines too.
    pub(super) fn finish(&mut self) {
        let Some(log) = &mut self.log else { return };
        log.finish(now_ns());
    }
}

/// 16 MiB: far more than two pipes hold.
const DRAIN_READS_MAX: usize = 256;

const READ_BYTES: usize = 64 * 1024;

/// As much as a pipe holds by default.
const RECENT_BYTES_MAX: usize = 64 * 1024;
const INPUT_BYTES_MAX: usize = 64 * 1024;
