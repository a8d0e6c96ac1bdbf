# Weftnet with a range, an MTU and a password of your own. Generate the password once, and keep it
# out of version control: (umask 077; openssl rand -base64 32 | tr -d '\n' > weave-passwd)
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
secretGenerator:
- name: weave-passwd
  namespace: kube-system
  files:
  - weave-passwd
