# Volume for the registered model. Only the job below writes it; the coordinator and the nodes read it. It needs the
# size of the quantised weights, plus up to 16 times that for the encoded weights. `obelysk model validate SOURCE` gives
# an estimate.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: obelysk-models
spec:
  # Read by pods on many machines. Where fsGroup is not applied (most shared file systems), the volume itself must be writable for
  # group 10001.
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 20Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  # kustomization.yaml adds a suffix.
  name: obelysk-register
  labels:
    app.kubernetes.io/name: obelysk-register
spec:
  backoffLimit: 4
  # Once the Job is gone, another model or image can be applied under the same name.
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        app.kubernetes.io/name: obelysk-register
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: register
          image: obelysk
          command: [/bin/sh, -c]
          args:
            - test -f "$OBELYSK_HOME/models/$MODEL_NAME/registered.obr" || exec obelysk model register "$MODEL_SOURCE" --name "$MODEL_NAME"
          envFrom:
            - configMapRef:
                name: obelysk-model
          env:
            - name: OBELYSK_HOME
              value: /var/lib/obelysk
            # For gated models.
            - name: HF_TOKEN
              valueFrom:
                secretKeyRef:
                  name: obelysk-hub
                  key: token
                  optional: true
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {memory: 16Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: home, mountPath: /var/lib/obelysk}
            - {name: models, mountPath: /var/lib/obelysk/models}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: home
          emptyDir: {}
        - name: models
          persistentVolumeClaim:
            claimName: obelysk-models
        - name: tmp
          emptyDir: {}
