apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: nezha
  labels: {app.kubernetes.io/name: nezha}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
  # The alert rules and the dashboard select the job `nezha`.
  jobLabel: app.kubernetes.io/name
  podMetricsEndpoints:
    - port: metrics
      # The address of a pod changes with each restart, but its name does not.
      relabelings: [{action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}]
