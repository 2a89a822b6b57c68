apiVersion: v1
kind: Service
metadata:
  name: obelysk-coordinator
spec:
  clusterIP: None
  # There is one coordinator: not to name it while it is busy would help nobody.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: obelysk-coordinator
  ports:
    - name: quic
      protocol: UDP
      port: 7450
      targetPort: quic
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: obelysk-coordinator
  labels:
    app.kubernetes.io/name: obelysk-coordinator
spec:
  # One; the overlay `several` has three.
  replicas: 1
  serviceName: obelysk-coordinator
  # While it is away nothing is given out; jobs go on after it. A new image or setting comes with `kubectl delete pod obelysk-coordinator-0`, when it suits.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels:
      app.kubernetes.io/name: obelysk-coordinator
  template:
    metadata:
      labels:
        app.kubernetes.io/name: obelysk-coordinator
    spec:
      automountServiceAccountToken: false
      # Else the Service's variables would be given to every process.
      enableServiceLinks: false
      # Goodbyes to nodes and clients take up to six seconds.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # `Always` would open the secret files to the group at each mount, and the coordinator refuses files that others may read.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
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
        - name: coordinator
          image: obelysk
          args: [coordinator, serve, --config, /etc/obelysk/coordinator.toml]
          env:
            - name: OBELYSK_HOME
              value: /var/lib/obelysk
          ports:
            - name: quic
              containerPort: 7450
              protocol: UDP
          # This pod's own coordinator is asked, as an administrator would: socket and certificates answer, and the brain where it leads.
          startupProbe: &answers
            exec:
              command: [obelysk, coordinator, alive]
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 60
          # Ready is who leads, or votes under a leader.
          readinessProbe:
            exec:
              command: [obelysk, coordinator, alive, --ready]
            timeoutSeconds: 10
            periodSeconds: 30
            failureThreshold: 2
          # A coordinator that is silent for five minutes serves nobody; jobs go on where they were when it is back.
          livenessProbe:
            <<: *answers
            periodSeconds: 60
            timeoutSeconds: 30
            failureThreshold: 5
          resources:
            # Cached blobs and checks take about 1.5 GB unless max_store_bytes is raised; checks take a core each.
            requests: {cpu: "2", memory: 4Gi}
            limits: {memory: 12Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: state, mountPath: /var/lib/obelysk}
            - {name: models, mountPath: /var/lib/obelysk/models, readOnly: true}
            - {name: config, mountPath: /etc/obelysk, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: models
          persistentVolumeClaim:
            claimName: obelysk-models
        - name: config
          configMap:
            name: obelysk-coordinator
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    # Authority, tokens and members, which are secret and to be backed up; and the blobs of jobs and pushed models, which need the room.
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 50Gi
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: obelysk-coordinator
spec:
  # Jobs stand still while it is away, so that a machine is not emptied under it unasked: delete the pod by hand.
  maxUnavailable: 0
  selector:
    matchLabels:
      app.kubernetes.io/name: obelysk-coordinator
