# A node on a machine rented by SkyPilot (https://docs.skypilot.co). The coordinator must be reachable from there by UDP or TCP.
#   sky launch --use-spot -c obelysk-node --secret OBELYSK_TOKEN=$(obelysk token create --json | jq -r .token) deploy/skypilot/node.yaml
# More of them: `num_nodes`, and a token with as many uses. Models come from the coordinator, segment by segment, as there is work on them:
# run `obelysk model push NAME` there once.
name: obelysk-node

resources:
  cpus: 16+
  memory: 64+
  disk_size: 100

num_nodes: 1

# Runs on every x86-64 machine whose C library is not older than the one that it was built with.
file_mounts:
  ~/obelysk: ./target/release/obelysk

secrets:
  OBELYSK_TOKEN: null

setup: |
  chmod 0755 ~/obelysk
  # Before the machine costs anything more: token, address, clock, release, disk.
  ~/obelysk node doctor

# SIGTERM, which the cloud sends before it takes the machine back, drains.
run: |
  exec ~/obelysk node join --name "$(hostname | cut -c1-63)"
