//! Lines about the child processes. They wait in a queue, because only the live view may write below its table.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tiphys_core::process::clock;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct Notices {
    lines: Mutex<VecDeque<String>>,
    added: Notify,
}

impl Notices {
    /// Queues a line, with the time of day before it.
    pub(super) fn add(&self, text: &str) {
        self.lines.lock().push_back(format!("{} {text}", clock::now().strftime("%H:%M:%S")));
        self.added.notify_one();
    }

    /// Waits for the oldest line that has not been taken yet. It is cancel safe.
    pub(super) async fn next(&self) -> String {
        loop {
            if let Some(line) = self.lines.lock().pop_front() {
                return line;
            }
            self.added.notified().await;
        }
    }
}
