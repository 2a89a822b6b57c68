# A node on a machine rented by dstack (https://dstack.ai). The coordinator must be reachable from there by UDP or TCP.
#   export OBELYSK_TOKEN=$(obelysk token create --ttl 12h --json | jq -r .token)
#   dstack apply -f deploy/dstack/node.dstack.yml
# Models come from the coordinator, segment by segment, as there is work on them: run `obelysk model push NAME` there once.
type: task
name: obelysk-node

# Built by deploy/Containerfile, where dstack can pull it.
image: registry.example/obelysk:0.1.0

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
# A machine that was taken back is replaced; the token must still have a use left.
retry:
  on_events: [no-capacity, interruption]
  duration: 12h
