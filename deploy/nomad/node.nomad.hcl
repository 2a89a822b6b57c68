# Runs nodes as a Nomad job. The join token is stored in a Nomad variable that only this job can read:
#   nomad var put nomad/jobs/obelysk-node token=$(obelysk token create --uses 3 --json | jq -r .token)
#   nomad job run deploy/nomad/node.nomad.hcl
# With `-var gpus=8`, each of the three allocations runs one node per GPU and uses the token eight times. The Nomad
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

locals {
  gpus = max(var.gpus, var.cards)
}

job "obelysk-node" {
  type = "service"

  group "node" {
    count = 3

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
    volume "models" {
      type      = "host"
      source    = "obelysk-models"
      read_only = true
    }

    # Keeps the node's key and certificate, so that a restarted allocation needs no token.
    ephemeral_disk {
      size   = 300
      sticky = true
    }

    task "node" {
      driver = "docker"

      # SIGTERM drains: the work in progress is finished and delivered first. The client's max_kill_timeout must allow it.
      kill_signal  = "SIGTERM"
      kill_timeout = "30m"

      config {
        # Both images are built by deploy/Containerfile, the first with `--target gpu`.
        image = local.gpus > 0 ? "registry.example/obelysk-cards:0.2.0" : "registry.example/obelysk:0.2.0"
        args = [
          "node", "join", "--name", "${NOMAD_ALLOC_NAME}", "--state", "${NOMAD_ALLOC_DIR}/data/node",
          "--device", local.gpus > 0 ? "cuda:all" : "cpu",
        ]
      }

      env {
        OBELYSK_HOME = "/var/lib/obelysk"
      }

      volume_mount {
        volume      = "models"
        destination = "/var/lib/obelysk/models"
        read_only   = true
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
        cores  = 4 * max(1, local.gpus)
        memory = 16384 * max(1, local.gpus)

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
