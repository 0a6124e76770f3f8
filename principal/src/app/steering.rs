//! Lets the requests from Kafka reach the rollouts. Neither feature knows the other.

use tiphys_rollouts::command::{Command, Refusal};

use crate::kafka::{States, Steering};
use crate::rollouts::{Error, Rollouts};

#[tonic::async_trait]
impl Steering for Rollouts {
    async fn states(&self) -> States {
        self.read_states().await
    }

    async fn steer(&self, rollout: &str, command: &Command, user: &str) -> Result<bool, String> {
        match self.command(rollout, command, user).await {
            Ok(_) => Ok(true),
            Err(error @ Error::Refused(Refusal::NotReady)) => Err(error.to_string()),
            Err(Error::Refused(_) | Error::Missing(_)) => Ok(false),
            Err(error @ (Error::NoCrds | Error::Unread | Error::Kube(_) | Error::Refresh(_))) => {
                Err(error.to_string())
            }
        }
    }
}
