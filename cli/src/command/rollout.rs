//! `rollout`: shows and steers gated rollouts.

mod show;

use std::time::Duration;

use clap::{ArgAction, Args, Subcommand, ValueEnum};
use http::StatusCode;
use tiphys_core::model::agent::is_dns_label;
use tiphys_core::process::{clock, options};
use tiphys_rollouts::report::{Change, Report, Stage};
use tiphys_sync::protocol::rollout_mark::is_rollout_name;
use tokio::time::{Instant, sleep};

use crate::failure::Failure;
use crate::operator::api::{Api, Route};
use crate::operator::{Consent, Principals, Targets, with_query};
use crate::output::{self, Format, Output, counted};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Reasons for not being ready that do not pass by themselves.
const LASTING: [&str; 4] = ["InvalidSpec", "Deleted", "Released", "ScoutError"];
const LOGIN: &str = "use a kubeconfig with a token that has the permission, as `kubectl create token NAME` makes one; a principal \
                     outside pods needs --web-port for that. With --metrics-login remote, a principal needs no token";
const REJECTED: u8 = 3;
const TIMED_OUT: u8 = 4;

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List all rollouts with their states
    List(Output),
    /// Show a rollout's change, its waves and the votes of their clusters
    Status {
        #[command(flatten)]
        rollout: Named,
        #[command(flatten)]
        output: Output,
    },
    /// Look for new commits, and wait until they are accepted (exit code 0), rejected (3), or the timeout passes (4)
    Wait {
        #[command(flatten)]
        rollout: Named,
        /// Timeout
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = options::duration)]
        timeout: Duration,
    },
    /// Vote as an approver of the open wave; without --as, pass or reject the wave whatever its votes
    Vote(Vote),
    /// Retry a rejected change, or pin the clusters again after a release
    Propose(Named),
    /// Reject the change, and return all clusters to the last accepted one
    Rollback(Named),
    /// Unpin: all clusters get their Applications' own specs and branches at once
    Release {
        #[command(flatten)]
        rollout: Named,
        /// Release only the Applications that the rollout does not select any more
        #[arg(long, action = ArgAction::Set, default_value = "false")]
        unselected: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, Args)]
pub(super) struct Named {
    /// Name of the ProgressiveRollout
    #[arg(value_parser = name)]
    name: String,
}

#[derive(Debug, Args)]
pub(super) struct Vote {
    #[command(flatten)]
    rollout: Named,
    /// yes or no
    vote: Ballot,
    /// The approver, as the wave lists it
    #[arg(long = "as", value_name = "APPROVER", value_parser = approver)]
    approver: Option<String>,
    /// Vote only if this wave is open, so that a repeated command does not pass the next one
    #[arg(long, value_name = "NAME")]
    wave: Option<String>,
    /// Vote only if the open wave's proposal has this ID, which `status -o json` shows
    #[arg(long, value_name = "ID")]
    proposal: Option<String>,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Ballot {
    Yes,
    No,
}

fn name(text: &str) -> Result<String, &'static str> {
    is_rollout_name(text).then(|| text.to_owned()).ok_or("`tiphys rollout list` shows the names")
}

fn approver(text: &str) -> Result<String, &'static str> {
    is_dns_label(text).then(|| text.to_owned()).ok_or("an approver has only a-z, 0-9 and -")
}

struct Client<'a> {
    targets: &'a Targets,
    principals: Principals,
    path: String,
}

impl Client<'_> {
    async fn status(&self) -> Result<Report, Failure> {
        self.principals.get(&self.path).await
    }

    async fn post(&self, command: &str, query: &[(&str, &str)]) -> Result<Report, Failure> {
        // The principal prefers the user of the token, if it gets one.
        let user = std::env::var("USER").unwrap_or_default();
        let query = query.iter().copied().chain([("updated_by", user.as_str())]);
        let path = with_query(&format!("{}/{command}", self.path), query);
        match self.principals.post_or_refusal(&path, None::<&()>).await {
            // A principal outside pods gets tokens only at its web port.
            Err(error) if error.is(StatusCode::UNAUTHORIZED) => {
                let answer = Api::new(&Route::default(), self.targets).await?.post_once(&path).await;
                // The remedies of the web port name options that this command lacks.
                answer.map_err(|web| match web.is_answer() {
                    true => web.into(),
                    false => Failure::new(format!("the command needs a token: {}", web.failure.what()))
                        .remedy(LOGIN),
                })
            }
            answer => Ok(answer?),
        }
    }
}

async fn find(targets: &Targets) -> Result<Principals, Failure> {
    Ok(Principals::find(&targets.control_plane().await?).await?.with_long_timeout())
}

