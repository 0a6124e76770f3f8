//! The Git repository of a journey. All places read the same one, so they show the same revisions.

use std::path::{Path, PathBuf};

use serde_json::Value;
use tokio::process::Command;

use super::place::output_of;

/// Repositories are folders of the user who runs the tests.
const CONFIG: &str = "[user]\n name = a\n email = a@example.com\n[safe]\n directory = *\n[protocol \"file\"]\n allow = always\n";

/// File with git's settings for the journeys and for Argo CD.
pub(crate) fn config(root: &Path) -> PathBuf {
    root.join("gitconfig")
}

pub(crate) fn configure(root: &Path) -> std::io::Result<()> {
    std::fs::write(config(root), CONFIG)
}

pub(crate) struct Git {
    folder: PathBuf,
    config: PathBuf,
}

impl Git {
    pub(crate) async fn create(root: &Path, name: &str) -> anyhow::Result<Self> {
        // A journey may be walked in both stages.
        let git =
            Self { folder: tempfile::TempDir::with_prefix_in(name, root)?.keep(), config: config(root) };
        git.run(&["init", "--quiet", "--initial-branch=main"]).await?;
        Ok(git)
    }

    pub(crate) fn url(&self) -> String {
        format!("file://{}", self.folder.display())
    }

    /// Replaces the manifests in the folder `x`, one file each, and returns the commit. A text is written as it is.
    pub(crate) async fn commit(&self, manifests: &[Value]) -> anyhow::Result<String> {
        self.commit_to("x", manifests).await
    }

    /// The same in another folder.
    pub(crate) async fn commit_to(&self, folder: &str, manifests: &[Value]) -> anyhow::Result<String> {
        let place = self.folder.join(folder);
        if place.exists() {
            std::fs::remove_dir_all(&place)?;
        }
        std::fs::create_dir_all(&place)?;
        for (number, manifest) in manifests.iter().enumerate() {
            let text = manifest.as_str().map_or_else(|| manifest.to_string(), str::to_owned);
            std::fs::write(place.join(format!("{number}.yaml")), text)?;
        }
        self.run(&["add", "--all"]).await?;
        self.run(&["commit", "--quiet", "--allow-empty", "--message=change"]).await?;
        self.run(&["rev-parse", "HEAD"]).await
    }

    /// Number of commits on a branch.
    pub(crate) async fn count(&self, branch: &str) -> anyhow::Result<String> {
        self.run(&["rev-list", "--count", branch]).await
    }

    async fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut git = Command::new("git");
        git.args(arguments).current_dir(&self.folder).env("GIT_CONFIG_GLOBAL", &self.config);
        Ok(output_of(&mut git).await?.trim().to_owned())
    }
}
