//! Shows a run while it goes on: output, a line for each agent with a problem, totals, and the next step.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::try_join_all;
use http::{Method, StatusCode};
use tiphys_core::model::AgentName;
use tiphys_runs::{NOT_RUN, State, View, Wait};
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use super::download::{Sink, Source, Stream, Target, has_run};
use super::follow::{AGENT_TIMEOUT, Progress, Until, follow};
use super::input::Input;
use super::remote::Remote;
use super::save::Template;
use super::terminal::{self, End};
use super::{report, requests};
use crate::failure::{Failure, INTERRUPTED, OrFail as _};
use crate::operator::api::Api;
use crate::operator::client::ApiError;
use crate::output::{self, Format, Table, counted};
use crate::runtime;

/// Agents whose output is read at the same time. In a larger run, that of each is read when its command has ended.
const PARALLEL: usize = 16;
/// A command that ends within this time needs no request for a stream that is empty.
const SHORT: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Time to reach the agent of an earlier run, which may have left long ago.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shown {
    Nothing,
    Output,
    /// The recording of a terminal.
    Cast,
    Terminal,
}

pub(crate) struct Watch<'a> {
    pub(crate) remote: &'a Remote,
    pub(crate) api: &'a Api,
    pub(crate) shown: Shown,
    pub(crate) save: Option<Template>,
    pub(crate) input: Option<Input>,
    pub(crate) format: Format,
    /// Output and exit code are those of the one agent, unchanged.
    pub(crate) is_single: bool,
    pub(crate) until: Until,
    /// This process has started the run, so Ctrl-C cancels it.
    pub(crate) is_own: bool,
}

/// The fate of one agent's output.
#[derive(Default)]
struct Delivery {
    /// The user has less than was asked for, and than the command wrote.
    is_short: bool,
    /// The user may not read it.
    refusal: Option<String>,
    /// It can be asked for again.
    is_interrupted: bool,
    /// Path, length, and whether it is complete.
    file: Option<(PathBuf, u64, bool)>,
}

