//! Moves input from the runner's FIFO to the command, only as fast as the command reads it.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};

use rustix::event::{PollFd, PollFlags};

use crate::child::read;

pub(crate) struct Input {
    fifo: File,
    /// The terminal, or the pipe. Without it, input is dropped.
    target: Option<File>,
    /// Bytes that the target has not taken yet.
    pending: Vec<u8>,
    is_ending: bool,
}

impl Input {
    pub(crate) fn new(fifo: File, target: File) -> Self {
        Self { fifo, target: Some(target), pending: Vec::new(), is_ending: false }
    }

    /// Closes the target when it has all that is in the FIFO.
    pub(crate) fn end(&mut self) {
        self.is_ending = true;
    }

    pub(crate) fn close(&mut self) {
        self.target = None;
    }

    pub(crate) fn awaited(&self) -> PollFd<'_> {
        match &self.target {
            Some(target) if self.is_ending || !self.pending.is_empty() => PollFd::new(target, PollFlags::OUT),
            Some(_) | None => PollFd::new(&self.fifo, PollFlags::IN),
        }
    }

    pub(crate) fn pump(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        if self.pending.is_empty() {
            match read(&self.fifo, buffer)? {
                Some(length) => self.pending.extend_from_slice(&buffer[..length]),
                None if self.is_ending => self.close(),
                None => {}
            }
        }
        match self.target.as_mut().filter(|_| !self.pending.is_empty()).map(|it| it.write(&self.pending)) {
            Some(Ok(length)) => drop(self.pending.drain(..length)),
            Some(Err(error)) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            // The last process has closed it, or nothing takes input any more.
            Some(Err(_)) | None => self.pending.clear(),
        }
        Ok(())
    }
}
