# Rents an eight-GPU machine with dstack (https://dstack.ai) and runs one node per GPU. The machine must be able to
# reach the coordinator by UDP or TCP.
#   export OBELYSK_TOKEN=$(obelysk cluster token create --uses 1 --ttl 30d --json | jq -r .token)
#   dstack apply -f deploy/dstack/cards.dstack.yml
# These resources hold a 70B model; for others, ask `obelysk bench fleet`. Every token passes through the coordinator, so
# run it in the same region. Nodes download the models that it publishes.
# A preemption may come without SIGTERM, and dstack neither passes on a notice nor tells a task its cloud. To have the node
# poll for the notice, name the cloud (aws, gcp or azure) in both options: `--backend aws --env PREEMPT_NOTICE=aws`.
type: task
name: obelysk-cards

# Build this with `--target gpu` of deploy/Containerfile, and push it to a registry that dstack can pull from.
image: registry.example/obelysk-cards:0.3.0

env:
  - OBELYSK_TOKEN
  - OBELYSK_HOME=/var/lib/obelysk

commands:
  - obelysk node doctor --device cuda:all --identity-from-token
  - exec obelysk node join --device cuda:all --name "$DSTACK_RUN_NAME" --identity-from-token ${PREEMPT_NOTICE:+--preempt-notice "$PREEMPT_NOTICE"}

resources:
  cpu: 32..
  memory: 256GB..
  gpu: 80GB..:8
  disk: 500GB..
  # NCCL needs more shared memory than a container has by default.
  shm_size: 1GB

spot_policy: auto
# Replaces a preempted machine, which joins as the same nodes until the token expires, and takes no further use of it.
# Keep the token secret, because it stands for these nodes.
retry:
  on_events: [no-capacity, interruption]
  duration: 12h
