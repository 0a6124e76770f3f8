//! Both sides find together again after a restore.

pub(crate) mod restore;
pub(crate) mod restored;
