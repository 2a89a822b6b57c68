# `obelysk serve` as a client of the cluster in `../base`, or of any other. See deploy/README.md for the steps.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: obelysk-serve
labels:
  - pairs:
      app.kubernetes.io/part-of: obelysk
resources:
  - serve.yaml
  - network.yaml
images:
  # Built by deploy/Containerfile. Set newName to the image's name in your registry.
  - name: obelysk
    newTag: "0.3.0"
