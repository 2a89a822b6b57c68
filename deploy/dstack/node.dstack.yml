# A node on a machine rented by dstack (https://dstack.ai). The coordinator must be reachable from there by UDP or TCP.
#   export OBELYSK_TOKEN=$(obelysk cluster token create --uses 1 --ttl 30d --json | jq -r .token)
#   dstack apply -f deploy/dstack/node.dstack.yml
# Nodes download model segments from the coordinator on demand: run `obelysk model push NAME` there once.
# A preemption may come without SIGTERM, and dstack neither passes on a notice nor tells a task its cloud. To have the node
# poll for the notice, name the cloud (aws, gcp or azure) in both options: `--backend aws --env PREEMPT_NOTICE=aws`.
type: task
name: obelysk-node

# Build this with deploy/Containerfile, and push it to a registry that dstack can pull from.
image: registry.example/obelysk:0.3.0

env:
  - OBELYSK_TOKEN
  - OBELYSK_HOME=/var/lib/obelysk

commands:
  - obelysk node doctor --identity-from-token
  - exec obelysk node join --name "$DSTACK_RUN_NAME" --identity-from-token ${PREEMPT_NOTICE:+--preempt-notice "$PREEMPT_NOTICE"}

resources:
  cpu: 16..
  memory: 64GB..
  disk: 100GB..

spot_policy: auto
# Replaces a preempted machine, which joins as the same node until the token expires, and takes no further use of it.
# Keep the token secret, because it stands for this node.
retry:
  on_events: [no-capacity, interruption]
  duration: 12h
