{{- /* Prints the plain manifests, with the fields that the replacements of kustomization.yaml set. */}}
{{- $files := list "manifests/*.yaml" }}
{{- if .Values.prometheusOperator }}{{ $files = append $files "prometheus-operator/nezha-*.yaml" }}{{ end }}
{{- with .Values.backup }}
  {{- if not (toString . | hasPrefix "s3://") }}{{ fail (printf "invalid backup: %v; use s3://BUCKET/PATH" .) }}{{ end }}
  {{- $files = append $files "backup/nezha-*.yaml" }}
{{- end }}
{{- range $path, $_ := join "," $files | printf "{%s}" | .Files.Glob }}
{{- range $.Files.Get $path | splitList "\n---\n" }}
{{- $object := fromYaml . }}
{{- if has $object.kind (list "StatefulSet" "Deployment" "Job") }}
  {{- $pod := $object.spec.template.spec }}
  {{- $container := first $pod.containers }}
  {{- $_ := set $container "image" $.Values.image }}
  {{- range $name, $value := pick $.Values "imagePullSecrets" "nodeSelector" "tolerations" }}{{ $_ := set $pod $name $value }}{{ end }}
  {{- if eq $object.kind "StatefulSet" }}
    {{- range list "replicas" "minReadySeconds" }}{{ $_ := set $object.spec . (get $.Values .) }}{{ end }}
    {{- range list "args" "resources" }}{{ $_ := set $container . (get $.Values .) }}{{ end }}
    {{- $_ := set (first $object.spec.volumeClaimTemplates) "spec" $.Values.volume }}
  {{- else if eq $object.kind "Deployment" }}
    {{- $_ := set $container "command" (append (initial $container.command) $.Values.backup) }}
    {{- $_ := set $container "args" $.Values.backupArgs }}
  {{- else }}
    {{- /* `helm --wait` fails if a Job is deleted early. The Job therefore remains, and each upgrade replaces it by a new one. */}}
    {{- $_ := unset $object.spec "ttlSecondsAfterFinished" }}
    {{- $hash := list $.Release.Revision $object | toJson | sha256sum | trunc 8 }}
    {{- $_ := set $object.metadata "name" (printf "%s-%s" $object.metadata.name $hash) }}
  {{- end }}
{{- end }}
---
{{ toYaml $object }}
{{- end }}
{{- end }}
