# Nodes and clients outside of Kubernetes, rented machines for example: the coordinator gets an address of its own. Tokens for them
# must name it: `obelysk token create --address HOST:7450`, and for machines without UDP `--address TCP_HOST:443`.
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
