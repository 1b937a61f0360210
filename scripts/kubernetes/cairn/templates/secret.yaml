{{- include "cairn.defaults" . }}
{{- if not .Values.auth.members.existingSecret }}
{{- $name := include "cairn.membersSecret" . }}
{{- $before := lookup "v1" "Secret" .Release.Namespace $name | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" . | nindent 4 }}
# Rendering without access to the cluster generates a new secret each time. Applying it fails instead of splitting the members.
immutable: true
data:
  {{ .Values.auth.members.existingSecretKey }}: {{ dig "data" (toString .Values.auth.members.existingSecretKey) (randAlphaNum 48 | b64enc) $before }}
{{- end }}
