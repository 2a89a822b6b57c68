# Rents an eight-GPU machine with SkyPilot (https://docs.skypilot.co) and runs one node per GPU. The machine must be
# able to reach the coordinator by UDP or TCP.
#   sky launch --use-spot -c obelysk-cards --secret OBELYSK_TOKEN=$(obelysk cluster token create --json | jq -r .token) deploy/skypilot/cards.yaml
# These resources hold a 70B model. For others, ask `obelysk bench fleet`. Every token
# passes through the coordinator, so run it in the same region. Nodes download the models that it publishes.
name: obelysk-cards

resources:
  accelerators: H100:8
  cpus: 32+
  memory: 256+
  disk_size: 500

num_nodes: 1

# The binary runs on any x86-64 machine whose glibc is at least as new as the build machine's.
file_mounts:
  ~/obelysk: ./target/release/obelysk

secrets:
  OBELYSK_TOKEN: null

setup: |
  chmod 0755 ~/obelysk
  # The driver includes neither NVRTC, CUDA's run-time compiler, nor NCCL, with which GPUs generate together.
  python3 -m pip install --no-deps nvidia-cuda-nvrtc-cu12==12.9.86 nvidia-nccl-cu12==2.32.7
  # Fail early on problems with the token, address, clock, version, disk, driver or GPUs.
  ~/obelysk node doctor --device cuda:all

# A preemption may come without SIGTERM, and SkyPilot passes on no notice. So if SkyPilot names one of these clouds, the
# node polls its metadata service for the notice. Elsewhere, the coordinator reassigns the work once the node is lost.
run: |
  cloud=$(python3 -c 'import json, os; print(json.loads(os.getenv("SKYPILOT_CLUSTER_INFO", "{}")).get("cloud", "").lower())')
  case $cloud in aws | gcp | azure) PREEMPT_NOTICE=$cloud ;; esac
  exec ~/obelysk node join --device cuda:all --name "${NODE_NAME:-$(hostname | cut -c1-63)}" ${PREEMPT_NOTICE:+--preempt-notice "$PREEMPT_NOTICE"}
