{{- include "cairn.defaults" . }}
{{- if .Values.pdb.create }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "cairn.fullname" . }}
  labels: {{ include "cairn.labels" . | nindent 4 }}
spec:
  {{- if include "cairn.given" .Values.pdb.maxUnavailable }}
  maxUnavailable: {{ .Values.pdb.maxUnavailable }}
  {{- else if include "cairn.given" .Values.pdb.minAvailable }}
  minAvailable: {{ .Values.pdb.minAvailable }}
  {{- else }}
  # One or two members have none to spare, and their nodes are drained all the same.
  maxUnavailable: {{ max 1 (div (sub (int .Values.replicaCount) 1) 2) }}
  {{- end }}
  selector:
    matchLabels: {{ include "cairn.selector" . | nindent 6 }}
{{- end }}
