//! Snapshots of a server's state, like backups of etcd, for tests of clients whose cluster is restored.

use std::fmt;
use std::sync::Arc;

use crate::store::{Snapshot, Store};
use crate::{ApiServer, Options};

/// All objects of a server at one moment, with UIDs and resource versions. Clones share them.
#[derive(Clone)]
pub struct Backup {
    snapshot: Arc<Snapshot>,
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").field("revision", &self.snapshot.revision).finish_non_exhaustive()
    }
}

impl ApiServer {
    /// Cheap: the snapshot shares the server's objects.
    pub fn backup(&self) -> Backup {
        Backup { snapshot: Arc::new(self.inner.store.newest()) }
    }

    /// A server in memory with the state of a backup. Its revisions continue from those of the backup, or from
    /// `first_revision` if that is higher, like `etcdutl snapshot restore --bump-revision`.
    pub fn restored(options: Options, backup: &Backup) -> Self {
        let store = Store::restored(options.window(), options.first_revision, &backup.snapshot);
        let server = Self::over(store, options);
        server.inner.refresh_registry();
        server
    }
}
