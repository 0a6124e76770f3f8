//! Figures of pauses, and their ratios to others of the same run.

use std::fmt;

use serde::{Serialize, Serializer};

use crate::load::latency::{Summary, round};

/// Time from the accepted pause until the principal has an agent's confirmation.
#[derive(Clone, Debug, Serialize)]
pub struct Delay {
    /// Of all agents in all pauses.
    pub each: Summary,
    /// Of the last agent in each pause.
    pub last: Summary,
}

/// Requests to the control plane's API server, and messages on the agents' streams, while nothing changed.
#[derive(Clone, Debug, Serialize)]
pub struct Rest {
    pub seconds: f64,
    pub requests: f64,
    pub messages: u64,
    pub bytes: u64,
}

/// Changes that waited for the end of a pause.
#[derive(Clone, Debug, Serialize)]
pub struct Held {
    pub changes: usize,
    pub resources: usize,
    /// The largest number of outbox entries of all agents together.
    pub entries: usize,
}

/// Changes to the same Applications, without a pause and held by one. Medians of all rounds.
#[derive(Clone, Debug, Serialize)]
pub struct Resumed {
    pub applications: usize,
    /// Time from the first write until the clusters show all changes.
    pub burst_ms: f64,
    /// Time from the accepted end of the pause until the clusters show all changes.
    pub resume_ms: f64,
}

#[derive(Clone, Debug)]
pub struct Report {
    pub agents: usize,
    /// Duration of a request that creates a ConfigMap.
    pub create: Summary,
    pub at_rest: Delay,
    pub in_burst: Delay,
    pub rest: Rest,
    pub held: Held,
    pub resumed: Resumed,
}

/// Medians are compared, because a single slow request or pause says more about the machine.
#[derive(Clone, Debug, Serialize)]
pub struct Ratios {
    /// Last confirmation of a pause to one create.
    pub pause_to_create: f64,
    /// Last confirmation during a burst to the same at rest.
    pub burst_to_rest: f64,
    /// Resuming to a burst of the same changes without a pause.
    pub resume_to_burst: f64,
}

impl Report {
    pub fn ratios(&self) -> Ratios {
        Ratios {
            pause_to_create: round(self.at_rest.last.p50_ms / self.create.p50_ms),
            burst_to_rest: round(self.in_burst.last.p50_ms / self.at_rest.last.p50_ms),
            resume_to_burst: round(self.resumed.resume_ms / self.resumed.burst_ms),
        }
    }
}

impl Serialize for Report {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Fields<'a> {
            agents: usize,
            create: &'a Summary,
            at_rest: &'a Delay,
            in_burst: &'a Delay,
            rest: &'a Rest,
            held: &'a Held,
            resumed: &'a Resumed,
            ratios: Ratios,
        }
        let Self { agents, create, at_rest, in_burst, rest, held, resumed } = self;
        let ratios = self.ratios();
        Fields { agents: *agents, create, at_rest, in_burst, rest, held, resumed, ratios }
            .serialize(serializer)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { agents, create, at_rest, in_burst, rest, held, resumed } = self;
        let ratios = self.ratios();
        writeln!(f, "one create          {create}")?;
        writeln!(f, "pause accepted → confirmed by {agents} agents")?;
        writeln!(f, "  at rest, each     {}", at_rest.each)?;
        writeln!(f, "  at rest, last     {}", at_rest.last)?;
        writeln!(f, "  in a burst, each  {}", in_burst.each)?;
        writeln!(f, "  in a burst, last  {}", in_burst.last)?;
        writeln!(
            f,
            "  last to one create: {:.1}; in a burst to at rest: {:.2}",
            ratios.pause_to_create, ratios.burst_to_rest
        )?;
        writeln!(
            f,
            "paused for {} s without a change: {} requests, {} messages, {} bytes",
            rest.seconds, rest.requests, rest.messages, rest.bytes
        )?;
        writeln!(
            f,
            "{} changes to {} resources while paused: {} outbox entries",
            held.changes, held.resources, held.entries
        )?;
        write!(
            f,
            "{} changed Applications: {:.0} ms without a pause, {:.0} ms after one; ratio {:.2}",
            resumed.applications, resumed.burst_ms, resumed.resume_ms, ratios.resume_to_burst
        )
    }
}
