# A cluster with one coordinator, its nodes and a shared model. Apply it with `kubectl apply -k deploy/kubernetes/base`;
# see deploy/README.md for the steps before and after.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: obelysk
labels:
  - pairs:
      app.kubernetes.io/part-of: obelysk
resources:
  - namespace.yaml
  - model.yaml
  - coordinator.yaml
  - node.yaml
  - network.yaml
  - join-token.yaml
images:
  # Built by deploy/Containerfile. Set newName to the image's name in your registry.
  - name: obelysk
    newTag: "0.3.0"
configMapGenerator:
  - name: obelysk-model
    literals:
      - MODEL_SOURCE=hf:sentence-transformers/all-MiniLM-L6-v2
      - MODEL_NAME=minilm
  - name: obelysk-coordinator
    files:
      - coordinator.toml
  - name: obelysk-node
    files:
      - node.toml
  - name: obelysk-scripts
    files:
      - join_token.py
patches:
  # A Job's template is immutable, so each new one needs a new name, which deploy/check prints. Overlays can still select
  # the Job as obelysk-register.
  - target: {kind: Job, name: obelysk-register}
    patch: |-
      - op: replace
        path: /metadata/name
        value: obelysk-register-dcc28e8e
