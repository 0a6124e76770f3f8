//! A Git repository in a local directory, which all instances of Argo CD read.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::Value;
use tokio::process::Command;

use crate::argocd::git_config;
use crate::process::output_of;

/// Repositories are folders of the user who runs the tests.
const CONFIG: &str = "[user]\n name = a\n email = a@example.com\n[safe]\n directory = *\n[protocol \"file\"]\n allow = always\n";

/// Writes git's settings for the tests and for Argo CD.
pub fn configure(root: &Path) -> std::io::Result<()> {
    std::fs::write(git_config(root), CONFIG)
}

pub struct Git {
    pub folder: PathBuf,
    /// The file with git's settings.
    pub config: PathBuf,
}

impl Git {
    pub async fn create(root: &Path, name: &str) -> anyhow::Result<Self> {
        // A journey may be walked in both stages.
        let git =
            Self { folder: tempfile::TempDir::with_prefix_in(name, root)?.keep(), config: git_config(root) };
        git.run(&["init", "--quiet", "--initial-branch=main"]).await?;
        Ok(git)
    }

    /// Creates a second repository beside this one.
    pub async fn create_another(&self, name: &str) -> anyhow::Result<Self> {
        Self::create(self.folder.parent().context("the repository is in no directory")?, name).await
    }

    pub fn url(&self) -> String {
        format!("file://{}", self.folder.display())
    }

    /// Replaces the manifests in the folder `x`, one file each, and returns the commit. A text is written as it is.
    pub async fn commit(&self, manifests: &[Value]) -> anyhow::Result<String> {
        self.commit_to("x", manifests).await
    }

    /// The same in another folder.
    pub async fn commit_to(&self, folder: &str, manifests: &[Value]) -> anyhow::Result<String> {
        let files =
            manifests.iter().enumerate().map(|(number, manifest)| (format!("{number}.yaml"), manifest));
        self.commit_files(folder, files).await
    }

    /// The same with the names of the files.
    pub async fn commit_files(
        &self,
        folder: &str,
        files: impl IntoIterator<Item = (impl AsRef<Path>, &Value)>,
    ) -> anyhow::Result<String> {
        self.write_files(folder, files)?;
        self.commit_all().await
    }

    /// Replaces the files of a folder, without committing them.
    pub fn write_files<'a>(
        &self,
        folder: &str,
        files: impl IntoIterator<Item = (impl AsRef<Path>, &'a Value)>,
    ) -> anyhow::Result<()> {
        let place = self.folder.join(folder);
        if place.exists() {
            std::fs::remove_dir_all(&place)?;
        }
        std::fs::create_dir_all(&place)?;
        for (name, manifest) in files {
            let text = manifest.as_str().map_or_else(|| manifest.to_string(), str::to_owned);
            std::fs::write(place.join(name), text)?;
        }
        Ok(())
    }

    /// Commits all changes, and returns the commit.
    pub async fn commit_all(&self) -> anyhow::Result<String> {
        self.run(&["add", "--all"]).await?;
        self.run(&["commit", "--quiet", "--allow-empty", "--message=change"]).await?;
        self.run(&["rev-parse", "HEAD"]).await
    }

    /// Number of commits on a branch.
    pub async fn count(&self, branch: &str) -> anyhow::Result<String> {
        self.run(&["rev-list", "--count", branch]).await
    }

    pub async fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut git = Command::new("git");
        git.args(arguments).current_dir(&self.folder).env("GIT_CONFIG_GLOBAL", &self.config);
        Ok(output_of(&mut git).await?.trim().to_owned())
    }
}
