//! The cases of [`conformance`] against a real kube-apiserver and the embedded one, whose transcripts must agree.

mod known;
mod kubectl;

use kube::Client;
use proptest::prelude::*;
use tokio::sync::OnceCell;

use crate::managed::config;
use crate::suite::conformance::differential::{carry_out, runtime, steps};
use crate::suite::conformance::lab::{CRDS, Lab, definitions};
use crate::suite::conformance::{self, every_case};

/// Gives a case its namespace on the first cluster of `TIPHYS_TEST_KUBECONFIG`.
async fn real_lab(case: &str) -> Lab {
    static INSTALLED: OnceCell<()> = OnceCell::const_new();

    let mut config = config("cluster-0").await;
    // The client must not hide responses by retrying.
    config.default_retry = false;
    // This fails if another test has installed the provider, which is as good.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let client = Client::try_from(config).expect("a client");
    INSTALLED.get_or_init(|| install_crds(client.clone())).await;
    Lab::begin(client, None, case).await
}

/// Installs the CRDs that the cases need, and waits until they are served.
async fn install_crds(client: Client) {
    let mut lab = Lab::begin(client, None, "crds").await;
    for definition in definitions() {
        let reply = lab.post(CRDS, &definition).await;
        assert!(matches!(reply.code, 201 | 409), "{}", reply.body);
    }
    for alias in ["gadgets", "trinkets", "scalers", "stamps", "applications", "appprojects"] {
        lab.eventually(alias, |reply| reply.code == 200).await;
    }
}

macro_rules! against_both_servers {
    ($($module:ident: $case:ident;)*) => {$(
        #[tokio::test]
        async fn $case() {
            // The real server comes first, to check the assertions of the case.
            let mut real = real_lab(stringify!($case)).await;
            conformance::$module::$case(&mut real).await;
            let mut embedded = Lab::embedded(stringify!($case)).await;
            conformance::$module::$case(&mut embedded).await;
            known::compare(stringify!($case), &embedded.transcript(), &real.transcript());
        }
    )*};
}

every_case!(against_both_servers);

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, max_shrink_iters: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_operations_have_equal_results(steps in steps()) {
        runtime().block_on(async {
            let mut embedded = Lab::embedded("random").await;
            carry_out(&mut embedded, &steps).await;
            let mut real = real_lab("random").await;
            carry_out(&mut real, &steps).await;
            known::compare("random", &embedded.transcript(), &real.transcript());
        });
    }
}
