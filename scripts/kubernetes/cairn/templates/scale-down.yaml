{{- include "cairn.defaults" . }}
{{- /* Members that an upgrade takes away leave the cluster first, or it would go on counting them. */}}
{{- $before := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "cairn.fullname" .) }}
{{- $replicas := int (dig "spec" "replicas" .Values.replicaCount ($before | default dict)) }}
{{- if gt $replicas (int .Values.replicaCount) }}
{{- $login := list }}
{{- if include "cairn.passwordSecret" . }}
{{- $login = list "--user=root:$(ROOT_PASSWORD)" }}
{{- end }}
{{- $commands := list }}
{{- range $step := until (int (sub $replicas .Values.replicaCount)) }}
{{- $member := printf "%s-%d" (include "cairn.fullname" $) (sub (sub $replicas $step) 1) }}
{{- $commands = append $commands (concat (list "member" "remove" $member "--if-exists") $login) }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "cairn.fullname" . }}-scale-down
  labels: {{ include "cairn.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 20
  template:
    spec:
      {{- include "cairn.commands" (dict "root" . "commands" $commands) | nindent 6 }}
{{- end }}
