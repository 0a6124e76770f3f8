# Alerts for a principal, its agents and catalogs, in the format of Prometheus' rule_files. For the Prometheus Operator, put `groups`
# under the spec of a PrometheusRule. Each alert has a runbook at runbook_url. Labels that your Prometheus adds (job,
# namespace, instance) are kept if they identify the source.
groups:
  - name: tiphys
    rules:
      - alert: TiphysPrincipalDown
        expr: absent(argocd_principal_connected_agents) unless on() argocd_agent_ha_state{state="standby"} == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No principal is running, or its metrics cannot be read
          description: Nothing reaches the agents and no status comes back. Clusters go on with what they have.
          runbook_url: docs/src/runbooks.md#tiphysprincipaldown
      - alert: TiphysPrincipalIsolated
        expr: tiphys_principal_peers < scalar(count(tiphys_principal_peers)) - 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A principal is not connected to all others
          description: It reaches {{ $value }} other principals. Requests for clusters whose agents are elsewhere fail.
          runbook_url: docs/src/runbooks.md#tiphysprincipalisolated
      - alert: TiphysStandbyOutOfSync
        expr: argocd_agent_ha_replication_lag_seconds > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The standby does not have the newest resources
          description: It was last in sync {{ $value | humanizeDuration }} ago. If it takes over now, later changes are lost.
          runbook_url: docs/src/runbooks.md#tiphysstandbyoutofsync
      - alert: TiphysFleetDisconnected
        # Each of several principals reports an agent that is disconnected. A sleeping cluster counts as connected: without
        # those, a single missing cluster could be the majority at night.
        expr: >-
          avg((max by (agent_name) (tiphys_principal_agent_sleeping) or max by (agent_name) (tiphys_principal_agent_connected))
          unless on (agent_name) tiphys_principal_agent_state{command="shutdown"}) < 0.5
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: More than half of the agents are not connected
          description: Only {{ $value | humanizePercentage }} of the agents are connected or sleeping.
          runbook_url: docs/src/runbooks.md#tiphysfleetdisconnected
      - alert: TiphysAgentDisconnected
        expr: >-
          max by (agent_name) (tiphys_principal_agent_connected) == 0
          unless on (agent_name) tiphys_principal_agent_state{command="shutdown"}
          unless on (agent_name) tiphys_principal_agent_sleeping
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Agent {{ $labels.agent_name }} is not connected
          description: Changes wait for it. Its cluster goes on with what it has.
          runbook_url: docs/src/runbooks.md#tiphysagentdisconnected
      - alert: TiphysClusterUnreachable
        expr: max by (agent_name) (tiphys_principal_agent_state{state="unreachable"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Agent {{ $labels.agent_name }} is connected, and cannot use the API server of its cluster
          description: Changes and pauses do not reach the cluster, and the status of its Applications is outdated.
          runbook_url: docs/src/runbooks.md#tiphysclusterunreachable
      - alert: TiphysControllerStalled
        # Operators scale the controller down on purpose to enforce a pause.
        expr: max by (agent_name) (tiphys_principal_agent_state{state="stalled",command="running"})
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The application controller of agent {{ $labels.agent_name }} is stalled
          description: Its cluster neither compares nor syncs its Applications, and their status is outdated.
          runbook_url: docs/src/runbooks.md#tiphyscontrollerstalled
      - alert: TiphysArgoCDDiffers
        # The hour leaves time to upgrade the clusters after the control plane.
        expr: max by (agent_name, reason) (tiphys_principal_agent_argocd_problems)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The Argo CD of agent {{ $labels.agent_name }} differs from the control plane's ({{ $labels.reason }})
          description: Its cluster can deploy, compare or refuse other things than the control plane's Argo CD would.
          runbook_url: docs/src/runbooks.md#tiphysargocddiffers
      - alert: TiphysAgentFlapping
        expr: increase(argocd_principal_agent_connections_total[15m]) > 5
        labels:
          severity: warning
        annotations:
          summary: Agent {{ $labels.agent_name }} connects again and again
          description: It has opened {{ $value | humanize }} streams within 15 minutes.
          runbook_url: docs/src/runbooks.md#tiphysagentflapping
      - alert: TiphysDeliveryStuck
        expr: >-
          max by (agent_name) (tiphys_principal_outbox_oldest_seconds)
          and on (agent_name) tiphys_principal_agent_state{state="stuck"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Agent {{ $labels.agent_name }} is connected and does not acknowledge a change
          description: The oldest change that it has yet to acknowledge is {{ $value | humanizeDuration }} old.
          runbook_url: docs/src/runbooks.md#tiphysdeliverystuck
      - alert: TiphysFleetPaused
        expr: max(agent_cluster_state{command="pause"} or tiphys_principal_agent_state{command="pause"}) == 1
        for: 8h
        labels:
          severity: warning
        annotations:
          summary: Agents have been paused for 8 hours
          description: Changes wait, and no cluster of these agents deploys by itself. The pause may have been forgotten.
          runbook_url: docs/src/runbooks.md#tiphysfleetpaused
      - alert: TiphysFleetShutDown
        expr: max(agent_cluster_state{command="shutdown"}) == 1
        for: 8h
        labels:
          severity: warning
        annotations:
          summary: Agents have been shut down for 8 hours
          description: Changes wait, and no status comes back from their clusters. The shutdown may have been forgotten.
          runbook_url: docs/src/runbooks.md#tiphysfleetshutdown
      - alert: TiphysAgentNotPaused
        expr: max by (agent_name) (tiphys_principal_agent_state{state="pausing"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Agent {{ $labels.agent_name }} is connected, and its cluster does not come to a pause
          description: Its cluster may go on deploying.
          runbook_url: docs/src/runbooks.md#tiphysagentnotpaused
      - alert: TiphysDeliverySlow
        expr: >-
          histogram_quantile(0.99, sum by (le, agent_name) (rate(tiphys_principal_agent_lag_seconds_bucket[10m]))) > 10
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Changes take long to arrive at agent {{ $labels.agent_name }}
          description: One of a hundred takes more than {{ $value | humanizeDuration }} until it is acknowledged.
          runbook_url: docs/src/runbooks.md#tiphysdeliveryslow
      - alert: TiphysEventsRefused
        expr: >-
          sum by (agent_name, resource_type) (increase(argocd_principal_event_writer_events_discarded_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: Agent {{ $labels.agent_name }} refuses {{ $labels.resource_type }} resources
          description: It has refused {{ $value | humanize }} events within 15 minutes.
          runbook_url: docs/src/runbooks.md#tiphyseventsrefused
      - alert: TiphysDeletionsHeld
        expr: sum by (agent_name, reason) (tiphys_principal_held_deletions) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Resources on the cluster of agent {{ $labels.agent_name }} are kept until somebody decides ({{ $labels.reason }})
          description: >-
            {{ $value | humanize }} copies are neither updated nor deleted, because a mistake may be the cause. Their workloads
            run on.
          runbook_url: docs/src/runbooks.md#tiphysdeletionsheld
      - alert: TiphysDependencyStuck
        # An Application keeps its last conditions during an outage of its cluster, which has alerts of its own.
        expr: >-
          max by (namespace, name) (argocd_app_condition{condition=~"WaitingForDependency|DependencyError"})
          unless on (namespace, name) argocd_app_condition{condition=~"ClusterUnreachableError|ControllerStalledError"}
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Application {{ $labels.namespace }}/{{ $labels.name }} has waited for another Application for an hour
          description: Its first deployment, a change or its deletion is held back. If it runs, it keeps its version.
          runbook_url: docs/src/runbooks.md#tiphysdependencystuck
      - alert: TiphysRolloutNotReady
        expr: max by (rollout) (tiphys_rollout_ready) == 0 unless on (rollout) tiphys_rollout_state{state="released"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Rollout {{ $labels.rollout }} takes no steps
          description: >-
            It has a mistake, is deleted, has no connected canary, or its scout cannot render the newest commit. Clusters that it
            holds get no changes; if it has never been ready, it holds none.
          runbook_url: docs/src/runbooks.md#tiphysrolloutnotready
      - alert: TiphysRolloutRejected
        expr: max by (rollout) (tiphys_rollout_state{state=~"rejected|rolled-back"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Rollout {{ $labels.rollout }} has rejected a change
          description: Later waves do not get it. Unless it is rolled back, the clusters that have it keep it.
          runbook_url: docs/src/runbooks.md#tiphysrolloutrejected
      - alert: TiphysRolloutApprovalDue
        expr: max by (rollout, wave, approver) (tiphys_rollout_approval_due) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Rollout {{ $labels.rollout }} waits for the approval of {{ $labels.approver }}
          description: Wave {{ $labels.wave }} is healthy with the change. Later waves get it after the approval.
          runbook_url: docs/src/runbooks.md#tiphysrolloutapprovaldue
      - alert: TiphysRolloutStuck
        expr: >-
          time() - max by (rollout) (tiphys_rollout_step_timestamp_seconds) > 24 * 3600
          and on (rollout) tiphys_rollout_state{state="progressing"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A wave of rollout {{ $labels.rollout }} is undecided
          description: It has been open for {{ $value | humanizeDuration }}. Later waves wait for it, and newer commits may, too.
          runbook_url: docs/src/runbooks.md#tiphysrolloutstuck
      - alert: TiphysRolloutBroken
        # A container in a crash loop is ready for a moment after each restart.
        expr: max by (rollout) (max_over_time(tiphys_rollout_accepted_clusters{state="broken"}[2m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The accepted change of rollout {{ $labels.rollout }} is broken on {{ $value }} of its clusters
          description: They are Degraded, have failed to sync, or have been unhealthy for healthTimeout. The change stays accepted.
          runbook_url: docs/src/runbooks.md#tiphysrolloutbroken
      - alert: TiphysRolloutLatecomersWaiting
        # Under maxParallel, latecomers wait for their turn, but their number keeps falling.
        expr: >-
          max by (rollout) (tiphys_rollout_latecomers_waiting) > 0
          unless on (rollout) delta(tiphys_rollout_accepted_clusters{state="late"}[30m]) < 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Rollout {{ $labels.rollout }} keeps its accepted change from clusters that have missed it
          description: They stay on an older version, because other clusters are not healthy with the change.
          runbook_url: docs/src/runbooks.md#tiphysrolloutlatecomerswaiting
      - alert: TiphysLoginRefused
        expr: >-
          sum by (cause) (rate(tiphys_principal_authentication_failures_total[10m])) > 0.05
          or sum by (cause) (rate(tiphys_principal_handshake_failures_total{cause!="closed"}[10m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Somebody is refused again and again who wants to connect as an agent: {{ $labels.cause }}"
          description: An agent's certificate may have ended or may be of another CA, or a stranger is trying.
          runbook_url: docs/src/runbooks.md#tiphysloginrefused
      - alert: TiphysCertificateExpires
        expr: >-
          (tiphys_certificate_expiry_timestamp_seconds - time()
          and tiphys_certificate_due_timestamp_seconds < time())
          or (tiphys_principal_agent_certificate_expiry_timestamp_seconds - time()
          and tiphys_principal_agent_certificate_due_timestamp_seconds < time())
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The certificate {{ $labels.certificate }}{{ $labels.agent_name }} expires soon
          description: It expires in {{ $value | humanizeDuration }}. Then nobody can connect with it, or be reached by it.
          runbook_url: docs/src/runbooks.md#tiphyscertificateexpires
      - alert: TiphysChildApplicationsNotRendered
        expr: max by (agent_name) (tiphys_principal_unrendered_apps_of_apps) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: An app of apps does not work on the cluster of agent {{ $labels.agent_name }}, which has no Git access
          description: Its child Applications neither deploy nor heal, although it may report Synced and Healthy.
          runbook_url: docs/src/runbooks.md#tiphyschildapplicationsnotrendered
      - alert: TiphysResourceProxyFailing
        # Requests for a sleeping cluster are expected to fail.
        expr: >-
          (sum(rate(tiphys_principal_resource_proxy_request_duration_seconds_count{code="5xx"}[10m]))
          - (sum(rate(argocd_principal_resource_proxy_errors_total{reason="agent_disconnected"}[10m])
          and on (agent_name) max_over_time(tiphys_principal_agent_sleeping[10m])) or vector(0)))
          / sum(rate(tiphys_principal_resource_proxy_request_duration_seconds_count[10m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Requests to the API of agents' clusters fail
          description: "{{ $value | humanizePercentage }} of the requests through the resource proxy fail with a server error."
          runbook_url: docs/src/runbooks.md#tiphysresourceproxyfailing
      - alert: TiphysManifestsNotRendered
        expr: sum by (outcome) (increase(tiphys_principal_renderings_total{outcome=~"unavailable|disabled|refused|unknown"}[6m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Clusters without Git access get no new commits: {{ $labels.outcome }}"
          description: They go on healing with the manifests that they have stored.
          runbook_url: docs/src/runbooks.md#tiphysmanifestsnotrendered
      - alert: TiphysBrokerDown
        expr: tiphys_principal_broker_up == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A principal cannot use its broker: {{ $labels.broker }}"
          description: Its log names the cause and the remedy.
          runbook_url: docs/src/runbooks.md#tiphysbrokerdown
      - alert: TiphysKafkaRecordsDropped
        expr: sum by (topic) (increase(tiphys_principal_kafka_records_total{outcome="dropped"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Records for Kafka are lost: {{ $labels.topic }}"
          description: Kafka has been down or slow for longer than the principal can buffer.
          runbook_url: docs/src/runbooks.md#tiphyskafkarecordsdropped
      - alert: TiphysCatalogDown
        # A sleeping cluster is exempt if your Prometheus gives the series of its catalog the label agent_name.
        expr: >-
          max without (instance, pod) (max_over_time(tiphys_catalog_leader[1h])) == 1
          unless max without (instance, pod) (tiphys_catalog_leader)
          unless on (agent_name) tiphys_principal_agent_sleeping
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No catalog of a cluster can be scraped
          description: Its clients get no answers, and other clusters still take its exports for healthy.
          runbook_url: docs/src/runbooks.md#tiphyscatalogdown
      - alert: TiphysCatalogWithoutLeader
        expr: max without (instance, pod) (tiphys_catalog_has_leader) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No catalog runs the health checks
          description: Registered services keep their last status, and the exports of this cluster stand still.
          runbook_url: docs/src/runbooks.md#tiphyscatalogwithoutleader
      - alert: TiphysCatalogWritesFailing
        expr: sum without (instance, pod) (rate(tiphys_agent_sync_errors_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The catalog cannot write to its API server
          description: Registrations, keys and results of checks are not stored. Reads are served.
          runbook_url: docs/src/runbooks.md#tiphyscatalogwritesfailing
      - alert: TiphysCatalogFull
        expr: max without (instance, pod) (tiphys_catalog_stored_bytes / tiphys_catalog_stored_limit_bytes) > 0.9
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The catalog is nearly full: {{ $labels.kind }}"
          description: It uses {{ $value | humanizePercentage }} of that share of its memory, and refuses what does not fit.
          runbook_url: docs/src/runbooks.md#tiphyscatalogfull
      - alert: TiphysCatalogExportsMissing
        expr: >-
          max without (instance, pod) (tiphys_catalog_exports_too_large) > 0
          or max without (instance, pod) (tiphys_catalog_refused_imports) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Exports do not reach other clusters
          description: This cluster's exports are too large, or it refuses those of another.
          runbook_url: docs/src/runbooks.md#tiphyscatalogexportsmissing
