# Rents an eight-GPU machine with SkyPilot (https://docs.skypilot.co) and runs one node per GPU. The machine must be
# able to reach the coordinator by UDP or TCP.
#   sky launch --use-spot -c obelysk-cards --secret OBELYSK_TOKEN=$(obelysk token create --uses 8 --json | jq -r .token) deploy/skypilot/cards.yaml
# For other GPUs, change `accelerators` and give the token one use per GPU. Nodes download model segments from the
# coordinator on demand: run `obelysk model push NAME` there once.
name: obelysk-cards

resources:
  accelerators: H100:8
  disk_size: 100

num_nodes: 1

# The binary runs on any x86-64 machine whose glibc is at least as new as the build machine's.
file_mounts:
  ~/obelysk: ./target/release/obelysk

secrets:
  OBELYSK_TOKEN: null

setup: |
  chmod 0755 ~/obelysk
  # NVRTC, CUDA's run-time compiler, is not part of the driver.
  python3 -m pip install --no-deps --target ~/nvrtc nvidia-cuda-nvrtc-cu12==12.9.86
  # Fail early on problems with the token, address, clock, version, disk, driver or GPUs.
  LD_LIBRARY_PATH=~/nvrtc/nvidia/cuda_nvrtc/lib ~/obelysk node doctor --device cuda:all

# The cloud sends SIGTERM before preemption, which makes the node drain.
run: |
  export LD_LIBRARY_PATH=~/nvrtc/nvidia/cuda_nvrtc/lib
  exec ~/obelysk node join --device cuda:all --name "${NODE_NAME:-$(hostname | cut -c1-63)}"
