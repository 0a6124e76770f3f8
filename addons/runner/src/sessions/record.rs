//! The record of a session: a file in the runner's directory, and a label of its instance.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tiphys_runs::Name;
use tiphys_runs::runner::{Session, SessionState};

use crate::providers::spec::Spec;
use crate::providers::{Instance, Provider};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) session: Session,
    /// Random. A later session of the same name has another.
    pub(crate) id: Name,
    /// Name of the pod, container or virtual machine.
    pub(crate) instance: String,
    pub(crate) provider: Provider,
    /// As it was at the creation, but for services that were updated.
    pub(crate) spec: Spec,
    pub(crate) account: Option<(u32, u32)>,
    /// Decides who may stop and destroy the session when its file cannot be read.
    pub(crate) allow: Vec<String>,
    /// The provider has made the instance.
    pub(crate) exists: bool,
    pub(crate) stopped_services: BTreeSet<Name>,
    /// The end of its `maxTtl` at the creation. Without it, a pod has a deadline at `expires`.
    #[serde(default)]
    pub(crate) latest: Option<jiff::Timestamp>,
}

impl Record {
    pub(crate) fn instance(&self, sessions: &Path) -> Instance {
        Instance {
            provider: self.provider,
            name: self.instance.clone(),
            // Short, because it has a Unix socket.
            directory: sessions.join(self.id.as_str()),
            account: self.account,
        }
    }

    /// Replaces the file, or removes that of a session that is gone.
    pub(super) fn save(&self, sessions: &Path) -> io::Result<()> {
        let path = sessions.join(format!("{}.json", self.id));
        if self.session.state == SessionState::Gone {
            return fs::remove_file(path);
        }
        let new = path.with_extension("new");
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_data()?;
        fs::rename(new, path)
    }

    /// Reads all records, the oldest first. One that is damaged stops no other.
    pub(super) fn load(sessions: &Path) -> io::Result<Vec<Self>> {
        let mut records: Vec<Self> = Vec::new();
        for entry in fs::read_dir(sessions)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
                    Ok(record) => records.push(record),
                    Err(error) => {
                        tracing::warn!(path = %path.display(), %error, "cannot read the record of a session")
                    }
                }
            }
        }
        records.sort_by_key(|record| record.session.created);
        Ok(records)
    }
}
