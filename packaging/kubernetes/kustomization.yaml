# Installs Phalanx with `kubectl apply -k`. docs/set-up/kubernetes.md has the steps, including the Secret.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: phalanx-system
labels:
  - pairs:
      app.kubernetes.io/name: phalanx
    includeSelectors: true
resources:
  - namespace.yaml
  - rbac.yaml
  - daemonset.yaml
# The ConfigMap's name includes a hash of the file, so applying a change restarts the members one at a time.
configMapGenerator:
  - name: phalanx
    files:
      - phalanx.toml
images:
  - name: phalanx
    # Replace these with the image's name and tag in your registry.
    newName: localhost/phalanx
    newTag: latest
