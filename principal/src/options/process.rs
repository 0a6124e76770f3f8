//! Options for threads, shutdown, profiles, traces and logs.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{
    self, LogFormat, Logging, Problem, Problems, TraceCollector, trace_collector,
};

#[derive(Debug, Clone, Args)]
pub(super) struct ProcessOptions {
    /// Number of threads that serve agents and requests; more than one only helps while that one is always busy
    #[arg(long, env = "TIPHYS_PRINCIPAL_THREADS", value_name = "NUMBER", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64), help_heading = "Threads")]
    pub(super) threads: u16,
    /// Keep serving for this long after SIGTERM, until Services and load balancers send no new connections
    #[arg(long, env = "TIPHYS_PRINCIPAL_SHUTDOWN_DELAY", value_name = "DURATION", default_value = "0s")]
    #[arg(value_parser = options::duration, help_heading = "Shutdown")]
    pub(super) shutdown_delay: Duration,
    // On loopback only, because stacks reveal internal details.
    /// Port on loopback of profiles for go tool pprof; 0 turns them off
    #[arg(long, env = "ARGOCD_PRINCIPAL_PPROF_PORT", value_name = "PORT", default_value_t = 0)]
    #[arg(help_heading = "Profiles")]
    pub(super) pprof_port: u16,
    /// Host and port of an OpenTelemetry collector, for OTLP over gRPC; without it, no traces are recorded
    #[arg(long, env = "ARGOCD_PRINCIPAL_OTLP_ADDRESS", value_name = "HOST:PORT", help_heading = "Traces")]
    otlp_address: Option<String>,
    /// Send traces without TLS
    #[arg(long, env = "ARGOCD_PRINCIPAL_OTLP_INSECURE", action = ArgAction::Set, default_value = "false")]
    #[arg(help_heading = "Traces")]
    otlp_insecure: bool,
    /// File with the CA of the collector's certificate; by default the system's CAs
    #[arg(long, env = "TIPHYS_PRINCIPAL_OTLP_CA_PATH", value_name = "FILE", help_heading = "Traces")]
    otlp_ca_path: Option<PathBuf>,
    /// Level, or component=level, separated by commas
    #[arg(long, env = "ARGOCD_PRINCIPAL_LOG_LEVEL", value_name = "LIST", value_delimiter = ',')]
    #[arg(default_value = "info", help_heading = "Logging")]
    log_level: Vec<String>,
    /// Log format
    #[arg(long, env = "ARGOCD_PRINCIPAL_LOG_FORMAT", value_name = "FORMAT", ignore_case = true)]
    #[arg(default_value = "text", help_heading = "Logging")]
    log_format: LogFormat,
}

impl ProcessOptions {
    pub(super) fn collector(&self) -> Result<Option<TraceCollector>, Problem> {
        trace_collector(self.otlp_address.as_deref(), self.otlp_insecure, self.otlp_ca_path.clone())
    }

    pub(super) fn logging(&self) -> Result<Logging, Problems> {
        Logging::new(&self.log_level, self.log_format)
    }
}
