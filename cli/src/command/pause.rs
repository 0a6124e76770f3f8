//! `fleet`: stops and resumes deployments on all clusters.

mod follow;
mod log;
mod show;

use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tiphys_admin::pass::{self};
use tiphys_core::model::selector::describe_agents;
use tiphys_core::process::clock;
use tiphys_core::text::with_cause;
use tiphys_sync::pause::{Command, Depth, Record, Request, check_version, relevant, undo};

use self::follow::{WaitOptions, follow, say_paused, wait};
use self::log::{append, ask_principal, check, in_force, issue, log, refused};
use self::show::{print_agents, state, table};
use crate::failure::{Failure, OrFail as _};
use crate::operator::agent_states::agents;
use crate::operator::selection::{Labels, Selected, Selection, no_such_agent};
use crate::operator::standby::{check_role, warn_of_standby};
use crate::operator::{Consent, Principals, Site, Targets, with_query};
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
    fn wanted(&self) -> Option<&Wanted> {
        match self {
            Self::Pause { wanted, .. } | Self::Resume { wanted, .. } | Self::Shutdown { wanted, .. } => {
                Some(wanted)
            }
            _ => None,
        }
    }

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

/// The messages that a resume would send.
#[derive(Debug, Deserialize, Serialize)]
struct Preview {
    agents: usize,
    changes: usize,
    /// Applications and others that are deleted.
    deleted: Vec<String>,
    operations: usize,
}

pub(super) async fn run(verb: Verb, targets: &Targets) -> Result<(), Failure> {
    let (selection, site) = (verb.labels().and_names(targets)?, targets.control_plane().await?);
    // The pause of an agent that was removed meanwhile can still be ended.
    let is_end = async || {
        Ok::<_, Failure>(
            log(&site).await?.iter().any(|it| Some(&it.selector) == selection.selector().as_ref()),
        )
    };
    if let Some(name) = selection.unknown_name(&site).await
        && !(matches!(verb, Verb::Resume { .. }) && is_end().await?)
    {
        return Err(no_such_agent(name.as_str()));
    }
    let request = |Wanted { reason, name, if_version, .. }| Request {
        reason,
        name,
        selector: selection.selector(),
        if_version,
        ..Request::default()
    };
    let format = verb.wanted().and_then(|wanted| wanted.output);
    let issue = async |command, request| {
        let record = issue(&site, command, request).await?;
        format.map_or(Ok(()), |format| format.print(&record, || table(&[&record], &[])))?;
        Ok::<_, Failure>(record)
    };
    if matches!(verb, Verb::Status { .. } | Verb::Acks { .. } | Verb::Wait { .. }) {
        warn_of_standby(&site).await;
    }
    match verb {
        Verb::Pause {
            wanted,
            length,
            schedule,
            time_zone,
            depth,
            strict,
            keep_ready,
            wait: waits,
            waiting,
        } => {
            let request =
                Request { length, schedule, time_zone, depth, strict, keep_ready, ..request(wanted) };
            let pause = issue(Command::Pause, request).await?;
            if let Some(schedule) = &pause.schedule {
                let times =
                    format!("{} for {} ({})", schedule.schedule, schedule.length(), schedule.time_zone);
                say_selected(&site, &selection).await;
                return output::finish(&format!("pauses at {times}, version {}", pause.version));
            }
            let until = pause.until.map(|until| format!(", until {until:.0}")).unwrap_or_default();
            output::say(&format!("pause by {}, version {}{until}", pause.updated_by, pause.version));
            say_selected(&site, &selection).await;
            say_longer(&site, &pause).await?;
            if waits {
                wait(&site, &[pause], waiting, &Selected::default()).await
            } else {
                follow(&site, &pause).await
            }
        }
        Verb::Resume { wanted, preview: true, .. } => {
            preview(&site, &check(&site, Command::Running, request(wanted)).await?, format).await
        }
        Verb::Resume { wanted, ramp, preview: false } => {
            let before = relevant(&log(&site).await?, clock::now());
            let resumed = issue(Command::Running, Request { ramp, ..request(wanted) }).await?;
            output::say(&format!("resumed by {}, version {}", resumed.updated_by, resumed.version));
            say_selected(&site, &selection).await;
            if !before.iter().any(|pause| resumed.is_end_of(pause)) {
                output::say(&format!("  the log had no pause named {}", resumed.name));
            }
            // Others may have relied on them.
            let agents = if resumed.selector.is_empty() { "" } else { " for the selected agents" };
            for pause in before.iter().filter(|pause| resumed.is_end_of(pause)) {
                let what = pause.schedule.as_ref().map(|it| format!("schedule {}", it.schedule));
                let what = what.unwrap_or_else(|| "pause".to_owned());
                output::say(&with_cause(
                    &format!("  ends the {what} of {}{agents}", pause.updated_by),
                    &pause.reason,
                ));
            }
            if resumed.ramp.is_some() {
                return output::finish("agents resume in groups: tiphys fleet status -o wide");
            }
            say_paused(&site, &resumed).await;
            say_remaining(&site).await
        }
        Verb::Shutdown { wanted, length, consent } => {
            let agents = selection
                .selector()
                .map_or_else(|| "all agents".to_owned(), |it| format!("the agents {}", describe_agents(&it)));
            consent.obtain(&format!("this shuts down {agents} until somebody resumes them")).await?;
            let shutdown = issue(Command::Shutdown, Request { length, ..request(wanted) }).await?;
            output::say(&format!("shut down by {}, version {}", shutdown.updated_by, shutdown.version));
            say_selected(&site, &selection).await;
            follow(&site, &shutdown).await
        }
        Verb::Undo { if_version } => {
            undo_last(&site, if_version).await?;
            say_remaining(&site).await
        }
        Verb::Pass { application, reason, length } => {
            let request = Request { application, reason, length: Some(length), ..Request::default() };
            let (pass, is_new) = let_pass(&site, request).await?;
            let sync =
                if is_new { "its sync is requested" } else { "a sync that was requested before passes, too" };
            output::finish(&format!("{} passes, version {}; {sync}", pass.application, pass.version))
        }
        Verb::Wait { waiting, .. } => {
            let log = log(&site).await?;
            let last = log.iter().rfind(|record| record.command != Command::Pass).cloned();
            let last = last.unwrap_or_else(|| Record::new(Command::Running, clock::now()));
            let mut commands = in_force(&log);
            // A pause that is not in force concerns nobody, but the principal has to know the command.
            commands.push(if last.is_pause() && !commands.contains(&last) {
                Record { command: Command::Running, ..last }
            } else {
                last
            });
            wait(&site, &commands, waiting, &selection.find(&site).await?).await
        }
        Verb::Status { output: Output { output }, .. } => {
            state(&site, output, &selection.find(&site).await?).await
        }
        Verb::Acks { output: Output { output }, .. } => {
            let (selected, mut agents) = (selection.find(&site).await?, agents(&site).await?);
            agents.retain(|agent| selected.has(&agent.name));
            print_agents(output, &agents)
        }
        Verb::Stats { output } => {
            let stats: Value = Principals::find(&site).await?.get("/api/cluster/stats").await?;
            let fields = stats.as_object().cloned().unwrap_or_default();
            output.print(&stats, || {
                Table::of(["FIELD", "VALUE"], &fields, |(field, value)| [field.clone(), output::plain(value)])
            })
        }
        Verb::History { limit, output } => {
            let log = log(&site).await?;
            let records: Vec<&Record> = log.iter().rev().take(limit).collect();
            output.print(&records, || table(&records, &[]))
        }
    }
}

