//! Reads from etcd's metrics how large it is, and how many writes it has had.

use std::path::Path;

use anyhow::Context as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Etcd {
    /// The revision of etcd's store, which grows by one with each write.
    pub(super) revision: u64,
    /// The size of the database, which the quota limits. It does not shrink after a compaction.
    pub(super) bytes: u64,
    /// The part of the database that holds objects and their former revisions.
    pub(super) bytes_in_use: u64,
}

impl Etcd {
    /// Reads the metrics from the `socket` at which etcd serves its clients.
    pub(super) async fn read(socket: &Path) -> anyhow::Result<Self> {
        let connected = UnixStream::connect(socket).await;
        let mut stream = connected.with_context(|| format!("cannot reach etcd at {}", socket.display()))?;
        // With HTTP/1.0, the answer has no chunks, and ends with the connection.
        stream.write_all(b"GET /metrics HTTP/1.0\r\nhost: localhost\r\n\r\n").await?;
        let mut metrics = String::new();
        stream.read_to_string(&mut metrics).await?;
        Self::parse(&metrics)
    }

    fn parse(metrics: &str) -> anyhow::Result<Self> {
        let gauge = |name: &str| {
            let text = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            let value = text.and_then(|text| text.parse::<f64>().ok());
            value.map(|value| value as u64).with_context(|| format!("etcd has no metric {name}"))
        };
        Ok(Self {
            revision: gauge("etcd_debugging_mvcc_current_revision")?,
            bytes: gauge("etcd_mvcc_db_total_size_in_bytes")?,
            bytes_in_use: gauge("etcd_mvcc_db_total_size_in_use_in_bytes")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gauges_with_exponents_are_read() {
        let metrics = "# TYPE etcd_debugging_mvcc_current_revision gauge\n\
                       etcd_debugging_mvcc_current_revision 217\n\
                       etcd_mvcc_db_total_size_in_bytes 2.147483648e+09\n\
                       etcd_mvcc_db_total_size_in_use_in_bytes 4096\n";
        let expected = Etcd { revision: 217, bytes: 2 << 30, bytes_in_use: 4096 };
        assert_eq!(Etcd::parse(metrics).unwrap(), expected);
        assert!(Etcd::parse("").is_err());
    }
}
