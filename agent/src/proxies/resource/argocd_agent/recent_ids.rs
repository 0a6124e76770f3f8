//! Remembers recent request IDs, because argocd-agent repeats events that were not acknowledged.

use std::collections::VecDeque;

/// The number of IDs that are remembered. The oldest one makes room for a new one.
const KNOWN: usize = 1024;
/// The longest ID that is remembered, in bytes, which bounds the memory. A longer one always counts as new.
const LONGEST: usize = 64;

#[derive(Debug, Default)]
pub(super) struct RecentIds(VecDeque<String>);

impl RecentIds {
    /// Remembers an ID, and returns false if it was among the recent ones. An overlong ID always counts as new.
    pub(super) fn is_new(&mut self, name: &str) -> bool {
        if name.len() > LONGEST {
            return true;
        }
        if self.0.iter().any(|known| known == name) {
            return false;
        }
        if self.0.len() == KNOWN {
            self.0.pop_front();
        }
        self.0.push_back(name.to_owned());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_id_is_detected_among_recent_ones() {
        let mut recent = RecentIds::default();
        assert!(recent.is_new("a"));
        assert!(!recent.is_new("a"));
        for number in 1..KNOWN {
            assert!(recent.is_new(&number.to_string()));
        }
        assert!(!recent.is_new("a"));
        assert!(recent.is_new("one more"));
        assert!(recent.is_new("a"), "the oldest was kept");
        assert_eq!(recent.0.len(), KNOWN);
        let long = "x".repeat(LONGEST + 1);
        assert!(recent.is_new(&long) && recent.is_new(&long));
    }
}
