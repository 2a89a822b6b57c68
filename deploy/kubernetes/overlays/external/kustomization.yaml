# Exposes the coordinator to nodes and clients outside Kubernetes. Their tokens must contain the external address:
# `obelysk cluster token create --address HOST:7450`, or `--address TCP_HOST:443` for machines without UDP.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: obelysk
resources:
  - ../../base
  - service.yaml
patches:
  - target: {kind: NetworkPolicy, name: to-the-coordinator}
    patch: |-
      - op: replace
        path: /spec/ingress
        value:
          - ports:
              - {protocol: UDP, port: 7450}
              - {protocol: TCP, port: 7450}
