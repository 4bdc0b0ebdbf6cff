# Empty Secrets, and a Job that fills them with a CA and two certificates. The Job does not change a filled Secret.
apiVersion: v1
kind: Secret
metadata:
  name: nezha-ca
  labels: {app.kubernetes.io/name: nezha}
---
apiVersion: v1
kind: Secret
metadata:
  name: nezha-member-tls
  labels: {app.kubernetes.io/name: nezha}
---
apiVersion: v1
kind: Secret
metadata:
  name: nezha-client-tls
  labels: {app.kubernetes.io/name: nezha}
---
# values.yaml replaces the empty fields.
apiVersion: batch/v1
kind: Job
metadata:
  name: nezha-certificates
  labels: {app.kubernetes.io/name: nezha}
spec:
  # The image of a Job cannot change, so the Job must be deleted before the next upgrade.
  ttlSecondsAfterFinished: 0
  # A failing Job retries for about an hour, and is then deleted.
  backoffLimit: 15
  template:
    metadata:
      labels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: certificates}
    spec:
      nodeSelector: {}
      tolerations: []
      serviceAccountName: nezha-certificates
      enableServiceLinks: false
      restartPolicy: OnFailure
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: fill-secrets
          image: ""
          args:
            - fill-secrets
            - --ca-secret=nezha-ca
            - --member-secret=nezha-member-tls
            - --client-secret=nezha-client-tls
            - --hosts=$(MEMBERS),$(SERVICE),localhost,127.0.0.1
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: MEMBERS, value: "*.nezha-members.$(NAMESPACE).svc,*.nezha-members.$(NAMESPACE).svc.cluster.local"}
            - {name: SERVICE, value: "nezha,nezha.$(NAMESPACE),nezha.$(NAMESPACE).svc,nezha.$(NAMESPACE).svc.cluster.local"}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
