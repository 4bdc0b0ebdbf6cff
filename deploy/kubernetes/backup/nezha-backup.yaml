# The continuous backup. values.yaml replaces the empty fields.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nezha-backup
  labels: {app.kubernetes.io/name: nezha}
spec:
  # During an update, the new pod waits until the old one has ended.
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: backup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: backup, nezha-client: "true"}
    spec:
      nodeSelector: {}
      tolerations: []
      serviceAccountName: nezha-backup
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backup
          image: ""
          command: [kvctl, backup, run, ""]
          args: []
          # The variables of S3. A service account with a role of the cloud needs none.
          envFrom: [{secretRef: {name: nezha-backup, optional: true}}]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: "nezha-members.$(NAMESPACE).svc"}
            # Not the client Service: a snapshot must continue at the same member after a lost connection.
            - {name: KVCTL_ENDPOINTS, value: "nezha-0.$(DOMAIN):7379,nezha-1.$(DOMAIN):7379,nezha-2.$(DOMAIN):7379"}
            - {name: KVCTL_CERT, value: /tls/tls.crt}
            - {name: KVCTL_KEY, value: /tls/tls.key}
            - {name: KVCTL_CACERT, value: /tls/ca.crt}
          resources:
            requests: {cpu: 50m, memory: 256Mi}
            limits: {memory: 1Gi}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            # The certificate of the user root.
            secretName: nezha-client-tls
            items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}, {key: ca.crt, path: ca.crt}]
---
# This account has no permissions in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: nezha-backup
  labels: {app.kubernetes.io/name: nezha}
---
# Admits no connections to the pod.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nezha-backup
  labels: {app.kubernetes.io/name: nezha}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: backup}
  policyTypes: [Ingress]
