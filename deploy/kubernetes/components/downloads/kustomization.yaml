# Replaces the shared volume and its Job: nodes download the models that are pushed or that the cluster registers. The
# disks are sized for docs/guides/large-models.md. Use it for a new cluster, because the coordinator's volume differs.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - network.yaml
patches:
  - patch: |-
      {$patch: delete, apiVersion: batch/v1, kind: Job, metadata: {name: obelysk-register}}
  - patch: |-
      {$patch: delete, apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: obelysk-models}}
  - patch: |-
      {$patch: delete, apiVersion: v1, kind: ConfigMap, metadata: {name: obelysk-model}}
  - patch: |-
      {$patch: delete, apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: from-the-register-job}}
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: obelysk-coordinator
      spec:
        template:
          spec:
            initContainers:
              - {name: wait-for-model, $patch: delete}
            containers:
              - name: coordinator
                # For `model register`, which is run in this container.
                env:
                  # Nodes get links that the hub signs, not this token.
                  - name: HF_TOKEN
                    valueFrom:
                      secretKeyRef: {name: obelysk-hub, key: token, optional: true}
                volumeMounts:
                  - {mountPath: /var/lib/obelysk/models, $patch: delete}
            volumes:
              - {name: models, $patch: delete}
  - target: {kind: StatefulSet, name: obelysk-coordinator}
    patch: |-
      - op: replace
        path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage
        value: 200Gi
  - patch: |-
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: obelysk-node
      spec:
        template:
          spec:
            initContainers:
              - {name: wait-for-model, $patch: delete}
            containers:
              - name: node
                volumeMounts:
                  - {mountPath: /var/lib/obelysk/models, $patch: delete}
            volumes:
              - {name: models, $patch: delete}
              # Created and deleted with the pod. It holds 64 GiB of layer groups, 32 GiB of tensors during a
              # registration, and the files of running work.
              - name: home
                emptyDir: null
                ephemeral:
                  volumeClaimTemplate:
                    spec:
                      accessModes: [ReadWriteOnce]
                      resources:
                        requests:
                          storage: 128Gi
  - target: {kind: Deployment, name: obelysk-node}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: --fetch-models=68719476736
