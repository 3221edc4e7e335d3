version: "3.13"

services:
  app:
    image: ${IMAGE}
    deploy: {replicas: 0}
    volumes: ["data:/data"]

volumes:
  data:
    x-cluster-spec:
      group: disks
      access_mode:
        scope: single
        sharing: none
        block_volume: {}
        mount_volume: {fs_type: ext4, mount_flags: [noatime]}
      accessibility_requirements:
        requisite: [{segments: {zone: a}}]
        preferred: [{segments: {zone: a}}]
      capacity_range: {required_bytes: 1G, limit_bytes: 2G}
      availability: active
