# No image can be pulled. kube-proxy and CoreDNS run as plain processes where a case needs them.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration:
  taints: []
  imagePullPolicy: Never
  ignorePreflightErrors: [SystemVerification, NumCPU]
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $version
controlPlaneEndpoint: $address
imageRepository: kubernetes.example.com
encryptionAlgorithm: ECDSA-P256
dns: {disabled: true}
proxy: {disabled: true}
# These would exit whenever the only member restarts, and then wait for their own leases.
controllerManager: {extraArgs: [{name: leader-elect, value: "false"}]}
scheduler: {extraArgs: [{name: leader-elect, value: "false"}]}
$etcd
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDNS: [$address]
# Without control groups, the limits of pods are not enforced.
featureGates: {KubeletInUserNamespace: true}
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: [none]
makeIPTablesUtilChains: false
# The swap space and the disk are the machine's.
failSwapOn: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 0%}
