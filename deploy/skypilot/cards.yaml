# A machine with eight graphics cards, rented by SkyPilot (https://docs.skypilot.co): a node for each card. The coordinator must be reachable from there
# by UDP or TCP.
#   sky launch --use-spot -c obelysk-cards --secret OBELYSK_TOKEN=$(obelysk token create --uses 8 --json | jq -r .token) deploy/skypilot/cards.yaml
# Other cards: `accelerators`, and a token with as many uses. Models come from the coordinator, segment by segment, as there is work on them:
# run `obelysk model push NAME` there once.
name: obelysk-cards

resources:
  accelerators: H100:8
  disk_size: 100

num_nodes: 1

# Runs on every x86-64 machine whose C library is not older than the one that it was built with.
file_mounts:
  ~/obelysk: ./target/release/obelysk

secrets:
  OBELYSK_TOKEN: null

setup: |
  chmod 0755 ~/obelysk
  # CUDA's run-time compiler, which no driver has.
  python3 -m pip install --no-deps --target ~/nvrtc nvidia-cuda-nvrtc-cu12==12.9.86
  # Before the machine costs anything more: token, address, clock, release, disk, driver and cards.
  LD_LIBRARY_PATH=~/nvrtc/nvidia/cuda_nvrtc/lib ~/obelysk node doctor --device cuda:all

# SIGTERM, which the cloud sends before it takes the machine back, drains.
run: |
  export LD_LIBRARY_PATH=~/nvrtc/nvidia/cuda_nvrtc/lib
  exec ~/obelysk node join --device cuda:all --name "$(hostname | cut -c1-63)"
