{{/* What the pods of members and of read replicas have in common. */}}

{{- define "cairn.podSettings" -}}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.serviceAccount.name }}
serviceAccountName: {{ include "cairn.text" . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
securityContext: {{ toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- include "cairn.texts" . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "cairn.tlsFlags" -}}
{{- $client := include "cairn.certificates" (dict "root" . "kind" "client") }}
{{- $peer := include "cairn.certificates" (dict "root" . "kind" "peer") }}
{{- if $client }}
{{- with .Values.auth.client }}
- --cert-file=/certs/client/{{ .certFilename }}
- --key-file=/certs/client/{{ .certKeyFilename }}
- --trusted-ca-file=/certs/client/{{ .caFilename }}
- --client-cert-auth={{ .enableAuthentication }}
{{- end }}
{{- end }}
{{- if $peer }}
{{- with .Values.auth.peer }}
- --peer-cert-file=/certs/peer/{{ .certFilename }}
- --peer-key-file=/certs/peer/{{ .certKeyFilename }}
- --peer-trusted-ca-file=/certs/peer/{{ .caFilename }}
- --peer-client-cert-auth=true
{{- with include "cairn.peerName" $ }}
- --peer-cert-allowed-cn={{ . }}
{{- end }}
# Pods change their addresses, so the certificate alone identifies a member.
- --peer-skip-client-san-verification=true
{{- end }}
{{- end }}
{{- end -}}

{{- define "cairn.identityVariables" -}}
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
# Members need it to join, and sign their peer requests with it.
- name: MEMBERS_SECRET
  valueFrom:
    secretKeyRef:
      name: {{ include "cairn.membersSecret" . }}
      key: {{ .Values.auth.members.existingSecretKey }}
- name: ETCD_CLUSTER_SECRET
  value: $(MEMBERS_SECRET){{ if .Values.auth.members.acceptUnsigned }},unsigned{{ end }}
{{- end -}}

{{- define "cairn.extraVariables" -}}
{{- range .Values.extraEnvVars }}
{{- $variable := . }}
{{- if hasKey . "value" }}
{{- $variable = merge (dict "value" (include "cairn.plain" .value)) . }}
{{- end }}
- {{ toJson $variable }}
{{- end }}
{{- end -}}
