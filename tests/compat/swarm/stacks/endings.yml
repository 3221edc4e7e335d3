# Tasks that finish, fail or never start.
version: "3.13"

x-once: &once
  image: ${IMAGE}
  command: [sh, -c, "echo done"]
  deploy: {restart_policy: {condition: none}}

services:
  once: *once
  no-command: {<<: *once, command: [missing]}
  no-image: {<<: *once, image: "${IMAGE}-missing"}
  no-source: {<<: *once, volumes: ["/mnt/missing:/data"]}
  job: {<<: *once, deploy: {mode: replicated-job, restart_policy: {condition: none}}}
  global-job: {<<: *once, deploy: {mode: global-job, restart_policy: {condition: none}}}
  no-node: {<<: *once, deploy: {placement: {constraints: [node.labels.zone == none]}}}

  no-resource:
    <<: *once
    deploy:
      resources:
        reservations:
          generic_resources: [{discrete_resource_spec: {kind: licence, value: 1}}]

  crashes:
    <<: *once
    command: [sh, -c, "exit 3"]
    deploy: {restart_policy: {condition: on-failure, delay: 100ms, max_attempts: 2}}
