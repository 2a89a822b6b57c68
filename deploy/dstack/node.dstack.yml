# A node on a machine rented by dstack (https://dstack.ai). The coordinator must be reachable from there by UDP or TCP.
#   export OBELYSK_TOKEN=$(obelysk cluster token create --ttl 12h --json | jq -r .token)
#   dstack apply -f deploy/dstack/node.dstack.yml
# Nodes download model segments from the coordinator on demand: run `obelysk model push NAME` there once.
type: task
name: obelysk-node

# Build this with deploy/Containerfile, and push it to a registry that dstack can pull from.
image: registry.example/obelysk:0.2.2

env:
  - OBELYSK_TOKEN
  - OBELYSK_HOME=/var/lib/obelysk

commands:
  - obelysk node doctor
  - exec obelysk node join --name "$(hostname | cut -c1-63)"

resources:
  cpu: 16..
  memory: 64GB..
  disk: 100GB..

spot_policy: auto
# Replaces a preempted machine. The token must have a use left.
retry:
  on_events: [no-capacity, interruption]
  duration: 12h
