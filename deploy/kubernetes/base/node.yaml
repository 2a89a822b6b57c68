apiVersion: apps/v1
kind: Deployment
metadata:
  name: obelysk-node
  labels:
    app.kubernetes.io/name: obelysk-node
spec:
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: obelysk-node
  strategy:
    rollingUpdate:
      maxUnavailable: 25%
      maxSurge: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: obelysk-node
      annotations:
        # The cluster's autoscaler would give a pod ten minutes to end, not the thirty below, when it takes a machine away.
        cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # SIGTERM drains: the work in progress is finished and delivered first. What takes longer goes to another node.
      terminationGracePeriodSeconds: 1800
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Also lets the group read the models.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        # Two nodes on one machine share its cores.
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: obelysk-node
      initContainers:
        - name: wait-for-model
          image: obelysk
          command: [/bin/sh, -c]
          args:
            - until test -f "/var/lib/obelysk/models/$MODEL_NAME/registered.obr"; do sleep 5; done
          envFrom:
            - configMapRef:
                name: obelysk-model
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: models, mountPath: /var/lib/obelysk/models, readOnly: true}
      containers:
        # No probes: a node listens on nothing. One that ends is started again; one that makes no progress loses its work to another.
        - name: node
          image: obelysk
          args: [node, join, --config, /etc/obelysk/node.toml, --name, $(POD_NAME)]
          env:
            - name: OBELYSK_HOME
              value: /var/lib/obelysk
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # By environment and not as a file: a mounted Secret is either root's or readable for the group, and `node join` refuses a
            # token that others may read. A member needs none, so the Secret may go when all have joined.
            - name: OBELYSK_TOKEN
              valueFrom:
                secretKeyRef:
                  name: obelysk-token
                  key: token
                  optional: true
          resources:
            # The limit is what the node offers as cores; it sizes its caches from the limit on memory.
            requests: {cpu: "4", memory: 8Gi}
            limits: {cpu: "4", memory: 16Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: home, mountPath: /var/lib/obelysk}
            - {name: models, mountPath: /var/lib/obelysk/models, readOnly: true}
            - {name: config, mountPath: /etc/obelysk, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # Key and certificate: they outlive the container, not the pod. A new pod is a new node and uses the token up once more.
        # Inputs of more than 32 MiB lie here, too, while they arrive.
        - name: home
          emptyDir:
            sizeLimit: 8Gi
        - name: models
          persistentVolumeClaim:
            claimName: obelysk-models
            readOnly: true
        - name: config
          configMap:
            name: obelysk-node
        - name: tmp
          emptyDir: {}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: obelysk-node
spec:
  # Each leaves in order, which takes as long as its work item; a few at a time keeps jobs going.
  maxUnavailable: 25%
  selector:
    matchLabels:
      app.kubernetes.io/name: obelysk-node
