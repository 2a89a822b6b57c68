# Rents an eight-GPU machine with dstack (https://dstack.ai) and runs one node per GPU. The machine must be able to
# reach the coordinator by UDP or TCP.
#   export OBELYSK_TOKEN=$(obelysk token create --uses 8 --ttl 12h --json | jq -r .token)
#   dstack apply -f deploy/dstack/cards.dstack.yml
# Nodes download model segments from the coordinator on demand: run `obelysk model push NAME` there once.
type: task
name: obelysk-cards

# Build this with `--target gpu` of deploy/Containerfile, and push it to a registry that dstack can pull from.
image: registry.example/obelysk-cards:0.2.1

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
# Replaces a preempted machine. The token must have one use left per GPU.
retry:
  on_events: [no-capacity, interruption]
  duration: 12h
