{{- include "cairn.defaults" . }}
{{- /*
Members whose pods are taken away leave the cluster first, or it would go on counting them.

An upgrade can look up the present number of pods. A rollback runs the hook that was rendered with its target, when that number
was not known yet, so this hook removes every surplus member that exists, up to the ninth.
*/}}
{{- $count := int .Values.replicaCount }}
{{- $before := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "cairn.fullname" .) }}
{{- $metadata := include "cairn.jobMetadata" . }}
{{- range $job := list
  (dict "name" "scale-down" "hook" "pre-upgrade" "from" (dig "spec" "replicas" $count ($before | default dict)))
  (dict "name" "roll-back" "hook" "pre-rollback" "from" 9)
}}
{{- if gt (int $job.from) $count }}
{{- $commands := list }}
{{- range untilStep $count (int $job.from) 1 | reverse }}
{{- $member := printf "%s-%d" (include "cairn.fullname" $) . }}
{{- $commands = append $commands (list "member" "remove" $member "--if-exists") }}
{{- end }}
{{- $pod := include "cairn.commands" (dict "root" $ "commands" $commands) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # `helm template | kubectl apply` creates hooks too, and the pod of an existing Job cannot be changed.
  name: {{ include "cairn.fullname" $ | trunc 43 | trimSuffix "-" }}-{{ $job.name }}-{{ print $metadata $pod | sha256sum | trunc 8 }}
  labels: {{ include "cairn.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $job.hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 20
  ttlSecondsAfterFinished: 86400
  template:
    {{- with $metadata }}
    metadata: {{ . }}
    {{- end }}
    spec:
      {{- $pod | nindent 6 }}
{{- end }}
{{- end }}
