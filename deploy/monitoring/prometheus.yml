# Prometheus for the cluster of compose.yaml: `deploy/compose.sh --profile monitoring up`.

global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files: [rules.yml]

scrape_configs:
  - job_name: nezha
    static_configs:
      - targets: ["n1:7379", "n2:7379", "n3:7379"]
