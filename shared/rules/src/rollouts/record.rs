//! The content of `RolloutRecord`s: one for each agent with its [`Entries`], and one for each rollout with its [`State`].
//!
//! Principals of different releases share these records. So new fields have defaults, no enum gets new variants, and the spec
//! that a cluster gets follows from `at`, `trial` and `accepted` alone.

mod entry;
mod state;

pub use self::entry::{At, Entries, Entry, Former, Newcomer, Next};
pub use self::state::{
    Baseline, Blocker, Change, Decision, Hotfix, Mode, Phase, Proposal, State, Subject, Unchanged,
};

/// The number of accepted changes that can be undone. Each costs room in every entry.
pub const MAX_UNDONE: usize = 5;

/// Removes the oldest items, which are the first, until at most `limit` are left.
pub(crate) fn keep_last<T>(items: &mut Vec<T>, limit: usize) {
    items.drain(..items.len().saturating_sub(limit));
}
