//! Asks a principal for the things that the user may not read at the API server.

use serde::de::DeserializeOwned;
use tiphys_kube::client;

use super::client::ApiClient;
use super::site::Site;
use crate::failure::{Failure, OrFail as _, Remedy as _};

/// The remedy if neither the API server nor a principal lets the user read something.
const ROLES: &str = "grant the missing permission, or the roles in docs/examples/operators/roles.yaml";

impl Site {
    /// Returns the result of a `read` from the API server. Only if that is a 403, a principal is asked at `path` instead: its
    /// role allows more, and it checks the user's permission to see the fleet. `what` begins the error message.
    pub(crate) async fn or_ask<T: DeserializeOwned>(
        &self,
        read: Result<T, kube::Error>,
        what: &str,
        path: &str,
    ) -> Result<T, Failure> {
        if !read.as_ref().is_err_and(client::is_forbidden) {
            return read.or_fail(what);
        }
        let asked = async { ApiClient::of_principals(self).await?.get(path).await };
        match asked.await {
            Ok(answer) => Ok(answer),
            Err(error) if error.is_answer() => Err(error.failure),
            Err(error) => read.or_fail(what).map_err(|own| own.and(&error.failure)).remedy(ROLES),
        }
    }
}
