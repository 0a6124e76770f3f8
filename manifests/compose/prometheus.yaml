# For the Prometheus of ../compose.yaml. Paths are relative to this file in the container.
global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files: [rules.yaml]

scrape_configs:
  - job_name: tiphys-demo
    file_sd_configs:
      # The demo chooses free ports, and lists them here while it runs.
      - files: [logs/prometheus-targets.json]
        # Docker Desktop does not always pass on changes of files.
        refresh_interval: 5s
