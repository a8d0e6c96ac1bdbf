apiVersion: v2
name: weftnet
description: Weftnet as the pod network of a Kubernetes cluster, with network policy
type: application
keywords: [cni, network-policy, overlay, weave-net]
version: 0.7.0-dev0
appVersion: 0.7.0.dev0
