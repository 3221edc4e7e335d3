# Services whose tasks never become healthy with VERSION=bad.
version: "3.13"

x-checked: &checked
  image: ${IMAGE}
  command: [sh, -c, "trap 'exit 0' TERM; sleep 1d & wait"]
  environment: ["VERSION=${VERSION:-1}"]
  healthcheck: {test: "test $$VERSION != bad", interval: 1s, retries: 2}

services:
  reverts:
    <<: *checked
    deploy:
      restart_policy: {condition: none}
      update_config: {failure_action: rollback, monitor: 2s}
      rollback_config: {monitor: 100ms}

  pauses:
    <<: *checked
    deploy:
      restart_policy: {condition: none}
      update_config: {failure_action: pause, monitor: 2s}
