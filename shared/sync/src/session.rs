//! One stream of events between principal and agent: encoding, order, acknowledgements, negotiated features and spans.

pub mod codec;
pub mod features;
pub mod other_site;
pub mod pump;
pub mod spans;
pub mod topic;
pub mod urgent;
