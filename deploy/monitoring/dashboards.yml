# Directory of dashboards for Grafana in compose.yaml.
apiVersion: 1
providers:
  - {name: nezha, type: file, options: {path: /dashboards}}
