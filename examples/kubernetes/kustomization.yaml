# Weftnet with an image, a range and an MTU of your own.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../../deploy/kubernetes
images:
- name: localhost/weftnet
  newName: registry.example/weftnet
configMapGenerator:
- name: weave-net-settings
  namespace: kube-system
  literals:
  - IPALLOC_RANGE=10.48.0.0/12
  - WEAVE_MTU=1410
