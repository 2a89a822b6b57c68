# A trial setup for kind or minikube: the built-in pocket decoder, small resource requests and no model download.
#   podman build -f deploy/Containerfile -t obelysk:0.3.0 . && kind load docker-image obelysk:0.3.0
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: obelysk
resources:
  - ../../base
configMapGenerator:
  - name: obelysk-model
    behavior: replace
    literals:
      - MODEL_SOURCE=built-in
      - MODEL_NAME=pocket
patches:
  - target: {kind: PersistentVolumeClaim, name: obelysk-models}
    patch: |-
      - op: replace
        path: /spec/accessModes
        value: [ReadWriteOnce]
      - op: replace
        path: /spec/resources/requests/storage
        value: 2Gi
  # The demo registers the pocket decoder, and shows that this machine proves and verifies.
  - target: {kind: Job, name: obelysk-register}
    patch: |-
      - op: replace
        path: /spec/template/spec/containers/0/args
        value:
          - test -f "$OBELYSK_HOME/models/$MODEL_NAME/registered.obr" || exec obelysk demo --nodes 1 --out /tmp/proof.obk
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value: {requests: {cpu: 500m, memory: 1Gi}}
  - target: {kind: StatefulSet, name: obelysk-coordinator}
    patch: |-
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value: {requests: {cpu: 250m, memory: 512Mi}}
  - target: {kind: Deployment, name: obelysk-node}
    patch: |-
      - op: replace
        path: /spec/replicas
        value: 2
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value: {requests: {cpu: 500m, memory: 1Gi}, limits: {cpu: "1"}}
