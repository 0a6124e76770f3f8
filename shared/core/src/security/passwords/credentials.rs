//! Credentials that an agent sends to the principal.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use super::{Error, decode};
use crate::security::spire::{self, Spire};

/// The key of the user name in the credentials of an `Authenticate` call.
pub const CLIENT_ID: &str = "clientid";
/// The key of the password in the credentials of an `Authenticate` call.
pub const CLIENT_SECRET: &str = "clientsecret";

/// The way in which an agent authenticates to the principal, as its option `--creds` selects it: with a password from a file,
/// its client certificate, a header of a service mesh, or a JWT-SVID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// The agent sends the user name and password in the first line of this file, which is `user:password`.
    UserPass { path: PathBuf },
    /// The client certificate identifies the agent.
    Mtls,
    /// A header that the service mesh sets identifies the agent.
    Header,
    /// The agent sends a JWT-SVID that it gets from this Workload API.
    SpiffeJwt(Spire),
}

impl FromStr for Credentials {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let (method, rest) = text.split_once(':').unwrap_or((text, ""));
        match method {
            "userpass" if rest.is_empty() => Err(Error::NoFile(text.into())),
            "userpass" => Ok(Self::UserPass { path: PathBuf::from(rest) }),
            "mtls" => Ok(Self::Mtls),
            "header" => Ok(Self::Header),
            _ => Err(Error::UnknownMethod(method.chars().take(40).collect())),
        }
    }
}

impl Credentials {
    /// Returns the name that this method has in an `Authenticate` call.
    pub fn method(&self) -> &'static str {
        match self {
            Self::UserPass { .. } => "userpass",
            Self::Mtls => "mtls",
            Self::Header => "header",
            Self::SpiffeJwt(_) => spire::JWT_METHOD,
        }
    }

    /// Returns the credentials to send in an `Authenticate` call, which are empty for `Mtls` and `Header`. A password file is
    /// read, or a JWT-SVID fetched, at each call, so that a new password is used at once.
    pub async fn load(&self) -> Result<BTreeMap<String, String>, Error> {
        let path = match self {
            Self::UserPass { path } => path,
            Self::SpiffeJwt(api) => return Ok([(spire::TOKEN.to_owned(), api.fetch_token().await?)].into()),
            Self::Mtls | Self::Header => return Ok(BTreeMap::new()),
        };

        let read = tokio::fs::read(path).await;
        let content = decode(read.map_err(|source| Error::Read { path: path.clone(), source })?, path)?;
        let line = content.lines().next().unwrap_or_default().trim_end_matches('\r');
        let (user, password) = line
            .split_once(':')
            .filter(|(user, _)| !user.is_empty())
            .ok_or_else(|| Error::InvalidCredentials { path: path.clone() })?;
        if password.ends_with(char::is_whitespace) {
            tracing::warn!(file = %path.display(), "password ends with whitespace");
        }
        Ok(BTreeMap::from([
            (CLIENT_ID.to_owned(), user.to_owned()),
            (CLIENT_SECRET.to_owned(), password.to_owned()),
        ]))
    }
}
