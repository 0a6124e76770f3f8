//! Readiness of the process, made up of named parts. A part is one thing that must be ready, such as a first list from the
//! API server or a connection.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

/// Tracks whether the process is ready. Tasks add named checks, called parts, and the process is ready when all of these
/// are. Clones share the parts.
#[derive(Clone, Debug, Default)]
pub struct Readiness {
    /// The parts in the order in which they were added. None is ever removed, so its position identifies a part.
    parts: Arc<Mutex<Vec<Part>>>,
    /// Further sets of parts that must be ready, too. See [`Self::and`].
    also: Vec<Self>,
}

/// The state of one named check of the process's readiness.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub name: String,
    /// Why the part is not ready, or `None` if it is ready.
    pub not_ready_reason: Option<String>,
}

/// A named check that keeps the process from being ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reason {
    pub name: String,
    /// Why the part is not ready.
    pub detail: String,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.detail)
    }
}

impl Readiness {
    /// Creates a readiness without parts, which is ready until one is added.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a part that becomes ready once, by [`Guard::ready`]. If the guard is dropped earlier, for example because
    /// its task failed, the process stays unready.
    pub fn guard(&self, name: impl Into<String>) -> Guard {
        Guard { condition: self.condition(name, "starting"), done: false }
    }

    /// Adds a part whose readiness can change. `detail` says why it is not ready at first.
    pub fn condition(&self, name: impl Into<String>, detail: impl Into<String>) -> Condition {
        let mut parts = self.parts.lock();
        parts.push(Part { name: name.into(), not_ready_reason: Some(detail.into()) });
        Condition { readiness: self.clone(), position: parts.len() - 1 }
    }

    /// Returns a readiness that has the parts of both, and so is only ready if both are. Parts that are added to either of
    /// them later count, too.
    #[must_use]
    pub fn and(mut self, other: &Self) -> Self {
        self.also.push(other.clone());
        self
    }

    /// Returns the current state of all parts, in the order in which they were added.
    pub fn parts(&self) -> Vec<Part> {
        let mut parts = self.parts.lock().clone();
        parts.extend(self.also.iter().flat_map(Self::parts));
        parts
    }

    /// Returns the parts that are not ready, in the order in which they were added.
    pub fn reasons(&self) -> Vec<Reason> {
        let reason = |part: Part| Some(Reason { name: part.name, detail: part.not_ready_reason? });
        self.parts().into_iter().filter_map(reason).collect()
    }
}

/// A named check of the process's readiness that keeps it unready until [`Guard::ready`] is called. Dropping the guard before
/// that leaves the process unready for good.
#[derive(Debug)]
pub struct Guard {
    condition: Condition,
    done: bool,
}

impl Guard {
    /// Sets the reason that is shown until the part is ready.
    pub fn waiting_for(&self, detail: impl Into<String>) {
        self.condition.not_ready(detail);
    }

    pub fn ready(mut self) {
        self.done = true;
        self.condition.ready();
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if !self.done {
            self.condition.not_ready("stopped before it was ready");
        }
    }
}

/// The handle with which a task sets one named check of a `Readiness` to ready or not ready, any number of times.
#[derive(Debug)]
pub struct Condition {
    readiness: Readiness,
    position: usize,
}

impl Condition {
    pub fn ready(&self) {
        self.set(None);
    }

    pub fn not_ready(&self, detail: impl Into<String>) {
        self.set(Some(detail.into()));
    }

    pub fn is_ready(&self) -> bool {
        self.readiness.parts.lock()[self.position].not_ready_reason.is_none()
    }

    fn set(&self, reason: Option<String>) {
        self.readiness.parts.lock()[self.position].not_ready_reason = reason;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_parts_are_named_until_ready() {
        let readiness = Readiness::new();
        assert!(readiness.reasons().is_empty());
        let informer = readiness.guard("informer applications");
        let upstream = readiness.condition("principal", "not connected");
        informer.waiting_for("first list");
        let texts: Vec<String> = readiness.reasons().iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["informer applications: first list", "principal: not connected"]);
        upstream.ready();
        informer.ready();
        assert!(readiness.reasons().is_empty());
        upstream.not_ready("connection lost");
        assert!(!readiness.reasons().is_empty());
    }

    #[test]
    fn dropped_guard_is_not_ready() {
        let readiness = Readiness::new();
        drop(readiness.guard("server"));
        assert_eq!(readiness.reasons()[0].to_string(), "server: stopped before it was ready");
    }
}
