# Runs nodes as a Nomad job. The join token is stored in a Nomad variable that only this job can read:
#   nomad var put nomad/jobs/obelysk-node token=$(obelysk cluster token create --uses 3 --json | jq -r .token)
#   nomad job run deploy/nomad/node.nomad.hcl
# With `-var gpus=8`, each of the three allocations runs one node per GPU. The Nomad
# clients need NVIDIA's device plugin.
variable "gpus" {
  type    = number
  default = 0
}

# An alias of `gpus`.
variable "cards" {
  type    = number
  default = 0
}

# The path of obelysk on the clients. If it is set, nodes run without a container, on the driver raw_exec, and download
# pushed models.
variable "binary" {
  type    = string
  default = ""
}

variable "machines" {
  type    = number
  default = 3
}

# The resources of each node.
variable "cores" {
  type    = number
  default = 4
}

# 0 means 16384, or with GPUs 32768, with which a node proves every preset.
variable "memory_mb" {
  type    = number
  default = 0
}

# The disk of each machine, for its identity and downloaded models. 0 means 300, or 65536 for each GPU.
variable "disk_mb" {
  type    = number
  default = 0
}

locals {
  gpus      = max(var.gpus, var.cards)
  in_docker = var.binary == ""
  memory_mb = var.memory_mb > 0 ? var.memory_mb : (local.gpus > 0 ? 32768 : 16384)
  disk_mb   = var.disk_mb > 0 ? var.disk_mb : max(300, 65536 * local.gpus)
  # Both images are built by deploy/Containerfile, the first with `--target gpu`.
  image = local.gpus > 0 ? "registry.example/obelysk-cards:0.3.0" : "registry.example/obelysk:0.3.0"
}

job "obelysk-node" {
  type = "service"

  group "node" {
    count = var.machines

    # Nomad rejects a job whose kill_timeout exceeds this deadline.
    update {
      progress_deadline = "45m"
    }

    # Two nodes on one machine would compete for its cores.
    constraint {
      operator = "distinct_hosts"
      value    = "true"
    }

    # Registered models, written once on each client by `obelysk model register`; declared in the client's configuration.
    dynamic "volume" {
      for_each = local.in_docker ? [1] : []
      labels   = ["models"]
      content {
        type      = "host"
        source    = "obelysk-models"
        read_only = true
      }
    }

    # Keeps the node's key and certificate, so that a restarted allocation needs no token.
    ephemeral_disk {
      size   = local.disk_mb
      sticky = true
    }

    task "node" {
      driver = local.in_docker ? "docker" : "raw_exec"

      # SIGTERM drains: the work in progress is finished and delivered first. The client's max_kill_timeout must allow it.
      kill_signal  = "SIGTERM"
      kill_timeout = "30m"

      config {
        image   = local.in_docker ? local.image : null
        command = local.in_docker ? null : var.binary
        # NCCL needs more shared memory than a container has by default.
        shm_size = local.in_docker && local.gpus > 1 ? 1073741824 : null
        args = [
          "node", "join", "--name", "${NOMAD_ALLOC_NAME}", "--state", "${NOMAD_ALLOC_DIR}/data/node",
          "--device", local.gpus > 0 ? "cuda:all" : "cpu",
        ]
      }

      env {
        OBELYSK_HOME = local.in_docker ? "/var/lib/obelysk" : "$${NOMAD_TASK_DIR}"
      }

      dynamic "volume_mount" {
        for_each = local.in_docker ? [1] : []
        content {
          volume      = "models"
          destination = "/var/lib/obelysk/models"
          read_only   = true
        }
      }

      template {
        data        = <<-EOT
          OBELYSK_TOKEN={{ with nomadVar "nomad/jobs/obelysk-node" }}{{ .token }}{{ end }}
        EOT
        destination = "secrets/token.env"
        env         = true
        # A new token is only for new nodes, so do not restart those that have joined.
        change_mode = "noop"
      }

      resources {
        cores  = var.cores * max(1, local.gpus)
        memory = local.memory_mb * max(1, local.gpus)

        dynamic "device" {
          for_each = local.gpus > 0 ? [local.gpus] : []
          labels   = ["nvidia/gpu"]
          content {
            count = device.value
          }
        }
      }
    }
  }
}
