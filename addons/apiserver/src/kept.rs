//! Servers that keep their state in a file.

use crate::store::Store;
use crate::store::disk::Disk;
use crate::{ApiServer, Error, Inner, Options};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

impl ApiServer {
    /// Opens a server on a file, and creates the file and the system namespaces if needed. Revisions continue from the
    /// file. Clients can resume a watch only if it had seen the latest change; otherwise they have to list again.
    /// CRDs in the options are installed if the file has none of the same name.
    ///
    /// A write is answered, and visible to others, once it is on disk; concurrent writes share a transaction. If the
    /// disk fails, clients get status 507 (disk full) or 500, the changes never become visible, and
    /// [`ApiServer::trouble`] returns the error. The file is closed when the last handle is dropped.
    ///
    /// # Errors
    /// [`Error::Disk`] if the file cannot be used (it is left unchanged), [`Error::Start`] if it cannot be written to,
    /// [`Error::Refused`] if a definition is rejected.
    pub async fn open(options: Options, path: PathBuf) -> Result<Self, Error> {
        // redb can panic on a damaged file. On its own task, the panic becomes an error.
        let opened = tokio::task::spawn_blocking(move || Disk::open(&path)).await;
        let (disk, loaded) = opened.map_err(|why| Error::Start(Box::new(why)))??;
        Self::open_on(options, disk, loaded).await
    }

    pub(crate) async fn open_on(
        options: Options,
        disk: Disk,
        loaded: crate::store::disk::Loaded,
    ) -> Result<Self, Error> {
        let home: Arc<OnceLock<Weak<Inner>>> = Arc::default();
        let lost = home.clone();
        // The dropped changes may include definitions, whose resources must no longer be served.
        let on_loss = move || {
            if let Some(server) = lost.get().and_then(Weak::upgrade) {
                server.refresh_registry();
            }
        };
        let store = Store::kept(options.window(), disk, loaded, on_loss)
            .map_err(|why| Error::Start(Box::new(why)))?;
        let ticket = store.ticket();
        let crds = options.crds.clone();
        let server = Self::over(store, options);
        _ = home.set(Arc::downgrade(&server.inner));
        server.inner.refresh_registry();
        crds.add(&server)?;
        let settled = server.inner.store.settled(ticket).await;
        settled.map_err(|trouble| Error::Start(trouble.message.to_string().into()))?;
        Ok(server)
    }

    /// Waits until [`ApiServer::trouble`] differs from `known`. Never returns for servers in memory.
    pub async fn trouble_after(&self, known: Option<&str>) -> Option<String> {
        let Some(mut decisions) = self.inner.store.decisions() else { return std::future::pending().await };
        loop {
            let trouble = self.trouble();
            if trouble.as_deref() != known {
                return trouble;
            }
            // Cannot fail: `self` holds the sender.
            _ = decisions.changed().await;
        }
    }

    /// The disk error that currently prevents changes. Always `None` for servers in memory.
    pub fn trouble(&self) -> Option<String> {
        self.inner.store.trouble().map(|trouble| trouble.message.to_string())
    }
}
