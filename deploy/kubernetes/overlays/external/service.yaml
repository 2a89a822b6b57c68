# The balancer must forward UDP and keep a flow for more than 5 seconds, the pause between keep-alives.
apiVersion: v1
kind: Service
metadata:
  name: obelysk-coordinator-external
  annotations:
    # EKS makes a balancer without UDP unless it is told this, and needs the AWS Load Balancer Controller for it. That asks each machine, not the pod,
    # whether the coordinator is there, as UDP cannot be asked.
    service.beta.kubernetes.io/aws-load-balancer-type: external
    service.beta.kubernetes.io/aws-load-balancer-nlb-target-type: instance
    service.beta.kubernetes.io/aws-load-balancer-scheme: internet-facing
spec:
  type: LoadBalancer
  # Else the coordinator would see every stranger under one address, and bound them all as one.
  externalTrafficPolicy: Local
  selector:
    app.kubernetes.io/name: obelysk-coordinator
  ports:
    - name: quic
      protocol: UDP
      port: 7450
      targetPort: quic
---
# For machines without UDP. A balancer of its own, because not every cloud serves both protocols from one. It must pass TCP through, not terminate TLS.
apiVersion: v1
kind: Service
metadata:
  name: obelysk-coordinator-external-tcp
  annotations:
    service.beta.kubernetes.io/aws-load-balancer-type: external
    service.beta.kubernetes.io/aws-load-balancer-nlb-target-type: instance
    service.beta.kubernetes.io/aws-load-balancer-scheme: internet-facing
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector:
    app.kubernetes.io/name: obelysk-coordinator
  ports:
    - name: quic-tcp
      protocol: TCP
      port: 443
      # By number: `kubectl apply` merges ports of a container that differ only in protocol, so the TCP one is not declared there.
      targetPort: 7450
