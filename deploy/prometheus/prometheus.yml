# Example Prometheus configuration for DRIGS. Scrape every controller, because any of them can be the leader.
rule_files: [drigs.rules.yml]

scrape_configs:
  - job_name: drigs
    scrape_interval: 15s
    scheme: https
    tls_config:
      ca_file: drigs-ca.pem  # from `drigs cluster ca`
    static_configs:
      - targets: ["ctl1:8000", "ctl2:8000", "ctl3:8000"]
