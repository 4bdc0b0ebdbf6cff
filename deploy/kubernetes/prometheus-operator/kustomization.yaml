# Monitoring with the Prometheus operator, whose CRDs must exist: `kubectl -n NAMESPACE apply -k deploy/kubernetes/prometheus-operator`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [nezha-monitor.yaml, nezha-rules.yaml]
