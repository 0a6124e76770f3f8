//! Reads the output of a run, also while it grows.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::StatusCode;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use tiphys_keeper::{CAST, STDERR, STDOUT};
use tiphys_runs::runner::Caller;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::journal::blocking;
use crate::reply::{ApiError, Query};
use crate::run::Run;

/// Bytes that are read at a time. A WebSocket takes them as one message.
const PIECE: u64 = 256 << 10;

/// Reads one stream of a run for one user. The audit log has its beginning and its end.
pub(crate) struct Reader {
    run: Run,
    user: String,
    stream: String,
    /// `None` if the run has written no such file.
    file: Option<Arc<File>>,
    from: u64,
    position: u64,
    /// `None`: until the run ends.
    end: Option<u64>,
}

impl Reader {
    /// Begins at `from` or `tail` of the query.
    pub(crate) fn open(
        run: Run,
        caller: &Caller,
        stream: &str,
        query: &Query,
        follows: bool,
    ) -> Result<Self, ApiError> {
        let entry = run.entry();
        let (id, command, user) = (&entry.id, &entry.order.command, caller.user.clone());
        if !run.may_be_read_by(caller) {
            tracing::info!(target: "audit", stage = "read-refused", %id, user, %command, stream);
            return Err(ApiError(
                StatusCode::FORBIDDEN,
                format!("the file of {command} does not allow {user}"),
            ));
        }
        let file = match File::open(run.directory.join(stream)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && entry.outcome.started.is_none() => None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let message =
                    format!("the runner has deleted the output of {id}, for its age or to make room");
                return Err(ApiError(StatusCode::GONE, message));
            }
            opened => Some(Arc::new(opened?)),
        };
        let length = length(file.as_deref())?;
        let tail = length.saturating_sub(query.get("tail")?.unwrap_or(u64::MAX));
        let from = query.get("from")?.unwrap_or(0).max(tail);
        if from > length {
            return Err(ApiError(
                StatusCode::RANGE_NOT_SATISFIABLE,
                format!("{stream} has only {length} bytes"),
            ));
        }
        tracing::info!(target: "audit", stage = "read", %id, user, %command, stream, from);
        let end = (!follows || entry.outcome.state.is_final()).then_some(length);
        Ok(Self { run, user, stream: stream.to_owned(), file, from, position: from, end })
    }

    /// `None` at the end. Fails if the runner stops, so that a cut is not taken for the end. Cancel safe.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            // Read before the length: output that is written afterwards marks it as changed again.
            let has_ended = self.run.outcome.borrow_and_update().state.is_final();
            let end = self.end.map_or_else(|| length(self.file.as_deref()), Ok)?;
            let (position, size) = (self.position, end.saturating_sub(self.position).min(PIECE));
            if let Some(file) = self.file.clone().filter(|_| size > 0) {
                // Allocated in the thread that frees it: otherwise the allocator holds on to many pieces.
                let mut piece = vec![0; size as usize];
                let read = blocking(move || file.read_exact_at(&mut piece, position).map(|()| piece));
                let piece = read.await??;
                self.position += size;
                return Ok(Some(piece.into()));
            }
            if has_ended || self.end.is_some() {
                return Ok(None);
            }
            self.run.outcome.changed().await.map_err(io::Error::other)?;
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let (id, bytes) = (&self.run.record.entry.id, self.position - self.from);
        tracing::info!(target: "audit", stage = "read-end", %id, user = self.user, stream = self.stream, bytes);
    }
}

fn length(file: Option<&File>) -> io::Result<u64> {
    file.map_or(Ok(0), |file| Ok(file.metadata()?.len()))
}

/// Holds `token` until the last piece is read.
pub(crate) fn download(
    run: Run,
    caller: &Caller,
    query: &Query,
    token: TaskTrackerToken,
) -> Result<Response, ApiError> {
    let stream = query.get::<String>("stream")?;
    let stream = match stream.as_deref().unwrap_or(STDOUT) {
        CAST if run.record.entry.order.terminal.is_none() => {
            return Err(ApiError(
                StatusCode::NOT_FOUND,
                "only a run with a terminal has a recording".to_owned(),
            ));
        }
        stream @ (STDOUT | STDERR | CAST) => stream,
        _ => return Err(ApiError::bad_request("stream is stdout, stderr or cast")),
    };
    let reader = Reader::open(run, caller, stream, query, query.is_on("follow"))?;
    let length = reader.end.map(|end| [(CONTENT_LENGTH, end - reader.from)]);
    let pieces = futures::stream::try_unfold((reader, token), |(mut reader, token)| async move {
        io::Result::Ok(reader.next().await?.map(|piece| (piece, (reader, token))))
    });
    Ok((length, [(CONTENT_TYPE, "application/octet-stream")], Body::from_stream(pieces)).into_response())
}
