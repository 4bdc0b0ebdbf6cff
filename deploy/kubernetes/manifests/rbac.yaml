# The members may read the number of replicas, and record that the cluster exists.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: nezha
  labels: {app.kubernetes.io/name: nezha}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: nezha
  labels: {app.kubernetes.io/name: nezha}
rules:
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [nezha], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [nezha-state], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: nezha
  labels: {app.kubernetes.io/name: nezha}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: nezha}
subjects: [{kind: ServiceAccount, name: nezha}]
---
# The Job of certificates.yaml may fill its three Secrets.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: nezha-certificates
  labels: {app.kubernetes.io/name: nezha}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: nezha-certificates
  labels: {app.kubernetes.io/name: nezha}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [nezha-ca, nezha-member-tls, nezha-client-tls], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: nezha-certificates
  labels: {app.kubernetes.io/name: nezha}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: nezha-certificates}
subjects: [{kind: ServiceAccount, name: nezha-certificates}]
