apiVersion: v2
name: cairn
description: An etcd-compatible key-value store, as a cluster that forms and heals itself
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.27.0-0"
