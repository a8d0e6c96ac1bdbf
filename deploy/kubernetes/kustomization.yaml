# A base for a kustomization of your own, which names your image, password and settings:
# docs/operate/kubernetes.md has one.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- weave-net.yaml
