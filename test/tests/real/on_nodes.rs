//! Tests that need a node with the images of `hack/images.sh`.

mod pods;
mod runs;
