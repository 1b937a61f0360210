{{- include "cairn.defaults" . }}
{{- $clients := include "cairn.scheme" (dict "root" . "kind" "client") }}
{{- $peers := include "cairn.scheme" (dict "root" . "kind" "peer") }}
{{- $name := include "cairn.fullname" . }}
{{- $domain := include "cairn.domain" . }}
{{- $ports := .Values.service.ports }}
{{- if lt (int .Values.replicaCount) 1 }}
{{- fail "replicaCount has to be 1 or more; `helm uninstall` stops all members and keeps their volumes" }}
{{- end }}
{{- $backup := .Values.backup }}
{{- if and $backup.url $backup.existingClaim }}
{{- fail "set either backup.url or backup.existingClaim" }}
{{- else if hasPrefix "file:" (toString $backup.url) }}
{{- fail "a folder in a pod is not shared and is lost with it; set backup.existingClaim instead of a file:// URL" }}
{{- else if and (not $backup.url) (not $backup.existingClaim) (or $backup.schedule $backup.retention $backup.compression $backup.drillSchedule $backup.credentialsSecret $backup.caSecret $backup.keySecret $backup.restoreIfEmpty) }}
{{- fail "the backup values have no effect without backup.url or backup.existingClaim" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ include "cairn.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ $name }}-headless
  # The first start needs all members at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "cairn.selector" . | nindent 6 }}
  {{- if .Values.persistence.enabled }}
  persistentVolumeClaimRetentionPolicy:
    {{- /* Kubernetes cannot tell a pause from a removal. Reused values of earlier charts have Delete, which was their default. */}}
    whenScaled: Retain
    whenDeleted: {{ (.Values.persistentVolumeClaimRetentionPolicy | default dict).whenDeleted | default "Retain" }}
  {{- end }}
  template:
    metadata: {{- include "cairn.podMetadata" (dict "root" . "selector" "cairn.selector") | nindent 6 }}
    spec:
      {{- include "cairn.podSettings" . | trim | nindent 6 }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        # One node should not take a quorum with it.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ include "cairn.selector" . | nindent 20 }}
        {{- end }}
      containers:
        {{- /* values.yaml explains the delay. minReadySeconds would not hold back a drain, since disruption budgets ignore it. */}}
        - {{ include "cairn.container" (dict "root" . "delay" (ternary 35 0 (gt (int .Values.replicaCount) 1))) | indent 10 | trim }}
          # The same for every member.
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/cairn/data
            - --join={{ include "cairn.peerUrls" . }}
            - --cluster-size={{ .Values.replicaCount }}
            - --listen-peer-urls={{ $peers }}://0.0.0.0:{{ $ports.peer }}
            - --initial-advertise-peer-urls={{ $peers }}://$(POD_NAME).{{ $domain }}:{{ $ports.peer }}
            - --listen-client-urls={{ $clients }}://0.0.0.0:{{ $ports.client }}
            - --advertise-client-urls={{ $clients }}://$(POD_NAME).{{ $domain }}:{{ $ports.client }}
            - --listen-metrics-urls=http://0.0.0.0:{{ $ports.metrics }}
            {{- with include "cairn.tlsFlags" . | trim }}{{ . | nindent 12 }}{{ end }}
            {{- if $backup.existingClaim }}
            - --backup-url=file:///backups
            {{- end }}
            {{- range $flag, $value := dict "url" $backup.url "schedule" $backup.schedule "retention" $backup.retention "compression" $backup.compression "drill-schedule" $backup.drillSchedule }}
            {{- if include "cairn.given" $value }}
            {{- /* YAML reads `off` as false. */}}
            - {{ printf "--backup-%s=%s" $flag (ternary "off" (include "cairn.plain" $value) (eq (toString $value) "false")) | quote }}
            {{- end }}
            {{- end }}
            {{- with $backup.restoreIfEmpty }}
            - --restore-if-empty={{ . }}
            {{- end }}
            {{- if $backup.keySecret }}
            - --backup-key-file=/backup-keys/{{ join ",/backup-keys/" $backup.keyNames }}
            {{- end }}
          {{- with $backup.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ include "cairn.text" . }}}
          {{- end }}
          env:
            {{- include "cairn.identityVariables" . | trim | nindent 12 }}
            # A new pod may join with the volume of a removed member. Images before this flag ignore the variable.
            - name: ETCD_REJOIN_TOKEN
              valueFrom:
                fieldRef:
                  fieldPath: metadata.uid
            {{- if $backup.caSecret }}
            # Trusted in addition to the public CAs in the image.
            - {name: SSL_CERT_FILE, value: /certs/backup/ca.crt}
            {{- end }}
            {{- with include "cairn.extraVariables" . | trim }}{{ . | nindent 12 }}{{ end }}
          ports:
            - {name: client, containerPort: {{ $ports.client }}}
            - {name: peer, containerPort: {{ $ports.peer }}}
            - {name: metrics, containerPort: {{ $ports.metrics }}}
          {{- if .Values.livenessProbe.enabled }}
          livenessProbe:
            tcpSocket: {port: peer}
            {{- toYaml (omit .Values.livenessProbe "enabled") | nindent 12 }}
          {{- end }}
          volumeMounts:
            {{- include "cairn.mounts" . | nindent 12 }}
            {{- if $backup.existingClaim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if $backup.keySecret }}
            - {name: backup-keys, mountPath: /backup-keys, readOnly: true}
            {{- end }}
            {{- if $backup.caSecret }}
            - {name: backup-ca, mountPath: /certs/backup, readOnly: true}
            {{- end }}
      volumes:
        {{- with $backup.existingClaim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ include "cairn.text" . }}}
        {{- end }}
        {{- with $backup.keySecret }}
        - name: backup-keys
          secret: {secretName: {{ include "cairn.text" . }}}
        {{- end }}
        {{- with $backup.caSecret }}
        - name: backup-ca
          secret: {secretName: {{ include "cairn.text" . }}}
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        - name: data
          emptyDir: {}
        {{- end }}
        {{- include "cairn.volumes" . | nindent 8 }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- with .Values.persistence.annotations }}
        annotations: {{- include "cairn.texts" . | nindent 10 }}
        {{- end }}
      spec:
        accessModes: {{ toYaml .Values.persistence.accessModes | nindent 10 }}
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ ternary "" . (eq (toString .) "-") | include "cairn.text" }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "cairn.text" .Values.persistence.size }}
  {{- end }}
