# A drain evicts a member only while all others are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nezha
  labels: {app.kubernetes.io/name: nezha}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