/// Names the agents of a command that is stored. Those for all agents are followed by their number in each state.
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

async fn undo_last(site: &Site, if_version: Option<u64>) -> Result<(), Failure> {
    let say = |Record { command, name, version, .. }| {
        output::say(&format!("{} again: {name}, version {version}", command.as_str()))
    };
    if !site.may_write().await {
        return ask_principal(site, "undo", Request { if_version, ..Request::default() }).await.map(say);
    }
    check_role(site).await?;
    let log = log(site).await?;
    check_version(&log, if_version).map_err(refused)?;
    let records = undo(&log, clock::now());
    if records.is_empty() {
        let reason = "the last command is no pause and no resume, or an undo itself";
        return Err(Failure::new(format!("there is nothing to undo: {reason}"))
            .remedy("look at `tiphys fleet history`, then pause or resume"));
    }
    for (number, record) in records.into_iter().enumerate() {
        // The first one is refused if there is a newer command than the one that is undone.
        say(append(site, record, number == 0).await?);
    }
    Ok(())
}

/// Returns the stored command, and false if a sync had been requested before.
async fn let_pass(site: &Site, request: Request) -> Result<(Record, bool), Failure> {
    if !site.may_write().await {
        return Ok((ask_principal(site, "pass", request).await?, true));
    }
    let pass = check(site, Command::Pass, request).await?;
    let pauses = in_force(&log(site).await?);
    pass::check(&site.client, &site.namespace, &pass, &pauses).await.map_err(|error| match error {
        pass::Error::Missing(_) => {
            Failure::new(error.to_string()).remedy("give its namespace and name at the control plane")
        }
        pass::Error::Window(_) | pass::Error::Halted(_) | pass::Error::Unread(_) => {
            Failure::new(error.to_string())
        }
    })?;
    let pass = append(site, pass, false).await?;
    let synced = pass::sync(&site.client, &pass).await;
    let is_new =
        synced.or_fail(format!("the changes of {} pass, but it cannot be synced", pass.application))?;
    Ok((pass, is_new))
}

/// Reports earlier pauses that go on when this one has ended.
async fn say_longer(site: &Site, pause: &Record) -> Result<(), Failure> {
    let Some(end) = pause.until else { return Ok(()) };
    let is_longer =
        |other: &&Record| other.version != pause.version && other.until.is_none_or(|until| until > end);
    for other in in_force(&log(site).await?).iter().filter(is_longer) {
        let until = match (&other.schedule, other.until) {
            (Some(schedule), _) => format!("the end of its schedule, {}", schedule.schedule),
            (None, Some(until)) => format!("{until:.0}"),
            (None, None) => "somebody resumes".to_owned(),
        };
        output::say(&format!("  version {} of {} pauses until {until}", other.version, other.updated_by));
    }
    Ok(())
}

async fn say_remaining(site: &Site) -> Result<(), Failure> {
    for pause in in_force(&log(site).await?) {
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

async fn preview(site: &Site, resume: &Record, format: Option<Format>) -> Result<(), Failure> {
    let selector = Some(("selector", &resume.selector)).filter(|_| !resume.selector.is_empty());
    let path = with_query("/api/cluster/preview", [("name", &resume.name)].into_iter().chain(selector));
    let held: Preview = Principals::find(site).await?.with_long_timeout().get(&path).await?;
    if let Some(format) = format.filter(|format| !format.is_table()) {
        return format.print(&held, Table::default);
    }
    output::line(&format!(
        "{} to {} · {} · {} that were requested meanwhile",
        output::counted(held.changes, "change"),
        output::counted(held.agents, "cluster"),
        output::counted(held.deleted.len(), "deletion"),
        output::counted(held.operations, "sync"),
    ))?;
    held.deleted.iter().try_for_each(|key| output::line(&format!("deletes {key}")))
}
