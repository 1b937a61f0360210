# The values of the chart's first release, which `helm upgrade --reuse-values` puts in place of values.yaml. Never edit.
replicaCount: 3
image:
  registry: ""
  repository: cairn
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []
nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local
auth:
  rbac:
    create: true
    rootPassword: ""
    existingSecret: ""
    existingSecretPasswordKey: etcd-root-password
  certManager:
    issuerName: ""
    issuerKind: Issuer
  client:
    secureTransport: false
    existingSecret: ""
    enableAuthentication: false
    certFilename: tls.crt
    certKeyFilename: tls.key
    caFilename: ca.crt
  peer:
    secureTransport: false
    existingSecret: ""
    certFilename: tls.crt
    certKeyFilename: tls.key
    caFilename: ca.crt
persistence:
  enabled: true
  storageClass: ""
  accessModes: [ReadWriteOnce]
  size: 8Gi
  annotations: {}
persistentVolumeClaimRetentionPolicy:
  whenScaled: Delete
  whenDeleted: Retain
extraEnvVars: []
resources: {}
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
podAnnotations: {}
podLabels: {}
priorityClassName: ""
terminationGracePeriodSeconds: 30
podSecurityContext:
  fsGroup: 1001
containerSecurityContext:
  runAsUser: 1001
  runAsGroup: 1001
  runAsNonRoot: true
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
livenessProbe:
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 3
pdb:
  create: true
  minAvailable: ""
  maxUnavailable: ""
service:
  type: ClusterIP
  annotations: {}
  ports:
    client: 2379
    peer: 2380
    metrics: 2381
