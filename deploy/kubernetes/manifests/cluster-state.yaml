# The members record here that the cluster exists. Pods with empty volumes then never create a new one.
apiVersion: v1
kind: ConfigMap
metadata:
  name: nezha-state
  labels: {app.kubernetes.io/name: nezha}
