# Nodes as a Nomad job. The token lies in a Nomad variable, which only this job may read:
#   nomad var put nomad/jobs/obelysk-node token=$(obelysk token create --uses 3 --json | jq -r .token)
#   nomad job run deploy/nomad/node.nomad.hcl
# With `-var cards=8`, each of the three is a node for each of eight graphics cards, and uses the token as often. Their clients need NVIDIA's device plugin.
variable "cards" {
  type    = number
  default = 0
}

job "obelysk-node" {
  type = "service"

  group "node" {
    count = 3

    # Two nodes on one machine share its cores.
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

    # Key and certificate, so that a restarted allocation comes back without a token.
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
        # Built by deploy/Containerfile, the first with `--target cards`.
        image = var.cards > 0 ? "registry.example/obelysk-cards:0.1.0" : "registry.example/obelysk:0.1.0"
        args = [
          "node", "join", "--name", "${NOMAD_ALLOC_NAME}", "--state", "${NOMAD_ALLOC_DIR}/data/node",
          "--device", var.cards > 0 ? "cuda:all" : "cpu",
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
        # Nodes have joined: a new token is for the next ones.
        change_mode = "noop"
      }

      resources {
        cores  = 4 * max(1, var.cards)
        memory = 16384 * max(1, var.cards)

        dynamic "device" {
          for_each = var.cards > 0 ? [var.cards] : []
          labels   = ["nvidia/gpu"]
          content {
            count = device.value
          }
        }
      }
    }
  }
}
