//! The edge catalog.
