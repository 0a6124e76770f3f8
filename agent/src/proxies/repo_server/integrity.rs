//! Withholds the manifests that the application controller would deploy without the signature check that their AppProject
//! requires. An older principal sends such manifests, and an older agent may have stored them.

use tiphys_manifests::integrity::Demand;
use tiphys_proto::manifests::Rendered;
use tonic::Code;

use super::ManifestService;
use super::failure::Failure;
use super::wanted::Wanted;
use crate::fleet::sessions::Link;

impl<L: Link> ManifestService<L> {
    /// Fails if the application controller would take `rendered` for verified, although no signature has been checked.
    pub(super) fn check_integrity(&self, wanted: &Wanted, rendered: &Rendered) -> Result<(), Failure> {
        let application = self.application(&wanted.query.application).ok_or(Failure::UnknownApplication)?;
        let project = self.project(&wanted.query.application);
        let demand = Demand { query: &wanted.query, application: &application, project: project.as_deref() };
        demand
            .check(rendered)
            .map_err(|unverified| Failure::Failed(Code::FailedPrecondition, unverified.to_string()))
    }
}