impl Watch<'_> {
    /// Ends with the exit code of the run.
    pub(crate) async fn run(&self, view: View) -> Result<(), Failure> {
        let (view, deliveries) = self.watch(view).await.map_err(|failure| failure.with_code(NOT_RUN))?;
        match report::exit_code(&view, self.is_single) {
            _ if self.remote.stop.is_cancelled() => Err(Failure::Exit(INTERRUPTED)),
            code if deliveries
                .iter()
                .any(|it| it.is_interrupted || it.is_short && (code == 0 || !self.is_single)) =>
            {
                Err(Failure::Exit(NOT_RUN))
            }
            0 => Ok(()),
            code => Err(Failure::Exit(code)),
        }
    }

    /// Returns the last view.
    pub(crate) async fn last_view(&self, view: View) -> Result<View, Failure> {
        Ok(self.watch(view).await?.0)
    }

    async fn watch(&self, view: View) -> Result<(View, Vec<Delivery>), Failure> {
        let agents: Vec<AgentName> = view.agents.keys().cloned().collect();
        let width = agents.iter().map(|agent| agent.as_str().len()).max().unwrap_or_default();
        let progress = watch::Sender::new(Progress { view, is_over: self.until == Until::Now });
        let places = Semaphore::new(PARALLEL);
        let timeout = if self.until == Until::Now { SHORT_TIMEOUT } else { AGENT_TIMEOUT };
        let deliver = async |agent| {
            let source = Source { api: self.api, agent, progress: progress.subscribe(), timeout };
            if agents.len() <= PARALLEL && self.shown != Shown::Nothing {
                source.started().await;
                _ = tokio::time::timeout(SHORT, source.settled()).await;
            } else {
                source.settled().await;
            }
            let _place = places.acquire().await.or_fail("cannot read the output")?;
            Box::pin(self.deliver(&source, width)).await
        };
        let following = async {
            let followed = follow(self.api, &progress, self.until).await;
            followed.map_err(|failure| failure.remedy(self.goes_on(&progress.borrow().view)))
        };
        let feed = async |agent| {
            self.feed(&Source { api: self.api, agent, progress: progress.subscribe(), timeout }).await
        };
        let (delivering, feeding) =
            (try_join_all(agents.iter().map(deliver)), try_join_all(agents.iter().map(feed)));
        let is_cancelled = Cell::new(false);
        let done = tokio::select! {
            done = async { tokio::try_join!(following, delivering, feeding) } => done,
            failure = self.obey_signals(&progress, &is_cancelled) => return Err(failure),
            never = self.say_progress(&progress) => match never {},
        };
        if matches!(done, Err(Failure::Unheard)) {
            self.remote.is_signalled().await;
        }
        let mut view = progress.borrow().view.clone();
        // Showing the run can end before its cancellation is answered, or sent.
        if runtime::is_interrupted() && self.is_own && !view.is_final() && !is_cancelled.get() {
            view = self.cancel(&view).await?;
        }
        let deliveries = done?.1;
        self.conclude(&view, &deliveries)?;
        Ok((view, deliveries))
    }

    /// Returns when the user leaves the run to itself. The runtime ends the process at the second signal.
    async fn obey_signals(&self, progress: &watch::Sender<Progress>, is_cancelled: &Cell<bool>) -> Failure {
        self.remote.stop.cancelled().await;
        let view = progress.borrow().view.clone();
        if !runtime::is_interrupted() || !self.is_own || view.is_final() {
            return Failure::interrupted().remedy(self.goes_on(&view));
        }
        if let Err(failure) = self.cancel(&view).await {
            return failure;
        }
        is_cancelled.set(true);
        std::future::pending().await
    }

    async fn cancel(&self, view: &View) -> Result<View, Failure> {
        let mut answer = std::pin::pin!(requests::one(self.api, Method::DELETE, &view.id));
        // The request goes first, because the reader of the message may have stopped reading.
        let early = tokio::time::timeout(5 * SHORT, &mut answer).await;
        output::say(&format!(
            "cancelling run {}; press Ctrl-C again to leave without waiting for its end",
            view.id
        ));
        let answer = match early {
            Ok(answer) => answer,
            Err(_) => answer.await,
        };
        answer.map_err(|failure| failure.remedy(self.goes_on(view)))
    }

    /// A command whose input breaks off is ended. It would wait for the rest, and must never take the break for the end.
    async fn feed(&self, source: &Source<'_>) -> Result<(), Failure> {
        let Some(input) = &self.input else { return Ok(()) };
        let Err(error) = input.send(source, self.remote).await else { return Ok(()) };
        let failure = format!("cannot send the input to {}: {}", source.agent, error.failure.what());
        if error.is(StatusCode::FORBIDDEN) {
            return Err(Failure::new(failure).remedy(self.goes_on(&source.progress.borrow().view)));
        }
        output::say(&failure);
        if self.is_single {
            let view = source.progress.borrow().view.clone();
            self.cancel(&view).await?;
        }
        Ok(())
    }

    async fn say_progress(&self, progress: &watch::Sender<Progress>) -> std::convert::Infallible {
        let mut said = String::new();
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let view = &progress.borrow().view;
            let is_hindered =
                view.agents.values().any(|it| it.waits_for.is_some() || it.away_since.is_some());
            let totals = report::totals(view);
            if (!self.is_single || is_hindered) && totals != said {
                output::say(&format!("so far: {totals}"));
                said = totals;
            }
        }
    }

    async fn deliver(&self, source: &Source<'_>, width: usize) -> Result<Delivery, Failure> {
        let (agent, mut delivery) = (source.agent, Delivery::default());
        let prefix = (!self.is_single).then(|| format!("{:width$}  ", agent.as_str()));
        let say = |word: &str, details: &str| {
            let line = match &prefix {
                Some(prefix) => format!("{prefix}{word:7}  {details}"),
                None => format!("run {} on {agent}: {word}: {details}", source.progress.borrow().view.id),
            };
            output::say(&output::visible(line.trim_end_matches([' ', ':'])));
        };
        match self.copy(source, prefix.clone(), &mut delivery).await {
            Ok(()) => {}
            Err(error) if error.is(StatusCode::FORBIDDEN) => {
                // The outcome is enough only for a user who has asked for nothing but the run.
                delivery.is_short = self.save.is_some() || !self.is_own;
                delivery.refusal = Some(error.failure.what());
            }
            Err(ApiError { failure: failure @ (Failure::Unheard | Failure::Exit(_)), .. }) => {
                return Err(failure);
            }
            Err(error) => {
                delivery.is_interrupted = true;
                say("cut off", &format!("cannot get all output: {}", error.failure.what()));
            }
        }
        source.settled().await;
        let outcome = source.outcome();
        let is_cut = outcome.complete == Some(false);
        delivery.is_short |= is_cut && self.shown != Shown::Nothing && delivery.refusal.is_none();
        let is_notable = match (self.is_single, outcome.state) {
            _ if !self.format.is_table() => false,
            (true, State::Finished) => is_cut || !outcome.message.is_empty(),
            (true, _) => true,
            (false, state) => is_cut || state.is_final() && !outcome.is_ok(),
        };
        if is_notable {
            let mut details = report::details(&outcome);
            let is_readable =
                self.shown == Shown::Output && delivery.refusal.is_none() && !delivery.is_interrupted;
            if !self.is_single && is_readable && outcome.is_failure() {
                details.extend(source.last_words().await.map(|words| format!(": {words}")));
            }
            say(outcome.word(), &details);
        }
        Ok(delivery)
    }

    async fn copy(
        &self,
        source: &Source<'_>,
        prefix: Option<String>,
        delivery: &mut Delivery,
    ) -> Result<(), ApiError> {
        let mut stdout = Sink::new(Target::Stdout, prefix.clone());
        let stream = match self.shown {
            Shown::Nothing => return Ok(()),
            Shown::Output => Stream::Stdout,
            Shown::Cast => Stream::Cast,
            Shown::Terminal => {
                let left = match terminal::attach(source, &mut stdout, !self.is_own).await {
                    Ok(End::Command) => {
                        source.copy(Stream::Stdout, &mut stdout).await?;
                        source.settled().await;
                        if !source.outcome().is_ok() && stdout.bytes > 0 {
                            terminal::reset_screen();
                        }
                        return Ok(());
                    }
                    Ok(End::Left) => String::new(),
                    Err(error) => format!("cannot use the terminal: {}", error.failure.what()),
                };
                terminal::reset_screen();
                output::say(&format!("{left}\n{}", self.goes_on(&source.progress.borrow().view)));
                return Err(Failure::Exit(NOT_RUN).into());
            }
        };
        let errors = async {
            if stream == Stream::Cast {
                return Ok(());
            }
            source.copy(Stream::Stderr, &mut Sink::new(Target::Stderr, prefix)).await
        };
        let Some(template) = &self.save else {
            return tokio::try_join!(source.copy(stream, &mut stdout), errors).map(drop);
        };
        if source.is_settled() && !has_run(&source.outcome()) {
            return Ok(());
        }
        let (file, mut sink) = template.open(source.agent)?;
        let (copied, errors) = tokio::join!(source.copy(stream, &mut sink), errors);
        let outcome = source.outcome();
        // The archive of a command that has failed is as doubtful as a cut one. Its recording is not.
        let is_whole = if stream == Stream::Cast { outcome.state.is_final() } else { outcome.is_ok() };
        let is_complete = copied.is_ok() && is_whole && outcome.complete != Some(false);
        if is_complete || sink.bytes > 0 {
            delivery.file = Some((file.keep(is_complete).await?, sink.bytes, is_complete));
        }
        copied.and(errors)
    }

    fn conclude(&self, view: &View, deliveries: &[Delivery]) -> Result<(), Failure> {
        let refusals: Vec<_> = deliveries.iter().filter_map(|it| it.refusal.as_ref()).collect();
        if let Some(first) = refusals.first() {
            output::say(&format!("the output of {} is not shown: {first}", counted(refusals.len(), "agent")));
        }
        if view.invalid_signature {
            output::say(&format!("warning: {}", report::INVALID_SIGNATURE));
        }
        if !self.format.is_table() {
            return self.format.print(view, Table::default);
        }
        if !self.is_single {
            output::say(&report::totals(view));
        }
        let (runs, id) = (self.remote.runs_command(), &view.id);
        let mut sentences = Vec::from_iter(self.saved(deliveries));
        if view.agents.values().any(|it| it.waits_for == Some(Wait::Approval)) {
            sentences.push(format!("Somebody else has to approve it: {runs} approve {id}"));
        }
        if !view.is_final() || deliveries.iter().any(|it| it.is_interrupted) {
            sentences.push(format!("Later: {}", self.continuation(view)));
        }
        // A run that was stopped is not offered to further agents.
        let can_go_on = !view.counts.contains_key(&State::Cancelled)
            && view.order.as_ref().is_none_or(|order| !order.stdin);
        if !self.is_single && can_go_on && view.counts.contains_key(&State::Missed) {
            sentences.push(format!("For those that missed it: {runs} again {id} --missed --queue-for 1d"));
        }
        if !sentences.is_empty() {
            output::say(&sentences.join("\n"));
        }
        Ok(())
    }

    fn saved(&self, deliveries: &[Delivery]) -> Option<String> {
        let files: Vec<_> = deliveries.iter().filter_map(|it| it.file.as_ref()).collect();
        let size = report::size(files.iter().map(|(_, bytes, _)| bytes).sum());
        if self.is_single {
            return files.first().map(|(path, ..)| format!("wrote {}, {size}", path.display()));
        }
        let folder = self.save.as_ref()?.folder().join("");
        let incomplete = match files.iter().filter(|(.., is_complete)| !is_complete).count() {
            0 => String::new(),
            count => format!(", {count} of them .incomplete"),
        };
        Some(format!("{} in {}{incomplete}, {size}", counted(files.len(), "file"), folder.display()))
    }

    /// The command that shows the rest.
    fn continuation(&self, view: &View) -> String {
        let (runs, id) = (self.remote.runs_command(), &view.id);
        let save =
            self.save.as_ref().map(|template| format!(" --save {}", template.quoted())).unwrap_or_default();
        match self.shown {
            Shown::Nothing => format!("{runs} show {id}"),
            Shown::Terminal if !view.is_final() => format!("{runs} attach {id}"),
            Shown::Cast => format!("{runs} output {id} --cast{save}"),
            Shown::Output | Shown::Terminal => format!("{runs} output {id}{save}"),
        }
    }

    fn goes_on(&self, view: &View) -> String {
        let (runs, id, continuation) = (self.remote.runs_command(), &view.id, self.continuation(view));
        if view.is_final() {
            return format!("the run has ended; see `{continuation}`");
        }
        format!("the run continues; see `{continuation}`, or end it with `{runs} cancel {id}`")
    }
}
