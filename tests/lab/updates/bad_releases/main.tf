terraform {
  required_providers {
    docker = { source = "kreuzwerker/docker" }
  }
}

variable "replicas" {}

resource "docker_network" "app" {
  name   = "app"
  driver = "overlay"
}

resource "docker_secret" "key" {
  name = "key"
  data = base64encode("value")
}

resource "docker_service" "minimal" {
  name = "minimal"
  task_spec {
    container_spec {
      image = "mesh/whoami:1"
    }
  }
}

resource "docker_service" "full" {
  name = "full"
  task_spec {
    container_spec {
      image = "busybox:latest"
      args  = ["sleep", "999"]
      env   = { A = "1" }
      healthcheck {
        test     = ["CMD-SHELL", "true", "unused"]
        interval = "5s"
      }
      mounts {
        type   = "tmpfs"
        target = "/tmp"
      }
      secrets {
        secret_id   = docker_secret.key.id
        secret_name = docker_secret.key.name
        file_name   = "key"
      }
    }
    resources {
      limits {
        memory_bytes = 67108864
      }
    }
    restart_policy {
      condition = "any"
      # The provider would send 0 for these two, and then report it as a difference.
      delay  = "1s"
      window = "10s"
    }
    networks_advanced {
      id = docker_network.app.id
    }
  }
  mode {
    replicated {
      replicas = var.replicas
    }
  }
  update_config {
    order = "stop-first"
  }
  endpoint_spec {
    ports {
      name           = "web"
      target_port    = 80
      published_port = 8080
    }
  }
}
