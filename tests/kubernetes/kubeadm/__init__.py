"""The guides for kubeadm and Helm."""
