# Tests of the alerts: promtool test rules test/alerts.yaml
rule_files:
  - ../manifests/observability/prometheus-rules.yaml
evaluation_interval: 1m
tests:
  - name: agents that never connect to a new principal ring
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 0x20}
      - {series: 'tiphys_principal_agent_connected{agent_name="a"}', values: 0x20}
      - {series: 'tiphys_principal_agent_state{agent_name="a",state="away",command="running"}', values: 1x20}
    promql_expr_test:
      - expr: &firing count by (alertname, agent_name, certificate, rollout) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TiphysFleetDisconnected"}', value: 1}
          - {labels: '{alertname="TiphysAgentDisconnected",agent_name="a"}', value: 1}

  - name: a wait for a dependency rings after an hour, unless its cluster is unreachable
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 1x90}
      - {series: 'argocd_app_condition{namespace="a",name="waits",condition="WaitingForDependency"}', values: 1x90}
      - {series: 'argocd_app_condition{namespace="a",name="mistyped",condition="DependencyError"}', values: 1x90}
      - {series: 'argocd_app_condition{namespace="a",name="slow",condition="WaitingForDependency"}', values: 1x40}
      - {series: 'argocd_app_condition{namespace="a",name="unordered",condition="DependencyWarning"}', values: 1x90}
      - {series: 'argocd_app_condition{namespace="b",name="waits",condition="WaitingForDependency"}', values: 1x90}
      - {series: 'argocd_app_condition{namespace="b",name="waits",condition="ClusterUnreachableError"}', values: 1x90}
    promql_expr_test:
      - {expr: *firing, eval_time: 55m, exp_samples: []}
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="TiphysDependencyStuck"}', value: 2}

  - name: an agent that three principals miss counts once
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 2x20}
      - {series: 'tiphys_principal_agent_connected{agent_name="a",instance="1"}', values: 0x20}
      - {series: 'tiphys_principal_agent_connected{agent_name="a",instance="2"}', values: 0x20}
      - {series: 'tiphys_principal_agent_connected{agent_name="a",instance="3"}', values: 0x20}
      - {series: 'tiphys_principal_agent_connected{agent_name="b",instance="1"}', values: 1x20}
      - {series: 'tiphys_principal_agent_connected{agent_name="c",instance="2"}', values: 1x20}
      # This principal has not heard of the session at the other one.
      - {series: 'tiphys_principal_agent_connected{agent_name="c",instance="3"}', values: 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TiphysAgentDisconnected",agent_name="a"}', value: 1}

  - name: sleeping clusters are quiet, and one that stays off for too long rings alone
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 0x60}
      - {series: 'tiphys_principal_agent_connected{agent_name="a"}', values: 0x60}
      - {series: 'tiphys_principal_agent_sleeping{agent_name="a"}', values: 1x29 stale}
      - {series: 'tiphys_principal_agent_connected{agent_name="b"}', values: 0x60}
      - {series: 'tiphys_principal_agent_sleeping{agent_name="b"}', values: 1x60}
      - {series: 'tiphys_principal_agent_connected{agent_name="c"}', values: 0x60}
      - {series: 'tiphys_principal_agent_sleeping{agent_name="c"}', values: 1x60}
      # A user has left a live view of this cluster open.
      - {series: 'argocd_principal_resource_proxy_errors_total{agent_name="b",reason="agent_disconnected"}', values: 0+1x60}
      - {series: 'tiphys_principal_resource_proxy_request_duration_seconds_count{code="5xx"}', values: 0+1x60}
    promql_expr_test:
      - {expr: *firing, eval_time: 29m, exp_samples: []}
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="TiphysAgentDisconnected",agent_name="a"}', value: 1}

  - name: the catalog of a sleeping cluster is not down, unlike the others
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 1x30}
      - {series: 'tiphys_principal_agent_sleeping{agent_name="a"}', values: 1x30}
      - {series: 'tiphys_catalog_leader{agent_name="a"}', values: 1x5}
      - {series: 'tiphys_catalog_leader{agent_name="b"}', values: 1x5}
      - {series: 'tiphys_catalog_leader{job="without-agent-name"}', values: 1x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="TiphysCatalogDown"}', value: 1}
          - {labels: '{alertname="TiphysCatalogDown",agent_name="b"}', value: 1}

  - name: an app of apps without Git access rings within two polls, and an older agent's later
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 2x20}
      - {series: 'tiphys_principal_unrendered_apps_of_apps{agent_name="a"}', values: 1x9 stale}
      - {series: 'tiphys_principal_renderings_total{agent_name="b",outcome="unknown"}', values: 0+1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="TiphysChildApplicationsNotRendered",agent_name="a"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TiphysManifestsNotRendered"}', value: 1}

  - name: a lost API server rings, its restart does not
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 2x20}
      - {series: 'tiphys_principal_agent_state{agent_name="a",state="unreachable",command="running"}', values: 1x20}
      - {series: 'tiphys_principal_agent_state{agent_name="b",state="unreachable",command="running"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TiphysClusterUnreachable",agent_name="a"}', value: 1}

  - name: a stalled controller rings, unless it recovers soon or its cluster is paused
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 3x20}
      - {series: 'tiphys_principal_agent_state{agent_name="a",state="stalled",command="running"}', values: 1x20}
      - {series: 'tiphys_principal_agent_state{agent_name="b",state="stalled",command="running"}', values: 1 1 stale}
      - {series: 'tiphys_principal_agent_state{agent_name="c",state="stalled",command="pause"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="TiphysControllerStalled",agent_name="a"}', value: 1}

  - name: a difference of Argo CD rings, unless the cluster is upgraded within an hour
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 3x70}
      - {series: 'tiphys_principal_agent_argocd_problems{agent_name="a",reason="SettingsDiffer"}', values: 2x70}
      - {series: 'tiphys_principal_agent_argocd_problems{agent_name="b",reason="VersionDiffers"}', values: 1x50 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="TiphysArgoCDDiffers",agent_name="a"}', value: 1}

  - name: a pause of one agent silences no other
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 3x500}
      - {series: 'agent_cluster_state{command="pause"}', values: 1x500}
      - {series: 'tiphys_principal_agent_connected{agent_name="a"}', values: 1x500}
      - {series: 'tiphys_principal_agent_state{agent_name="a",state="paused",command="pause"}', values: 1x500}
      - {series: 'tiphys_principal_outbox_oldest_seconds{agent_name="a"}', values: 400+60x500}
      - {series: 'tiphys_principal_agent_connected{agent_name="b"}', values: 1x20}
      - {series: 'tiphys_principal_agent_state{agent_name="b",state="stuck",command="running"}', values: 1x20}
      - {series: 'tiphys_principal_outbox_oldest_seconds{agent_name="b"}', values: 400+60x20}
      - {series: 'tiphys_principal_agent_state{agent_name="c",state="pausing",command="pause"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TiphysDeliveryStuck",agent_name="b"}', value: 1}
          - {labels: '{alertname="TiphysAgentNotPaused",agent_name="c"}', value: 1}
      - expr: *firing
        eval_time: 8h5m
        exp_samples:
          - {labels: '{alertname="TiphysFleetPaused"}', value: 1}

  - name: a pause that only its agent knows rings when it is forgotten
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 1x500}
      - {series: 'agent_cluster_state{command="pause"}', values: 0x500}
      - {series: 'tiphys_principal_agent_state{agent_name="a",state="paused",command="pause"}', values: 1x500}
    promql_expr_test:
      - expr: *firing
        eval_time: 8h5m
        exp_samples:
          - {labels: '{alertname="TiphysFleetPaused"}', value: 1}

  - name: a shutdown rings only when it is forgotten
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 0x500}
      - {series: 'agent_cluster_state{command="shutdown"}', values: 1x500}
      - {series: 'tiphys_principal_agent_connected{agent_name="a"}', values: 0x500}
      - {series: 'tiphys_principal_agent_state{agent_name="a",state="dormant",command="shutdown"}', values: 1x500}
      - {series: 'tiphys_principal_agent_connected{agent_name="b"}', values: 0x500}
      - {series: 'tiphys_principal_agent_state{agent_name="b",state="away",command="shutdown"}', values: 1x500}
    promql_expr_test:
      - {expr: *firing, eval_time: 7h, exp_samples: []}
      - expr: *firing
        eval_time: 8h5m
        exp_samples:
          - {labels: '{alertname="TiphysFleetShutDown"}', value: 1}

  - name: a certificate rings when it is due, not because it lives for a day
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 2x130}
      - {series: 'tiphys_principal_agent_certificate_expiry_timestamp_seconds{agent_name="a"}', values: 86400x130}
      - {series: 'tiphys_principal_agent_certificate_due_timestamp_seconds{agent_name="a"}', values: 69120x130}
      - {series: 'tiphys_principal_agent_certificate_expiry_timestamp_seconds{agent_name="b"}', values: 1209660x130}
      - {series: 'tiphys_principal_agent_certificate_due_timestamp_seconds{agent_name="b"}', values: 60x130}
      - {series: 'tiphys_certificate_expiry_timestamp_seconds{certificate="server"}', values: 86400x130}
      - {series: 'tiphys_certificate_due_timestamp_seconds{certificate="server"}', values: 69120x130}
      - {series: 'tiphys_certificate_expiry_timestamp_seconds{certificate="server-ca"}', values: 1209660x130}
      - {series: 'tiphys_certificate_due_timestamp_seconds{certificate="server-ca"}', values: 60x130}
    promql_expr_test:
      - expr: *firing
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="TiphysCertificateExpires",agent_name="b"}', value: 1}
          - {labels: '{alertname="TiphysCertificateExpires",certificate="server-ca"}', value: 1}

  - name: rollouts ring if they are not ready, rejected or stuck
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 1x60}
      - {series: 'tiphys_rollout_ready{rollout="typo"}', values: 0x60}
      - {series: 'tiphys_rollout_ready{rollout="free"}', values: 0x60}
      - {series: 'tiphys_rollout_state{rollout="free",state="released"}', values: 1x60}
      - {series: 'tiphys_rollout_state{rollout="bad",state="rolled-back"}', values: 1x60}
      - {series: 'tiphys_rollout_step_timestamp_seconds{rollout="bad"}', values: -90000x60}
      - {series: 'tiphys_rollout_state{rollout="old",state="progressing"}', values: 1x60}
      - {series: 'tiphys_rollout_step_timestamp_seconds{rollout="old"}', values: -90000x60}
      - {series: 'tiphys_rollout_state{rollout="young",state="progressing"}', values: 1x60}
      - {series: 'tiphys_rollout_step_timestamp_seconds{rollout="young"}', values: 0x60}
      - {series: 'tiphys_rollout_approval_due{rollout="young",wave="canary",approver="qa"}', values: _x10 1x50}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="TiphysRolloutApprovalDue",rollout="young"}', value: 1}
          - {labels: '{alertname="TiphysRolloutNotReady",rollout="typo"}', value: 1}
          - {labels: '{alertname="TiphysRolloutRejected",rollout="bad"}', value: 1}
          - {labels: '{alertname="TiphysRolloutStuck",rollout="old"}', value: 1}

  - name: an accepted change rings if it is broken or its latecomers stand still
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 1x60}
      - {series: 'tiphys_rollout_accepted_clusters{rollout="sick",state="broken"}', values: 2x60}
      - {series: 'tiphys_rollout_latecomers_waiting{rollout="halted"}', values: 1x60}
      - {series: 'tiphys_rollout_accepted_clusters{rollout="halted",state="late"}', values: 40x60}
      - {series: 'tiphys_rollout_latecomers_waiting{rollout="moving"}', values: 1x60}
      - {series: 'tiphys_rollout_accepted_clusters{rollout="moving",state="late"}', values: 100-1x60}
      - {series: 'tiphys_rollout_latecomers_waiting{rollout="asleep"}', values: 0x60}
      - {series: 'tiphys_rollout_accepted_clusters{rollout="asleep",state="late"}', values: 40x60}
      - {series: 'tiphys_rollout_accepted_clusters{rollout="asleep",state="broken"}', values: 0x60}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="TiphysRolloutBroken",rollout="sick"}', value: 1}
          - {labels: '{alertname="TiphysRolloutLatecomersWaiting",rollout="halted"}', value: 1}

  - name: a missing principal rings
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 1x5}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TiphysPrincipalDown"}', value: 1}

  - name: each counter of failures rings while it grows
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 1x60}
      - {series: 'tiphys_principal_peers{instance="1"}', values: 0x60}
      - {series: 'tiphys_principal_peers{instance="2"}', values: 1x60}
      - {series: 'argocd_agent_ha_replication_lag_seconds', values: 0+60x60}
      - {series: 'argocd_principal_agent_connections_total{agent_name="a"}', values: 0+1x60}
      - {series: 'tiphys_principal_agent_lag_seconds_bucket{agent_name="a",le="10"}', values: 0x60}
      - {series: 'tiphys_principal_agent_lag_seconds_bucket{agent_name="a",le="30"}', values: 0+1x60}
      - {series: 'tiphys_principal_agent_lag_seconds_bucket{agent_name="a",le="+Inf"}', values: 0+1x60}
      - {series: 'argocd_principal_event_writer_events_discarded_total{agent_name="a"}', values: 0+1x60}
      - {series: 'tiphys_principal_held_deletions{agent_name="a",reason="too-many"}', values: 3x60}
      - {series: 'tiphys_principal_authentication_failures_total{cause="token"}', values: 0+4x60}
      - {series: 'tiphys_principal_renderings_total{agent_name="a",outcome="unavailable"}', values: 0+1x60}
      - {series: 'tiphys_principal_renderings_total{agent_name="a",outcome="failed"}', values: 0+1x60}
      - {series: 'tiphys_principal_broker_up{broker="kafka"}', values: 0x60}
      - {series: 'tiphys_principal_broker_up{broker="nats"}', values: 1x60}
      - {series: 'tiphys_principal_kafka_records_total{topic="votes",outcome="dropped"}', values: 0+1x60}
      - {series: 'tiphys_principal_kafka_records_total{topic="topology",outcome="published"}', values: 0+1x60}
      - {series: 'tiphys_principal_resource_proxy_request_duration_seconds_count{code="5xx"}', values: 0+1x60}
      - {series: 'tiphys_principal_resource_proxy_request_duration_seconds_count{code="2xx"}', values: 0+9x60}
    promql_expr_test:
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="TiphysPrincipalIsolated"}', value: 1}
          - {labels: '{alertname="TiphysStandbyOutOfSync"}', value: 1}
          - {labels: '{alertname="TiphysAgentFlapping",agent_name="a"}', value: 1}
          - {labels: '{alertname="TiphysDeliverySlow",agent_name="a"}', value: 1}
          - {labels: '{alertname="TiphysEventsRefused",agent_name="a"}', value: 1}
          - {labels: '{alertname="TiphysDeletionsHeld",agent_name="a"}', value: 1}
          - {labels: '{alertname="TiphysLoginRefused"}', value: 1}
          - {labels: '{alertname="TiphysResourceProxyFailing"}', value: 1}
          - {labels: '{alertname="TiphysManifestsNotRendered"}', value: 1}
          - {labels: '{alertname="TiphysBrokerDown"}', value: 1}
          - {labels: '{alertname="TiphysKafkaRecordsDropped"}', value: 1}

  - name: a catalog rings when gone, without a leader, when full, and when writes or exports fail
    interval: 1m
    input_series:
      - {series: 'argocd_principal_connected_agents', values: 1x60}
      - {series: 'tiphys_catalog_leader{job="gone",instance="3"}', values: 1x20}
      - {series: 'tiphys_catalog_leader{job="sidecar",instance="4"}', values: 0x5}
      - {series: 'tiphys_catalog_has_leader{instance="1"}', values: 1x20 0x40}
      - {series: 'tiphys_catalog_has_leader{instance="2"}', values: 0x60}
      - {series: 'tiphys_agent_sync_errors_total{instance="1"}', values: 0x20 0+1x40}
      - {series: 'tiphys_catalog_stored_bytes{instance="1",kind="own"}', values: 50x20 95x40}
      - {series: 'tiphys_catalog_stored_limit_bytes{instance="1",kind="own"}', values: 100x60}
      - {series: 'tiphys_catalog_exports_too_large{instance="1"}', values: 0x60}
      - {series: 'tiphys_catalog_refused_imports{instance="1"}', values: 0x20 1x40}
    promql_expr_test:
      - {expr: *firing, eval_time: 19m, exp_samples: []}
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="TiphysCatalogDown"}', value: 1}
          - {labels: '{alertname="TiphysCatalogWithoutLeader"}', value: 1}
          - {labels: '{alertname="TiphysCatalogWritesFailing"}', value: 1}
          - {labels: '{alertname="TiphysCatalogFull"}', value: 1}
          - {labels: '{alertname="TiphysCatalogExportsMissing"}', value: 1}
