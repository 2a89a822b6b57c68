# Two servers that act as one, through a bucket. See deploy/README.md for the steps.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: obelysk-serve
resources:
  - ../serve
patches:
  - target: {kind: StatefulSet}
    patch: |
      - {op: replace, path: /spec/replicas, value: 2}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --shared=$(url)}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --shared-key=/var/lib/obelysk/shared.key}
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: obelysk-serve
      spec:
        template:
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution:
                  - weight: 100
                    podAffinityTerm:
                      topologyKey: kubernetes.io/hostname
                      labelSelector:
                        matchLabels:
                          app.kubernetes.io/name: obelysk-serve
            initContainers:
              - name: prepare
                volumeMounts:
                  - {name: shared, mountPath: /etc/obelysk-shared, readOnly: true}
            containers:
              - name: serve
                envFrom:
                  - secretRef: {name: obelysk-shared}
                # A new pod reads the whole log first.
                startupProbe:
                  failureThreshold: 360
            volumes:
              - name: shared
                secret:
                  secretName: obelysk-shared
                  items:
                    - {key: shared.key, path: shared.key}