pub(super) async fn run(verb: Verb, targets: &Targets) -> Result<(), Failure> {
    let principals = find(targets).await?;
    let client = |Named { name }: &Named, principals| Client {
        targets,
        principals,
        path: format!("/api/rollouts/{name}"),
    };
    let after = match verb {
        Verb::List(Output { output }) => {
            return show::list(&principals.get::<Vec<_>>("/api/rollouts").await?, output);
        }
        Verb::Status { rollout, output: Output { output } } => {
            return show::status(&client(&rollout, principals).status().await?, output);
        }
        Verb::Wait { rollout, timeout } => return wait(client(&rollout, principals), timeout).await,
        Verb::Vote(given) => vote(&client(&given.rollout, principals), given).await?,
        Verb::Propose(rollout) => {
            client(&rollout, principals).post("propose", &[]).await?;
            return output::finish(&format!("proposed; `tiphys rollout wait {}` follows it", rollout.name));
        }
        Verb::Rollback(rollout) => client(&rollout, principals).post("rollback", &[]).await?,
        Verb::Release { rollout, unselected, consent } => {
            return release(&client(&rollout, principals), unselected, consent).await;
        }
    };
    show::status(&after, Format::Table)
}

async fn vote(client: &Client<'_>, given: Vote) -> Result<Report, Failure> {
    let Vote { vote, approver, wave, mut proposal, consent, .. } = given;
    if vote == Ballot::Yes && approver.is_none() && wave.is_none() && proposal.is_none() {
        // Without an open wave, the principal says so.
        if let Some(Change { number, wave: Some(wave), proposal: id @ Some(_), .. }) =
            client.status().await?.change
        {
            consent
                .obtain(&format!("this passes change {number} through wave {wave}, whatever its votes"))
                .await?;
            proposal = id;
        }
    }
    let command = approver.map_or_else(|| "vote".to_owned(), |approver| format!("vote/{approver}"));
    let vote = Some(if vote == Ballot::Yes { "yes" } else { "no" });
    let query = [("vote", vote), ("wave", wave.as_deref()), ("proposal", proposal.as_deref())];
    client.post(&command, &Vec::from_iter(query.into_iter().filter_map(|(name, it)| Some((name, it?))))).await
}

async fn release(client: &Client<'_>, only_unselected: bool, consent: Consent) -> Result<(), Failure> {
    let held = |report: &Report| if only_unselected { report.unselected } else { report.applications };
    let before = client.status().await?;
    let applications = counted(held(&before), "Application");
    if held(&before) > 0 {
        let risk = match before.state {
            Stage::Progressing | Stage::Rejected | Stage::RolledBack => {
                ", with the change that is not accepted"
            }
            Stage::Pending | Stage::Idle | Stage::Accepted | Stage::Released => "",
        };
        consent
            .obtain(&format!(
                "this gives {applications} their own specs at once{risk}, unless another rollout selects them"
            ))
            .await?;
    }
    let mut report = client.post("release", &[("unselected", &only_unselected.to_string())]).await?;
    while held(&report) > 0 {
        if let Some(problem) = report.problem.take_if(|problem| problem.reason == "WriteFailed") {
            return Err(Failure::new(problem.message).remedy("the principal keeps trying"));
        }
        output::say(&format!("{} left", held(&report)));
        sleep(POLL_INTERVAL).await;
        let all: Vec<Report> = client.principals.get("/api/rollouts").await?;
        let Some(same) = all.into_iter().find(|it| it.name == before.name) else { break };
        report = same;
    }
    output::finish(&format!("released {applications}"))
}

/// A change that is in progress at the start may lack the newest commit, so the scout has to look once more after it.
async fn wait(mut client: Client<'_>, timeout: Duration) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    let mut report = client.post("refresh", &[]).await?;
    let number = |report: &Report| report.change.as_ref().map_or(0, |change| change.number);
    let (first, mut said) = (number(&report), String::new());
    loop {
        let has_ended = report.problem.is_none() && (number(&report) > first || report.waiting_for.is_none());
        let line = show::progress(&report);
        match report.state {
            _ if report.problem.as_ref().is_some_and(|it| LASTING.contains(&&*it.reason)) => {
                return Err(Failure::new(line));
            }
            Stage::Idle | Stage::Accepted if has_ended => return output::finish(&show::outcome(&report)),
            Stage::Rejected | Stage::RolledBack if has_ended => {
                return Err(Failure::new(show::outcome(&report)).with_code(REJECTED));
            }
            Stage::Pending
            | Stage::Idle
            | Stage::Progressing
            | Stage::Accepted
            | Stage::Rejected
            | Stage::RolledBack
            | Stage::Released => {}
        }
        if Instant::now() >= deadline {
            output::say(&show::text(&report, clock::now()));
            return Err(Failure::new("the time is over, and nothing is decided").with_code(TIMED_OUT));
        }
        if std::mem::replace(&mut said, line.clone()) != line {
            output::say(&line);
        }
        sleep(POLL_INTERVAL).await;
        // A principal may restart during a rollout.
        match client.principals.get_or_refusal(&client.path).await {
            Ok(newer) => report = newer,
            Err(error) if error.is_answer() || Instant::now() >= deadline => return Err(error.into()),
            Err(error) => {
                tracing::debug!(error = error.failure.what(), "asking again");
                client.principals = find(client.targets).await.unwrap_or(client.principals);
            }
        }
    }
}
