//! Logs, metrics, health checks, profiles and traces.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{
    LogFormat, Logging, Problem, Problems, TraceCollector, check_ports, trace_collector,
};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Logging, metrics, health")]
pub(super) struct ProcessOptions {
    /// Level, or component=level, separated by commas
    #[arg(long, env = "ARGOCD_AGENT_LOG_LEVEL", value_name = "LIST", value_delimiter = ',')]
    #[arg(default_value = "info")]
    log_level: Vec<String>,
    /// Log format
    #[arg(long, env = "ARGOCD_AGENT_LOG_FORMAT", value_name = "FORMAT", ignore_case = true)]
    #[arg(default_value = "text")]
    log_format: LogFormat,
    /// Port of the Prometheus metrics; 0 turns them off
    #[arg(long, env = "ARGOCD_AGENT_METRICS_PORT", value_name = "PORT", default_value_t = 8181)]
    pub(super) metrics_port: u16,
    /// Port of the health checks; 0 turns them off
    #[arg(long, env = "ARGOCD_AGENT_HEALTH_CHECK_PORT", value_name = "PORT", default_value_t = 8001)]
    pub(super) healthz_port: u16,
    /// Serve metrics and health checks only on 127.0.0.1; not for pods, whose probes come from outside
    #[arg(long, env = "TIPHYS_AGENT_METRICS_ON_LOOPBACK", action = ArgAction::Set, default_value = "false")]
    pub(super) metrics_on_loopback: bool,
    // On loopback only, because stack traces reveal internals.
    /// Port on loopback of profiles for go tool pprof; 0 turns them off
    #[arg(long, env = "ARGOCD_AGENT_PPROF_PORT", value_name = "PORT", default_value_t = 0)]
    #[arg(help_heading = "Profiles")]
    pub(super) pprof_port: u16,
    /// Host and port of an OpenTelemetry collector, for OTLP over gRPC; without it, no traces are recorded
    #[arg(long, env = "ARGOCD_AGENT_OTLP_ADDRESS", value_name = "HOST:PORT", help_heading = "Traces")]
    otlp_address: Option<String>,
    /// Send traces without TLS
    #[arg(long, env = "ARGOCD_AGENT_OTLP_INSECURE", action = ArgAction::Set, default_value = "false")]
    #[arg(help_heading = "Traces")]
    otlp_insecure: bool,
    /// File with the CA of the collector's certificate; by default the system's CAs
    #[arg(long, env = "TIPHYS_AGENT_OTLP_CA_PATH", value_name = "FILE", help_heading = "Traces")]
    otlp_ca_path: Option<PathBuf>,
}

impl ProcessOptions {
    pub(super) fn collector(&self) -> Result<Option<TraceCollector>, Problem> {
        trace_collector(self.otlp_address.as_deref(), self.otlp_insecure, self.otlp_ca_path.clone())
    }

    /// Checks that no two ports of the process collide, and returns the settings for logging.
    pub(super) fn check(&self, repo_server_port: u16, message_port: u16) -> Result<Logging, Problems> {
        let mut problems = Problems(check_ports(&[
            ("--metrics-port", self.metrics_port),
            ("--healthz-port", self.healthz_port),
            ("--pprof-port", self.pprof_port),
            ("--repo-server-port", repo_server_port),
            ("--message-port", message_port),
        ]));
        let logging = problems.ok_or_record_all(Logging::new(&self.log_level, self.log_format));
        problems.finish(|| logging)
    }
}
