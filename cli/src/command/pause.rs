//! `fleet`: pauses and resumes deployments on all clusters or on selected ones, and shuts agents down.
//!
//! Each pause, resume, shutdown and exemption is a command in the fleet's log, which is a series of ConfigMaps at the control
//! plane. A command's version is its number in that log.

mod follow;
mod log;
mod show;

use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tiphys_admin::pass::{self};
use tiphys_admin::pause_log::Position;
use tiphys_core::process::clock;
use tiphys_model::selector::describe_agents;
use tiphys_model::text::with_cause;
use tiphys_rules::pause::{Command, Depth, Record, Request, check_version, relevant, undo};

use self::follow::{WaitOptions, follow, say_paused, wait};
use self::log::{append, ask_principal, check, in_force, issue, read_log, refused};
use self::show::{print_agents, print_status, table};
use crate::failure::{Failure, OrFail as _};
use crate::operator::agent_states::agents;
use crate::operator::selection::{Labels, Selected, Selection, no_such_agent};
use crate::operator::standby::{check_role, warn_of_standby};
use crate::operator::{ApiClient, Consent, Site, Targets, with_query};
use crate::output::{self, Format, Output, Table};

#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  tiphys fleet pause --reason 'registry serves bad images' --for 2h
  # show pauses, and the clusters that have not stopped yet
  tiphys fleet status
  # count the queued changes
  tiphys fleet resume --preview
  # try the fix on one cluster first
  tiphys fleet resume --agent edge-1
  tiphys fleet resume --ramp 10%/5m
  tiphys fleet pause --name nights --schedule '0 22 * * *' --for 8h \\
    --time-zone Europe/Berlin")]
