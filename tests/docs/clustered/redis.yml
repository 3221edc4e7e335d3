services:
  redis:
    image: redis:7
    command: >
      redis-server --dir /data --protected-mode no --appendonly yes --appendfsync always
      --cluster-enabled yes --cluster-node-timeout 5000
    hostname: "redis-{{.Task.Slot}}"
    volumes: ["data:/data"]
    deploy:
      replicas: 6
      labels: {shoal.follow-volume: "on"}
      placement: {max_replicas_per_node: 2}
      update_config: {parallelism: 1, delay: 10s}

volumes:
  data:
    name: "redis-data-{{.Task.Slot}}"
