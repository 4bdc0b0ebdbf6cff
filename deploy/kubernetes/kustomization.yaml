# Installs Nezha: `kubectl -n NAMESPACE apply -k deploy/kubernetes`. Change the settings in values.yaml.
#
# The Namespace is not among the resources, because `kubectl delete -k` would then delete the volume claims with it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - values.yaml
  - manifests/certificates.yaml
  - manifests/cluster-state.yaml
  - manifests/disruption-budget.yaml
  - manifests/network-policy.yaml
  - manifests/rbac.yaml
  - manifests/services.yaml
  - manifests/statefulset.yaml

# Enable this line together with `backup` in values.yaml.
# components: [backup]

# templates/manifests.yaml sets the same fields for Helm.
replacements:
  - source: {kind: Values, fieldPath: image}
    targets:
      - {select: {kind: StatefulSet}, fieldPaths: [spec.template.spec.containers.0.image]}
      - {select: {kind: Job}, fieldPaths: [spec.template.spec.containers.0.image]}
      - {select: {kind: Deployment}, fieldPaths: [spec.template.spec.containers.0.image]}
  - source: {kind: Values, fieldPath: replicas}
    targets:
      - {select: {kind: StatefulSet}, fieldPaths: [spec.replicas]}
  - source: {kind: Values, fieldPath: resources}
    targets:
      - {select: {kind: StatefulSet}, fieldPaths: [spec.template.spec.containers.0.resources]}
  - source: {kind: Values, fieldPath: volume}
    targets:
      - {select: {kind: StatefulSet}, fieldPaths: [spec.volumeClaimTemplates.0.spec]}
  - source: {kind: Values, fieldPath: args}
    targets:
      - {select: {kind: StatefulSet}, fieldPaths: [spec.template.spec.containers.0.args]}
  - source: {kind: Values, fieldPath: minReadySeconds}
    targets:
      - {select: {kind: StatefulSet}, fieldPaths: [spec.minReadySeconds]}
  - source: {kind: Values, fieldPath: nodeSelector}
    targets:
      - {select: {kind: StatefulSet}, fieldPaths: [spec.template.spec.nodeSelector]}
      - {select: {kind: Job}, fieldPaths: [spec.template.spec.nodeSelector]}
      - {select: {kind: Deployment}, fieldPaths: [spec.template.spec.nodeSelector]}
  - source: {kind: Values, fieldPath: tolerations}
    targets:
      - {select: {kind: StatefulSet}, fieldPaths: [spec.template.spec.tolerations]}
      - {select: {kind: Job}, fieldPaths: [spec.template.spec.tolerations]}
      - {select: {kind: Deployment}, fieldPaths: [spec.template.spec.tolerations]}
  # - source: {kind: Values, fieldPath: imagePullSecrets}
  #   targets:
  #     - {select: {kind: StatefulSet}, fieldPaths: [spec.template.spec.imagePullSecrets], options: {create: true}}
  #     - {select: {kind: Job}, fieldPaths: [spec.template.spec.imagePullSecrets], options: {create: true}}
  #     - {select: {kind: Deployment}, fieldPaths: [spec.template.spec.imagePullSecrets], options: {create: true}}
