# The members. values.yaml replaces the empty fields and the zeros.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: nezha
  labels: {app.kubernetes.io/name: nezha}
spec:
  replicas: 0
  minReadySeconds: 0
  serviceName: nezha-members
  # A member is ready only with a majority, so the pods must start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
  template:
    metadata:
      labels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "2381"}
    spec:
      nodeSelector: {}
      tolerations: []
      serviceAccountName: nezha
      enableServiceLinks: false
      # After scaling down, a member waits up to 20 s for its removal, and up to 10 s for its requests.
      terminationGracePeriodSeconds: 60
      # Not DoNotSchedule: it can block the restart of a pod whose volume is bound to a node or a zone.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
      # The scheduler ignores both constraints above on nodes that have no zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kvd
          image: ""
          args: []
          resources: {}
          # This Secret exists only during a restore: see docs/operating/kubernetes-recovery.md.
          envFrom: [{secretRef: {name: nezha-restore, optional: true}}]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: "nezha-members.$(NAMESPACE).svc"}
            - {name: KVD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # Not the root of the volume, which may contain lost+found.
            - {name: KVD_DATA_DIR, value: /data/nezha}
            # [::] accepts IPv4 and IPv6, and also works on a node without IPv6.
            - {name: KVD_LISTEN_CLIENT, value: "[::]:7379"}
            - {name: KVD_LISTEN_PEER, value: "[::]:7380"}
            - {name: KVD_LISTEN_METRICS_URLS, value: "http://[::]:2381"}
            - {name: KVD_ADVERTISE_CLIENT, value: "$(KVD_NAME).$(DOMAIN):7379"}
            - {name: KVD_ADVERTISE_PEER, value: "$(KVD_NAME).$(DOMAIN):7380"}
            # The same list for any number of replicas, so that scaling restarts no pod.
            - name: KVD_INITIAL_CLUSTER
              value: nezha-0=nezha-0.$(DOMAIN):7380,nezha-1=nezha-1.$(DOMAIN):7380,nezha-2=nezha-2.$(DOMAIN):7380
            - {name: KVD_INITIAL_CLUSTER_STATE, value: "configmap:nezha-state"}
            - {name: KVD_AUTO_MEMBERSHIP, value: "true"}
            - {name: KVD_CLUSTER_SIZE_FROM, value: "statefulset:nezha"}
            - {name: KVD_CERT_FILE, value: /tls/tls.crt}
            - {name: KVD_KEY_FILE, value: /tls/tls.key}
            - {name: KVD_TRUSTED_CA_FILE, value: /tls/ca.crt}
            - {name: KVD_PEER_CERT_FILE, value: /tls/tls.crt}
            - {name: KVD_PEER_KEY_FILE, value: /tls/tls.key}
            - {name: KVD_PEER_TRUSTED_CA_FILE, value: /tls/ca.crt}
            # Clients have certificates of the same CA, and must not act as members.
            - {name: KVD_PEER_CERT_ALLOWED_CN, value: nezha-member}
            # For `kubectl exec POD -- kvctl`.
            - {name: KVCTL_ENDPOINTS, value: "127.0.0.1:7379"}
            - {name: KVCTL_CERT, value: /tls/tls.crt}
            - {name: KVCTL_KEY, value: /tls/tls.key}
            - {name: KVCTL_CACERT, value: /tls/ca.crt}
          ports:
            - {name: client, containerPort: 7379}
            - {name: peer, containerPort: 7380}
            - {name: metrics, containerPort: 2381}
          # Allows 10 minutes for the start, so that the liveness probe does not interrupt the recovery of a large log.
          startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 600}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          # An election must not remove all members from the client Service.
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 3}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: nezha-member-tls
            # The kubelet starts the pod only when the Secret has these keys.
            items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}, {key: ca.crt, path: ca.crt}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {}
