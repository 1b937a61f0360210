apiVersion: v2
name: cairn
description: An etcd-compatible key-value store, as a cluster that forms and heals itself
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.27.0-0"
