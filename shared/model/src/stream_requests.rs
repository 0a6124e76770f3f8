//! Requests for logs and terminals, in argocd-agent's JSON form. They are sent as events and answered on separate gRPC
//! streams.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LogRequest {
    /// The ID of the request. The gRPC stream with the response has the same ID.
    pub uuid: String,
    pub namespace: String,
    pub pod_name: String,
    /// The name of the container. It may be empty if the pod has only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub container: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
    /// If set, only this many lines from the end of the log are returned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tail_lines: Option<i64>,
    /// If set, only lines that are at most this many seconds old are returned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_seconds: Option<i64>,
    /// Only lines since this time, in RFC 3339, are returned. An empty string means no limit.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub since_time: String,
    /// If true, each line starts with its time. An argocd-agent always adds the time.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub timestamps: bool,
    /// If true, the log of the container's previous run is read, as after a crash.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub previous: bool,
    /// If true, the API server does not verify the kubelet's certificate.
    #[serde(rename = "insecureSkipTLSVerifyBackend", skip_serializing_if = "std::ops::Not::not")]
    pub insecure_skip_tls_verify_backend: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TerminalRequest {
    /// The ID of the request. The gRPC stream with the response has the same ID.
    pub uuid: String,
    pub namespace: String,
    pub pod_name: String,
    /// The name of the container. It may be empty if the pod has only one.
    pub container_name: String,
    /// The command to run in the container, followed by its arguments.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    pub tty: bool,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_match_upstream_json_without_defaults() {
        let request = LogRequest { uuid: "u".into(), pod_name: "p".into(), ..LogRequest::default() };
        assert_eq!(
            serde_json::to_value(&request).unwrap(),
            json!({"uuid": "u", "namespace": "", "podName": "p"})
        );
        let all = json!({
            "uuid": "u", "namespace": "n", "podName": "p", "container": "c", "follow": true, "tailLines": 1,
            "sinceSeconds": 2, "sinceTime": "2026-01-01T00:00:00Z", "timestamps": true, "previous": true,
            "insecureSkipTLSVerifyBackend": true, "limitBytes": 3,
        });
        let request: LogRequest = serde_json::from_value(all.clone()).unwrap();
        assert_eq!(serde_json::to_value(&request).unwrap(), all);

        let all = json!({
            "uuid": "u", "namespace": "n", "podName": "p", "containerName": "c", "command": ["sh", "-c"],
            "tty": true, "stdin": true, "stdout": true, "stderr": false,
        });
        let request: TerminalRequest = serde_json::from_value(all.clone()).unwrap();
        assert_eq!(serde_json::to_value(&request).unwrap(), all);
    }
}
