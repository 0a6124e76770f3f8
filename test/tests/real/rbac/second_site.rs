//! Two sites with the roles of their component. The standby also has the admission policy for Secrets.

use std::collections::BTreeMap;

use kube::Client;

use super::super::managed::config;
use super::install::Installed;
use super::joining::restrict;
use super::{LIMIT, principal, real, unique};
use crate::suite::harness::fleet::{Fleet, create_namespace};
use crate::suite::harness::site::{everything_is_copied, places};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_copies_all_kinds_with_its_roles() {
    let agent = unique("copied");
    // The policy is applied to the first cluster, so that is the standby's.
    let (there, here) = (config("cluster-0").await, config("cluster-1").await);
    let fleet = Fleet::prepare(real(&there), BTreeMap::new(), &[], LIMIT).await;
    let variant = principal("principal", &["principal-second-site"]);
    let mut installed = Vec::new();
    for (context, admin) in [("cluster-1", &here), ("cluster-0", &there)] {
        let client = Client::try_from(admin.clone()).unwrap();
        create_namespace(&client, &fleet.namespace).await;
        fleet.store_ca(&client).await.unwrap();
        let principal = Installed::apply(&variant, context, admin, &fleet.namespace).await;
        principal.until_allowed("update", "applicationsets", &agent).await;
        principal.until_allowed("delete", "secrets", &fleet.namespace).await;
        installed.push(principal);
    }
    restrict(&installed[1]).await;
    let (first, second) = places(&fleet, real(&installed[0].config), real(&installed[1].config));
    let (active, standby) = (Client::try_from(here).unwrap(), Client::try_from(there).unwrap());
    create_namespace(&active, &agent).await;
    let (_active, _standby) = (first.start(), second.start());
    everything_is_copied(&active, &standby, &fleet.namespace, &agent).await;
    second
        .until("the sites to be in sync", |_, status| status.in_sync.is_some() && status.error.is_none())
        .await;
}
