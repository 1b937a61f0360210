"""Suites that need kube-apiserver, kubelets or Helm."""
