# All settings, for `kubectl apply -k` and for Helm.
# docs/operating/kubernetes.md describes the installation. Kustomize rejects empty values.

# The image, and thereby the version of Nezha.
image: nezha:dev
# For a private registry. With kubectl, also enable the last replacement in kustomization.yaml.
# imagePullSecrets: [{name: registry}]

# Number of members: 3, 5 or 7. The leader adds and removes members when it changes.
replicas: 3

# kvd sizes its caches by the memory limit: see docs/using/limits.md.
# A CPU limit would delay heartbeats and commits.
resources:
  requests: {cpu: 250m, memory: 2Gi}
  limits: {memory: 2Gi}

# The volume claim of each member. Add storageClassName to select a class other than the default one. Kubernetes rejects a change
# after the installation: see "Scale" in docs/operating/kubernetes.md.
volume:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}

# Further options of kvd, such as --history-bytes-max=4GiB.
args: [--log-format=text]

# Target of the continuous backup. The Secret nezha-backup has the credentials. With kubectl, also enable `components` in
# kustomization.yaml.
# backup: s3://BUCKET/PATH
# Options of `kvctl backup run`.
backupArgs: [--retention=7d]

# Pause between two pods of a rolling update. A restarted pod has a new address, and all members must know it before the next pod
# stops. Use at least the time for which the cluster's DNS caches an address: by default 30 s.
minReadySeconds: 30

# Placement of the pods. To reserve nodes for Nezha, give them the taint `nezha` and a label, and select this label.
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: nezha, operator: Exists, effect: NoSchedule}]

# Only for Helm: also install prometheus-operator/. With kubectl, apply that directory.
prometheusOperator: false

# Kustomize reads this file as an object, and does not install it.
apiVersion: nezha/v1
kind: Values
metadata:
  name: values
  annotations: {config.kubernetes.io/local-config: "true"}
