# Adds the continuous backup to the installation in the parent directory.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources: [nezha-backup.yaml]

replacements:
  - source: {kind: Values, fieldPath: backup}
    targets:
      - {select: {kind: Deployment}, fieldPaths: [spec.template.spec.containers.0.command.3]}
  - source: {kind: Values, fieldPath: backupArgs}
    targets:
      - {select: {kind: Deployment}, fieldPaths: [spec.template.spec.containers.0.args]}
