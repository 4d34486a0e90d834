//! A log writer that cannot hang the node.
//!
//! Standard error may be a file on the disk that has just stalled, or a pipe that is not being
//! read. Writing to it directly would block one runtime thread after another, and with them the
//! readiness probe and the status. A dedicated thread therefore does the writing.
//!
//! Normally the caller waits until its line is written, so a crash loses no lines. After one
//! timeout, callers only queue their lines until the thread has caught up.

use std::{collections::VecDeque, io, sync::Arc, time::Duration};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Maximum time that a thread waits for its log line to be written. It must be short, because other
/// nodes suspect that a node has failed if it sends nothing for 1.5 s.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of log lines that are queued while standard error is blocked, about 1 MB in
/// total. Further lines are dropped.
const MAX_QUEUED_LINES: usize = 4096;

#[derive(Default)]
struct State {
    queue: VecDeque<Vec<u8>>,
    queued: u64,
    written: u64,
    dropped: u64,
    is_blocked: bool,
}

/// A queue of log lines. Any thread can add lines, and one dedicated thread writes them to the
/// output.
#[derive(Default)]
pub(super) struct LogWriter {
    state: Mutex<State>,
    line_queued: Condvar,
    line_written: Condvar,
}

impl LogWriter {
    /// Starts the thread that writes queued log lines to `output`. The thread runs until the
    /// process exits.
    pub(super) fn spawn(output: impl io::Write + Send + 'static) -> Arc<Self> {
        let writer = Arc::new(Self::default());
        let shared = Arc::clone(&writer);
        let thread = std::thread::Builder::new().name("stderr-writer".into());
        thread.spawn(move || shared.run(output)).expect("a starting process can create a thread");
        writer
    }

    fn run(&self, mut output: impl io::Write) {
        let mut state = self.state.lock();
        loop {
            if let Some(line) = state.queue.pop_front() {
                // There is nowhere to report a failure to write the log.
                let _ = MutexGuard::unlocked(&mut state, || output.write_all(&line));
                state.written += 1;
                self.line_written.notify_all();
            } else if state.dropped > 0 {
                // The warning below goes through this same queue. Set `is_blocked` so that logging
                // it returns immediately. Otherwise this thread would wait for a line that only it
                // can write.
                state.is_blocked = true;
                let lines = std::mem::take(&mut state.dropped);
                MutexGuard::unlocked(&mut state, || {
                    tracing::warn!(lines, "log lines were dropped while the output was blocked");
                });
            } else {
                state.is_blocked = false;
                self.line_queued.wait(&mut state);
            }
        }
    }
}

impl io::Write for &LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        if state.queue.len() >= MAX_QUEUED_LINES {
            state.dropped += 1;
            return Ok(line.len());
        }
        state.queue.push_back(line.to_vec());
        state.queued += 1;
        self.line_queued.notify_one();
        let number = state.queued;
        let is_pending = |state: &mut State| state.written < number && !state.is_blocked;
        if self.line_written.wait_while_for(&mut state, is_pending, WRITE_TIMEOUT).timed_out() {
            state.is_blocked = state.written < state.queued;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};

    use super::*;

    #[test]
    fn blocked_output_keeps_oldest_lines_without_blocking_callers() {
        let (reader, pipe) = io::pipe().unwrap();
        let writer = LogWriter::spawn(pipe);
        // Write far more log data than the pipe can hold, while nothing reads the pipe. The writes
        // must not block, and some lines must be dropped.
        for number in 0..2 * MAX_QUEUED_LINES {
            (&*writer).write_all(format!("{number:01000}\n").as_bytes()).unwrap();
        }
        assert!(writer.state.lock().dropped > 0);
        let lines = BufReader::new(reader).lines().take(MAX_QUEUED_LINES);
        assert!(lines.map(|line| line.unwrap().parse::<usize>().unwrap()).eq(0..MAX_QUEUED_LINES));
    }
}