pub(super) enum Verb {
    /// Stop deployments: changes wait at the control plane, and Argo CD on the clusters starts no new sync
    Pause {
        #[command(flatten)]
        wanted: Wanted,
        /// End the pause automatically after this time; with --schedule, the length of each pause
        #[arg(long = "for", value_name = "DURATION")]
        length: Option<String>,
        /// Repeat the pause on this cron schedule, as in Argo CD's sync windows
        #[arg(long, value_name = "CRON", requires = "length")]
        schedule: Option<String>,
        /// Time zone of the schedule; UTC if not given
        #[arg(long, value_name = "ZONE", requires = "schedule")]
        time_zone: Option<String>,
        /// Part to stop
        #[arg(long, value_name = "PART", default_value = "syncs")]
        depth: Depth,
        /// Also refuse manual syncs, and writes through the resource proxy
        #[arg(long)]
        strict: bool,
        /// Agents stay ready, so that their Deployments can be updated
        #[arg(long)]
        keep_ready: bool,
        /// Fail unless nothing deploys on the selected clusters in time
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// End a pause or a shutdown, and send the queued changes
    Resume {
        #[command(flatten)]
        wanted: Wanted,
        /// Only count the queued changes
        #[arg(long)]
        preview: bool,
        /// Resume in groups, such as 10%/5m: a tenth of the agents every five minutes
        #[arg(long, value_name = "SHARE/INTERVAL")]
        ramp: Option<String>,
    },
    /// Shut down the agents until the next resume; workloads and Argo CD keep running
    Shutdown {
        #[command(flatten)]
        wanted: Wanted,
        /// End the shutdown automatically after this time
        #[arg(long = "for", value_name = "DURATION")]
        length: Option<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Undo the last pause, shutdown or resume
    Undo {
        /// Refuse the command if there is a newer one than this version
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
    },
    /// Exempt one Application from the current pauses, and sync it
    Pass {
        /// The Application at the control plane
        #[arg(value_name = "NAMESPACE/NAME")]
        application: String,
        /// Reason, kept in the history
        #[arg(long, value_name = "TEXT", default_value = "")]
        reason: String,
        /// Duration of the exemption
        #[arg(long = "for", value_name = "DURATION", default_value = "10m")]
        length: String,
    },
    /// Wait until the agents have applied the last command and all active pauses
    Wait {
        #[command(flatten)]
        labels: Labels,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// Show the active pauses and the state of the agents; with -o wide, a row for each agent
    #[command(alias = "state")]
    Status {
        #[command(flatten)]
        labels: Labels,
        #[command(flatten)]
        output: Output,
    },
    /// Show the state of each agent
    #[command(hide = true)]
    Acks {
        #[command(flatten)]
        labels: Labels,
        #[command(flatten)]
        output: Output,
    },
    /// Show the last command, and how agents learn of it
    #[command(hide = true)]
    Stats {
        /// Output format
        #[arg(long, short, value_name = "FORMAT", default_value = "yaml")]
        output: Format,
    },
    /// List the last commands, newest first
    History {
        /// Number of commands
        #[arg(long, short_alias = 'l', value_name = "NUMBER", default_value_t = 10)]
        limit: usize,
        /// Output format
        #[arg(long, short, value_name = "FORMAT", default_value = "table")]
        output: Format,
    },
}

#[derive(Debug, Args)]
pub(super) struct Wanted {
    /// Reason, shown in the status and the history
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// Name of the pause; a command ends only pauses of its own name. Default: global, and schedule with --schedule
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    labels: Labels,
    /// Refuse the command if there is a newer one than this version
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    /// Also print the stored command in this format
    #[arg(long, short, value_name = "FORMAT")]
    output: Option<Format>,
}

impl Verb {
    /// Returns the label selector on the command line, which is empty for verbs that take none.
    fn labels(&self) -> Labels {
        match self {
            Self::Pause { wanted, .. } | Self::Resume { wanted, .. } | Self::Shutdown { wanted, .. } => {
                wanted.labels.clone()
            }
            Self::Wait { labels, .. } | Self::Status { labels, .. } | Self::Acks { labels, .. } => {
                labels.clone()
            }
            Self::Undo { .. } | Self::Pass { .. } | Self::Stats { .. } | Self::History { .. } => {
                Labels::default()
            }
        }
    }
}

impl Wanted {
    /// Returns a request for the selected agents, with the options that pause, resume and shutdown have in common.
    fn request(&self, selection: &Selection) -> Request {
        Request {
            reason: self.reason.clone(),
            name: self.name.clone(),
            selector: selection.selector(),
            if_version: self.if_version,
            ..Request::default()
        }
    }

    /// Adds a command to the fleet's log, and prints the stored record if `--output` is given.
    async fn store(&self, site: &Site, command: Command, request: Request) -> Result<Record, Failure> {
        let record = issue(site, command, request).await?;
        if let Some(format) = self.output {
            format.print(&record, || table(&[&record], &[]))?;
        }
        Ok(record)
    }
}

/// A principal's count of the queued changes that a resume would send.
#[derive(Debug, Deserialize, Serialize)]
struct Preview {
    /// The number of agents for which changes are queued.
    agents: usize,
    changes: usize,
    /// The names of the Applications and other resources whose deletions are queued, and would be sent.
    deleted: Vec<String>,
    /// The number of syncs that were requested during the pause.
    operations: usize,
}

/// Runs a verb of `fleet` for the agents that the command line selects.
pub(super) async fn run(verb: Verb, targets: &Targets) -> Result<(), Failure> {
    let selection = verb.labels().and_names(targets)?;
    let site = targets.control_plane().await?;
    check_names(&site, &selection, &verb).await?;
    if matches!(verb, Verb::Status { .. } | Verb::Acks { .. } | Verb::Wait { .. }) {
        warn_of_standby(&site).await;
    }

    match verb {
        Verb::Pause { wanted, length, schedule, time_zone, depth, strict, keep_ready, wait, waiting } => {
            let common = wanted.request(&selection);
            let request = Request { length, schedule, time_zone, depth, strict, keep_ready, ..common };
            let pause = wanted.store(&site, Command::Pause, request).await?;
            report_pause(&site, &selection, pause, wait.then_some(waiting)).await
        }
        Verb::Resume { wanted, preview: true, .. } => {
            let resume = check(&site, Command::Running, wanted.request(&selection)).await?;
            preview(&site, &resume, wanted.output).await
        }
        Verb::Resume { wanted, ramp, preview: false } => resume(&site, &selection, &wanted, ramp).await,
        Verb::Shutdown { wanted, length, consent } => {
            shut_down(&site, &selection, &wanted, length, consent).await
        }
        Verb::Undo { if_version } => {
            undo_last(&site, if_version).await?;
            say_remaining(&site).await
        }
        Verb::Pass { application, reason, length } => {
            exempt(&site, Request { application, reason, length: Some(length), ..Request::default() }).await
        }
        Verb::Wait { waiting, .. } => {
            let commands = commands_to_await(&read_log(&site).await?);
            wait(&site, &commands, waiting, &selection.find(&site).await?).await
        }
        Verb::Status { output: Output { output }, .. } => {
            print_status(&site, output, &selection.find(&site).await?).await
        }
        Verb::Acks { output: Output { output }, .. } => {
            let selected = selection.find(&site).await?;
            let mut agents = agents(&site).await?;
            agents.retain(|agent| selected.has(&agent.name));
            print_agents(output, &agents)
        }
        Verb::Stats { output } => print_stats(&site, output).await,
        Verb::History { limit, output } => {
            let log = read_log(&site).await?;
            let records: Vec<&Record> = log.iter().rev().take(limit).collect();
            output.print(&records, || table(&records, &[]))
        }
    }
}

/// Fails if `--agent` names an agent that does not exist, unless the agents cannot be listed. A resume may name one if the log
/// has a command for the same selection, so that the pause of an agent that was removed meanwhile can still be ended.
async fn check_names(site: &Site, selection: &Selection, verb: &Verb) -> Result<(), Failure> {
    let Some(name) = selection.unknown_name(site).await else { return Ok(()) };
    if matches!(verb, Verb::Resume { .. }) {
        let selector = selection.selector();
        if read_log(site).await?.iter().any(|record| Some(&record.selector) == selector.as_ref()) {
            return Ok(());
        }
    }
    Err(no_such_agent(name.as_str()))
}

/// Describes a pause that was just stored. Unless it is a schedule, this then watches the agents apply it: briefly, or with
/// `waiting` (from `--wait`) until nothing deploys on their clusters, and then it fails if that does not happen in time.
async fn report_pause(
    site: &Site,
    selection: &Selection,
    pause: Record,
    waiting: Option<WaitOptions>,
) -> Result<(), Failure> {
    if let Some(schedule) = &pause.schedule {
        let times = format!("{} for {} ({})", schedule.schedule, schedule.length(), schedule.time_zone);
        say_selected(site, selection).await;
        return output::finish(&format!("pauses at {times}, version {}", pause.version));
    }

    let until = pause.until.map(|until| format!(", until {until:.0}")).unwrap_or_default();
    output::say(&format!("pause by {}, version {}{until}", pause.updated_by, pause.version));
    say_selected(site, selection).await;
    say_longer(site, &pause).await?;
    match waiting {
        Some(waiting) => wait(site, &[pause], waiting, &Selected::default()).await,
        None => follow(site, &pause).await,
    }
}

/// Stores a resume, and reports the pauses that it ends and the agents that stay paused. With a `ramp`, agents resume in groups
/// over time, so those that stay paused are not reported.
async fn resume(
    site: &Site,
    selection: &Selection,
    wanted: &Wanted,
    ramp: Option<String>,
) -> Result<(), Failure> {
    let before = relevant(&read_log(site).await?, clock::now());
    let resumed = wanted.store(site, Command::Running, Request { ramp, ..wanted.request(selection) }).await?;
    output::say(&format!("resumed by {}, version {}", resumed.updated_by, resumed.version));
    say_selected(site, selection).await;
    say_ended(&resumed, &before);
    if resumed.ramp.is_some() {
        return output::finish("agents resume in groups: tiphys fleet status -o wide");
    }
    say_paused(site, &resumed).await;
    say_remaining(site).await
}

/// Names the pauses among `earlier` that the resume ends, with author and reason, because others may rely on them.
fn say_ended(resume: &Record, earlier: &[Record]) {
    let ended: Vec<&Record> = earlier.iter().filter(|pause| resume.is_end_of(pause)).collect();
    if ended.is_empty() {
        output::say(&format!("  the log had no pause named {}", resume.name));
    }
    let agents = if resume.selector.is_empty() { "" } else { " for the selected agents" };
    for pause in ended {
        let what = match &pause.schedule {
            Some(schedule) => format!("schedule {}", schedule.schedule),
            None => "pause".to_owned(),
        };
        output::say(&with_cause(
            &format!("  ends the {what} of {}{agents}", pause.updated_by),
            &pause.reason,
        ));
    }
}

/// Asks the user, stores a shutdown that ends after `length` if that is given, and briefly watches the agents apply it.
async fn shut_down(
    site: &Site,
    selection: &Selection,
    wanted: &Wanted,
    length: Option<String>,
    consent: Consent,
) -> Result<(), Failure> {
    let agents = match selection.selector() {
        Some(selector) => format!("the agents {}", describe_agents(&selector)),
        None => "all agents".to_owned(),
    };
    consent.obtain(&format!("this shuts down {agents} until somebody resumes them")).await?;
    let shutdown =
        wanted.store(site, Command::Shutdown, Request { length, ..wanted.request(selection) }).await?;
    output::say(&format!("shut down by {}, version {}", shutdown.updated_by, shutdown.version));
    say_selected(site, selection).await;
    follow(site, &shutdown).await
}

/// Returns the commands that `fleet wait` waits for: all pauses in force, and the last command that does not just exempt an
/// Application. If the log has no such command, a resume stands in for it.
fn commands_to_await(log: &[Record]) -> Vec<Record> {
    let last = log.iter().rfind(|record| record.command != Command::Pass).cloned();
    let mut last = last.unwrap_or_else(|| Record::new(Command::Running, clock::now()));
    let mut commands = in_force(log);
    // No agent follows a pause that is not in force. It is awaited as a resume, because the principal must have read it.
    if last.is_pause() && !commands.contains(&last) {
        last.command = Command::Running;
    }
    commands.push(last);
    commands
}

async fn print_stats(site: &Site, format: Format) -> Result<(), Failure> {
    let stats: Value = ApiClient::of_principals(site).await?.get("/api/cluster/stats").await?;
    let fields = stats.as_object().cloned().unwrap_or_default();
    format.print(&stats, || {
        Table::of(["FIELD", "VALUE"], &fields, |(field, value)| [field.clone(), output::plain(value)])
    })
}

/// Tells the user which agents a stored command applies to. It prints nothing if the command is for all agents.
async fn say_selected(site: &Site, selection: &Selection) {
    let Some(selector) = selection.selector() else { return };
    let selected = selection.find(site).await.unwrap_or_default();
    output::say(&match selected.names() {
        Some(names) => {
            format!("  for {}: {}", output::counted(names.len(), "agent"), follow::some_names(names))
        }
        None => format!("  for the agents that match {selector}"),
    });
}

/// Undoes the last pause, shutdown or resume, by appending the commands that restore the state before it. A principal does that
/// if the user may not create ConfigMaps. Fails if the last command is an undo itself, or with `if_version` if the log has a
/// newer command than that version.
async fn undo_last(site: &Site, if_version: Option<u64>) -> Result<(), Failure> {
    let say = |Record { command, name, version, .. }| {
        output::say(&format!("{} again: {name}, version {version}", command.as_str()));
    };
    if !site.may_write().await {
        return ask_principal(site, "undo", Request { if_version, ..Request::default() }).await.map(say);
    }
    check_role(site).await?;
    let log = read_log(site).await?;
    check_version(&log, if_version).map_err(refused)?;
    let records = undo(&log, clock::now());
    if records.is_empty() {
        let reason = "the last command is no pause and no resume, or an undo itself";
        return Err(Failure::new(format!("there is nothing to undo: {reason}"))
            .remedy("look at `tiphys fleet history`, then pause or resume"));
    }
    for (index, record) in records.into_iter().enumerate() {
        // The first record is refused if the log has got a newer command than the one that is undone.
        let position = if index == 0 { Position::Next } else { Position::End };
        say(append(site, record, position).await?);
    }
    Ok(())
}

/// Exempts the Application in `request` from the pauses in force, and requests a sync of it, for `fleet pass`. A principal does
/// both if the user may not write ConfigMaps. If the sync cannot be requested, the exemption stays in the log.
async fn exempt(site: &Site, request: Request) -> Result<(), Failure> {
    let finish = |pass: &Record, sync: &str| {
        output::finish(&format!("{} passes, version {}; {sync}", pass.application, pass.version))
    };
    let requested = "its sync is requested";
    if !site.may_write().await {
        return finish(&ask_principal(site, "pass", request).await?, requested);
    }

    let pass = check(site, Command::Pass, request).await?;
    let pauses = in_force(&read_log(site).await?);
    let notice =
        pass::check(&site.client, &site.namespace, &pass, &pauses).await.map_err(|error| match error {
            pass::Error::Missing(_) => {
                Failure::new(error.to_string()).remedy("give its namespace and name at the control plane")
            }
            pass::Error::Window(_)
            | pass::Error::Halted(_)
            | pass::Error::Pinned { .. }
            | pass::Error::Unread(_) => Failure::new(error.to_string()),
        })?;
    let pass = append(site, pass, Position::End).await?;

    let synced = pass::sync(&site.client, &pass).await;
    let is_new_sync =
        synced.or_fail(format!("the changes of {} pass, but it cannot be synced", pass.application))?;
    let sync = if is_new_sync { requested } else { "a sync that was requested before passes, too" };
    if let Some(notice) = notice {
        output::say(&notice);
    }
    finish(&pass, sync)
}

/// Reports the other pauses in force that last longer than `pause`, because deployments will not resume at its end. Whether
/// they select the same agents is not checked. It prints nothing if `pause` has no end.
async fn say_longer(site: &Site, pause: &Record) -> Result<(), Failure> {
    let Some(end) = pause.until else { return Ok(()) };
    let is_longer =
        |other: &&Record| other.version != pause.version && other.until.is_none_or(|until| until > end);
    for other in in_force(&read_log(site).await?).iter().filter(is_longer) {
        let until = match (&other.schedule, other.until) {
            (Some(schedule), _) => format!("the end of its schedule, {}", schedule.schedule),
            (None, Some(until)) => format!("{until:.0}"),
            (None, None) => "somebody resumes".to_owned(),
        };
        output::say(&format!("  version {} of {} pauses until {until}", other.version, other.updated_by));
    }
    Ok(())
}

/// Lists the pauses that are still in force, each with the command that ends it.
async fn say_remaining(site: &Site) -> Result<(), Failure> {
    for pause in in_force(&read_log(site).await?) {
        output::say(&format!(
            "still paused by {} ({}, version {}): tiphys fleet resume --name {}",
            pause.name,
            pause.updated_by,
            pause.version,
            shlex::try_quote(&pause.name).unwrap_or_default()
        ));
    }
    Ok(())
}

/// Asks a principal which queued changes `resume` would send, and prints their numbers and each deletion. The resume is not
/// stored. `format` is `None` without `--output`, which prints text.
async fn preview(site: &Site, resume: &Record, format: Option<Format>) -> Result<(), Failure> {
    let mut query = vec![("name", &resume.name)];
    if !resume.selector.is_empty() {
        query.push(("selector", &resume.selector));
    }
    let path = with_query("/api/cluster/preview", query);
    let held: Preview = ApiClient::of_principals(site).await?.with_long_timeout().get(&path).await?;
    if let Some(format) = format.filter(|format| !format.is_table()) {
        return format.print(&held, Table::default);
    }
    output::line(&format!(
        "{} to {} · {} · {} requested meanwhile",
        output::counted(held.changes, "change"),
        output::counted(held.agents, "cluster"),
        output::counted(held.deleted.len(), "deletion"),
        output::counted(held.operations, "sync"),
    ))?;
    held.deleted.iter().try_for_each(|key| output::line(&format!("deletes {key}")))
}
