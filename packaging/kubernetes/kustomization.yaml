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
# The members watch the ConfigMap and reload, so its name stays the same.
configMapGenerator:
  - name: phalanx
    files:
      - phalanx.toml
    options:
      disableNameSuffixHash: true
images:
  - name: phalanx
    # Replace these with the image's name and tag in your registry.
    newName: localhost/phalanx
    newTag: latest
