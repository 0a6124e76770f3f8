//! The cases of [`conformance`] against the embedded API server alone.

mod nonsense;

use proptest::prelude::*;

use crate::conformance::differential::{carry_out, runtime, steps};
use crate::conformance::lab::Lab;
use crate::conformance::{self, every_case};

macro_rules! against_the_embedded_server {
    ($($module:ident: $case:ident;)*) => {$(
        #[tokio::test]
        async fn $case() {
            let mut lab = Lab::embedded(stringify!($case)).await;
            conformance::$module::$case(&mut lab).await;
            assert!(!lab.transcript().is_empty(), "the case did nothing");
        }
    )*};
}

every_case!(against_the_embedded_server);

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_operations_keep_invariants(steps in steps()) {
        runtime().block_on(async {
            let mut lab = Lab::embedded("random").await;
            carry_out(&mut lab, &steps).await;
        });
    }
}
