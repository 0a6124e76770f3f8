//! Answers the question "who runs this command?" for every kubeconfig: by its token, or by its client certificate.

use super::Refused;
use super::certificate::Certified;
use super::token::{Identity, Token};

/// A user of the control plane's API server.
///
/// A request has both credentials if the owner of a certificate has borrowed the ServiceAccount `tiphys-operator`. The user is
/// the person then, who also has the permissions of that account.
pub(crate) struct KubernetesUser {
    pub(super) token: Option<Token>,
    pub(super) certified: Option<Certified>,
}

impl KubernetesUser {
    /// Returns `None` if the API server does not name the user of a token, as before Kubernetes 1.28.
    pub(super) async fn identity(&self) -> Result<Option<Identity>, Refused> {
        let of_token = match &self.token {
            Some(token) => token.identity().await?,
            None => None,
        };
        let Some(certified) = &self.certified else { return Ok(of_token) };
        let mut person = certified.identity.clone();
        if let Some(account) = of_token {
            // Runners still know the person by the account, see `earlier_releases::user_at_runner`.
            person.groups.push(account.name);
            person.groups.extend(account.groups);
        }
        Ok(Some(person))
    }

    /// Returns true if RBAC allows the user a verb on a non-resource URL.
    pub(crate) async fn may(&self, verb: &str, url: &str) -> Result<bool, Refused> {
        if let Some(token) = &self.token
            && token.may(verb, url).await?
        {
            return Ok(true);
        }
        match &self.certified {
            Some(certified) => certified.may(verb, url).await,
            None => Ok(false),
        }
    }
}
