# A machine with eight graphics cards, rented by dstack (https://dstack.ai): a node for each card. The coordinator must be reachable from there by UDP or TCP.
#   export OBELYSK_TOKEN=$(obelysk token create --uses 8 --ttl 12h --json | jq -r .token)
#   dstack apply -f deploy/dstack/cards.dstack.yml
# Models come from the coordinator, segment by segment, as there is work on them: run `obelysk model push NAME` there once.
type: task
name: obelysk-cards

# Built by deploy/Containerfile with `--target cards`, where dstack can pull it.
image: registry.example/obelysk-cards:0.1.0

env:
  - OBELYSK_TOKEN
  - OBELYSK_HOME=/var/lib/obelysk

commands:
  - obelysk node doctor --device cuda:all
  - exec obelysk node join --device cuda:all --name "$(hostname | cut -c1-63)"

resources:
  cpu: 16..
  memory: 256GB..
  gpu: 80GB..:8
  disk: 100GB..

spot_policy: auto
# A machine that was taken back is replaced; the token must still have a use left for each card.
retry:
  on_events: [no-capacity, interruption]
  duration: 12h
