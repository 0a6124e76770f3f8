//! Lets the requests from Kafka reach the rollouts. Neither feature knows the other.

use tiphys_rules::rollouts::command::{Command, Refusal};

use crate::addons::kafka::{States, Steering, SteeringOutcome};
use crate::delivery::rollouts::{Error, Rollouts};

#[tonic::async_trait]
impl Steering for Rollouts {
    async fn states(&self) -> States {
        self.read_states().await
    }

    /// Gives a command from Kafka to a rollout. The outcome is `Refused` if the rollout is missing or rejects the command for
    /// good, and `Failed` if a later attempt may work.
    async fn steer(&self, rollout: &str, command: &Command, user: &str) -> SteeringOutcome {
        match self.command(rollout, command, user).await {
            Ok(_) => SteeringOutcome::Taken,
            // A rollout with a mistake in it may be corrected, and take the command then.
            Err(error @ Error::Refused { refusal: Refusal::NotReady, .. }) => {
                SteeringOutcome::Failed(error.to_string())
            }
            Err(Error::Refused { .. } | Error::Missing(_)) => SteeringOutcome::Refused,
            Err(error @ (Error::NoCrds | Error::Unread | Error::Kube(_) | Error::Refresh(_))) => {
                SteeringOutcome::Failed(error.to_string())
            }
        }
    }
}
