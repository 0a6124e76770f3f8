use tokio::runtime::{Handle, RuntimeMetrics};

use super::{Error, Register, register_gauge};

/// Registers the metrics of the tokio runtime behind `handle`. Without a handle they are always 0, which is enough to
/// describe them in the documentation.
pub fn register_runtime_metrics(registry: &impl Register, handle: Option<Handle>) -> Result<(), Error> {
    let gauge = |name, help, read: fn(&RuntimeMetrics) -> usize| {
        let metrics = handle.as_ref().map(Handle::metrics);
        register_gauge(registry, name, help, move || metrics.as_ref().map_or(0, read) as f64)
    };
    gauge("tiphys_runtime_workers", "Number of threads that run tasks", RuntimeMetrics::num_workers)?;
    gauge(
        "tiphys_runtime_alive_tasks",
        "Number of tasks that have not ended",
        RuntimeMetrics::num_alive_tasks,
    )?;
    let help = "Number of tasks that could run and wait for a thread";
    gauge("tiphys_runtime_queued_tasks", help, RuntimeMetrics::global_queue_depth)
}

#[cfg(test)]
mod tests {
    use prometheus::Registry;

    use super::super::render;
    use super::*;

    #[tokio::test]
    async fn workers_and_tasks_are_counted() {
        let registry = Registry::new();
        register_runtime_metrics(&registry, Some(Handle::current())).unwrap();
        let task = tokio::spawn(std::future::pending::<()>());
        let text = render(&registry).unwrap();
        assert!(
            text.contains("tiphys_runtime_workers 1\n") && text.contains("tiphys_runtime_alive_tasks 1\n"),
            "{text}"
        );
        task.abort();
    }
}
