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
        # When it removes a machine, the cluster autoscaler allows only ten minutes for shutdown, not the thirty set
        # below.
        cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # On SIGTERM the node finishes and delivers its current work. Work that takes longer than this is reassigned.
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
        # Spread the nodes, because two on one machine compete for its cores.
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
            - |
              trap 'exit 1' TERM
              until test -f "/var/lib/obelysk/models/$MODEL_NAME/registered.obr"; do sleep 5; done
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
        # Waits for a valid token, and until no coordinator has an older release. During an upgrade, this keeps the
        # rollout from advancing, so that old pods go on working.
        - name: wait-for-coordinators
          image: obelysk
          command: [/bin/sh, -c]
          args:
            - |
              trap 'exit 1' TERM
              until obelysk cluster token check - </etc/obelysk/token; do sleep 5; done
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            # Unlike a variable, the file follows the Secret while this container runs.
            - {name: join-token, mountPath: /etc/obelysk, readOnly: true}
      containers:
        # No probes, because a node opens no port. It is restarted if it exits, and its work is reassigned if it stalls.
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
            # Passed in the environment, because a mounted Secret is owned by root or group-readable, and `node join`
            # rejects a token file that others can read.
            - name: OBELYSK_TOKEN
              valueFrom:
                secretKeyRef:
                  name: obelysk-join-token
                  key: token
          resources:
            # The node offers the CPU limit as its cores, and sizes its caches from the memory limit.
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
        # The node's key and certificate survive a container restart, but not the pod: each new pod is a new node.
        # Inputs above 32 MiB are also buffered here during download.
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
        - name: join-token
          secret:
            secretName: obelysk-join-token
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: obelysk-node
spec:
  # Each node finishes its work item before it exits. Evicting only a few at a time keeps jobs running.
  maxUnavailable: 25%
  selector:
    matchLabels:
      app.kubernetes.io/name: obelysk-node
