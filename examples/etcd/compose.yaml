services:
  etcd:
    image: quay.io/coreos/etcd:v3.5.25
    command: [etcd]
    hostname: "etcd-{{.Task.Slot}}"
    environment:
      ETCD_NAME: "etcd-{{.Task.Slot}}"
      ETCD_DATA_DIR: /data/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_ADVERTISE_CLIENT_URLS: "http://etcd-{{.Task.Slot}}:2379"
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://etcd-{{.Task.Slot}}:2380"
      ETCD_INITIAL_CLUSTER: >-
        etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      # Without compaction, old revisions eventually fill the database.
      ETCD_AUTO_COMPACTION_RETENTION: 1h
    read_only: true
    cap_drop: [ALL]
    volumes: ["data:/data"]
    # There is no health check, because etcd's needs a quorum and would restart healthy members.
    deploy:
      replicas: 3
      # A member waits for its node, instead of starting elsewhere with no data.
      labels: {shoal.follow-volume: "on"}
      placement: {max_replicas_per_node: 1}
      update_config: {parallelism: 1, delay: 10s, failure_action: rollback}
      resources:
        reservations: {memory: 256m}

networks:
  default:
    name: etcd
    driver_opts: {encrypted: "true"}

volumes:
  data:
    name: "etcd-data-{{.Task.Slot}}"
