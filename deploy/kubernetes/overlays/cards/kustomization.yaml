# Runs nodes on GPUs, one per pod. The machines need NVIDIA's driver, container toolkit and device plugin, as installed
# by cloud providers or the GPU Operator.
#   podman build -f deploy/Containerfile --target gpu -t obelysk-cards:0.3.0 .
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: obelysk
resources:
  - ../../base
images:
  # Set newName to the image's name in your registry.
  - name: obelysk-cards
    newTag: "0.3.0"
patches:
  - target: {kind: Deployment, name: obelysk-node}
    patch: |-
      # There may be no spare GPU for a new pod until an old one has left.
      - op: replace
        path: /spec/strategy/rollingUpdate/maxUnavailable
        value: 1
      - op: replace
        path: /spec/template/spec/containers/0/image
        value: obelysk-cards
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: --device
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: cuda:0
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value:
          requests: {cpu: "8", memory: 32Gi}
          limits: {cpu: "8", memory: 64Gi, nvidia.com/gpu: "1"}
