# Limits the connections to the members, if the network plugin enforces policies. Outgoing connections remain open, because the
# addresses of the API server and of DNS differ between clusters.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nezha
  labels: {app.kubernetes.io/name: nezha}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7379}, {port: 7380}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
    # Labelled pods of this namespace, and all pods of labelled namespaces.
    - ports: [{port: 7379}]
      from:
        - podSelector: {matchLabels: {nezha-client: "true"}}
        - namespaceSelector: {matchLabels: {nezha-client: "true"}}
    - ports: [{port: 2381}]
      from:
        - podSelector: {matchLabels: {nezha-metrics: "true"}}
        - namespaceSelector: {matchLabels: {nezha-metrics: "true"}}
