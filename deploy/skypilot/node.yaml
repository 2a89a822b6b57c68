# A node on a machine rented by SkyPilot (https://docs.skypilot.co). The coordinator must be reachable from there by UDP or TCP.
#   sky launch --use-spot -c obelysk-node --secret OBELYSK_TOKEN=$(obelysk cluster token create --json | jq -r .token) deploy/skypilot/node.yaml
# For more nodes, raise `num_nodes` and give the token one use per node. Nodes download model segments from the
# coordinator on demand: run `obelysk model push NAME` there once.
name: obelysk-node

resources:
  cpus: 16+
  memory: 64+
  disk_size: 100

num_nodes: 1

# The binary runs on any x86-64 machine whose glibc is at least as new as the build machine's.
file_mounts:
  ~/obelysk: ./target/release/obelysk

secrets:
  OBELYSK_TOKEN: null

setup: |
  chmod 0755 ~/obelysk
  # Fail early on problems with the token, address, clock, version or disk.
  ~/obelysk node doctor

# The cloud sends SIGTERM before preemption, which makes the node drain.
run: |
  exec ~/obelysk node join --name "${NODE_NAME:-$(hostname | cut -c1-63)}"
