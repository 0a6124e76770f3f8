//! Decides whether an authenticated agent may connect, join or renew its certificate. Pure.

use tiphys_admin::agent_registry::RefusalReason;

/// What the control plane knows about a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name {
    /// The blocklist has it.
    Removed,
    /// It has a cluster Secret.
    Registered,
    SecretGone,
    /// It has never had a cluster Secret.
    Unregistered,
}

/// The credential with which a caller has proved a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Credential {
    /// Nothing is known against it.
    Ordinary,
    JoinToken,
    /// A certificate that states no purpose, and has the name of a person.
    OfOperator,
    /// A certificate from before another cluster has taken the name.
    OfPredecessor,
    /// A token of a user whom the password file no longer has.
    WithdrawnPassword,
}

pub(super) fn admit(
    name: Name,
    credential: Credential,
    requires_registration: bool,
) -> Result<(), RefusalReason> {
    match (name, credential) {
        (Name::Removed, _) => Err(RefusalReason::Removed),
        // A join creates the cluster Secret.
        (_, Credential::JoinToken) => Ok(()),
        (_, Credential::WithdrawnPassword) => Err(RefusalReason::PasswordWithdrawn),
        (Name::SecretGone, _) => Err(RefusalReason::SecretGone),
        (_, Credential::OfPredecessor) => Err(RefusalReason::ReplacedCluster),
        // If a cluster and a person have the same name, their certificates cannot be told apart.
        (Name::Registered, Credential::Ordinary | Credential::OfOperator) => Ok(()),
        (Name::Unregistered, Credential::OfOperator) => Err(RefusalReason::OperatorCertificate),
        (Name::Unregistered, Credential::Ordinary) if requires_registration => {
            Err(RefusalReason::NotRegistered)
        }
        (Name::Unregistered, Credential::Ordinary) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use RefusalReason::{
        NotRegistered, OperatorCertificate, PasswordWithdrawn, Removed, ReplacedCluster, SecretGone,
    };

    use super::*;

    #[test]
    fn each_name_and_credential_has_its_verdict() {
        let names = [Name::Removed, Name::Registered, Name::SecretGone, Name::Unregistered];
        for (requires_registration, stranger) in [(false, Ok(())), (true, Err(NotRegistered))] {
            #[rustfmt::skip]
            let table = [
                (Credential::Ordinary, [Err(Removed), Ok(()), Err(SecretGone), stranger]),
                (Credential::JoinToken, [Err(Removed), Ok(()), Ok(()), Ok(())]),
                (Credential::OfOperator, [Err(Removed), Ok(()), Err(SecretGone), Err(OperatorCertificate)]),
                (Credential::OfPredecessor, [Err(Removed), Err(ReplacedCluster), Err(SecretGone), Err(ReplacedCluster)]),
                (Credential::WithdrawnPassword, [Err(Removed), Err(PasswordWithdrawn), Err(PasswordWithdrawn), Err(PasswordWithdrawn)]),
            ];
            for (credential, expected) in table {
                assert_eq!(
                    names.map(|name| admit(name, credential, requires_registration)),
                    expected,
                    "{credential:?}"
                );
            }
        }
    }
}
