//! Bugs that users of argocd-agent have reported. Each test checks that Tiphys does not have one of them.

mod deleted;
mod lost;
mod races;
